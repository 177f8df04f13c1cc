"""The ``byzantine`` setting: f, the number of Byzantine clients that a stage tolerates per round."""

from __future__ import annotations

from typing import Final, Literal, Protocol, TypeAlias

from hansa.core.terms import share_of
from hansa.errors import ConfigError

Byzantine: TypeAlias = int | float | Literal["auto"]
"""The maximum number of Byzantine contributors per round: a count >= 1, a fraction below 0.5 (rounded up), or
``"auto"`` for :data:`AUTO_FRACTION`.
"""
AUTO: Final = "auto"
AUTO_FRACTION: Final = 0.2
"""The Byzantine fraction that ``"auto"`` stands for. It is an assumption: the aggregator cannot measure it."""


class AssumesByzantine(Protocol):
    """A stage with the setting ``byzantine``."""

    @property
    def byzantine(self) -> Byzantine:
        """The number or the fraction of the contributors that may be Byzantine."""
        ...


def resolve_byzantine(byzantine: Byzantine, contributions: int) -> int:
    """Return f for a round with ``contributions`` updates.

    >>> resolve_byzantine(2, 20), resolve_byzantine(0.2, 12), resolve_byzantine("auto", 12)
    (2, 3, 3)
    """
    setting = AUTO_FRACTION if byzantine == AUTO else byzantine
    return setting if isinstance(setting, int) else share_of(contributions, setting)


def check_byzantine(stage: str, byzantine: Byzantine) -> None:
    """Validate a stage's ``byzantine`` setting.

    Raises:
        ConfigError: it is not a count >= 1, a fraction in (0, 0.5) or ``"auto"``.
    """
    if isinstance(byzantine, int):
        is_valid = byzantine >= 1
    elif isinstance(byzantine, float):
        is_valid = 0 < byzantine < 0.5
    else:
        is_valid = byzantine == AUTO

    if not is_valid:
        raise ConfigError(
            f"{stage}: byzantine must be a count of at least 1, a fraction between 0 and 0.5, or 'auto', not {byzantine}"
        )
