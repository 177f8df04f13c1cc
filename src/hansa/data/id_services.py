"""What the core needs of vertical FL to compare IDs; see :mod:`hansa.core.services`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from hansa.core.services import Service
from hansa.core.tensor import Array

NORMALIZE_IDS: Final[Service[Callable[[Array, Sequence[str]], Iterator[bytes]]]] = Service("hansa.vertical.psi.ids")
"""Returns each ID as a PSI with the given normalization rules compares it; empty if it is unusable."""
