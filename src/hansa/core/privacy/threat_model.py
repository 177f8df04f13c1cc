"""The threat model that a protocol's or stage's module declares as ``THREAT_MODEL``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import final


@final
@dataclass(frozen=True)
class ThreatModel:
    """Who is trusted and what an adversary learns. ``hansa explain`` and the protocol reference print it.

    Args:
        text: one paragraph, which may use the inline markup of docstrings.
        extends: the module whose threat model also applies.
        if_exact: further sentences, which are omitted for a protocol that has ``record_level_dp``.
    """

    text: str = ""
    extends: str = ""
    if_exact: str = field(default="", kw_only=True)
