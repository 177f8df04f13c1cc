"""How the probe and the engines decline a model."""

from __future__ import annotations

from typing import final

from hansa.errors import ConfigError


@final
class NotBatchableError(ConfigError):
    """The model does something that a fast engine cannot do for several parties at once."""
