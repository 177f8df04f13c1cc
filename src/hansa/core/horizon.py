"""The time by which a survival model states a risk, and the one number that holds a person's follow-up.

A target y is the time of the event if it is positive, and the negated time of censoring if it is negative, as in XGBoost.
A *competing event*, such as death from another cause, rules the event out. Follow-up beyond the horizon h is not needed
for a risk by then, so the numbers below -h are free to hold it: a competing event at the time t is -(2 h + t).
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import msgspec
import numpy as np

from hansa.core.tensor import Array
from hansa.errors import ConfigError

CENSORED: Final = 0
EVENT: Final = 1
COMPETING: Final = 2
FOLLOWED_SHARE: Final = 0.15
"""A guessed horizon is a time up to which at least this share of the people is followed."""

_ROUND_NUMBERS: Final = (1, 1.5, 2, 2.5, 3, 4, 5, 6, 7, 8, 9)
ROUNDING_ERROR: Final = 1e-6
"""Targets may be stored as float32, which moves a time at the horizon to either side of it."""


class FollowUp(NamedTuple):
    """Each row's time as a fraction of the horizon, and whether it ended as CENSORED, with the EVENT, or COMPETING."""

    times: Array
    endings: Array


class Horizon(msgspec.Struct, frozen=True):
    """The ``time`` by which a model predicts the risk, in the target's unit, and whether an event competes."""

    time: float
    has_competing: bool = False

    def read(self, target: Array) -> FollowUp:
        """Return the follow-up that some targets hold. Whoever is followed beyond the horizon is censored there.

        >>> times, endings = Horizon(10.0, has_competing=True).read(np.array([5.0, -2.0, 12.0, -21.0]))
        >>> times.round(2).tolist(), endings.tolist()
        ([0.5, 0.2, 1.0, 0.1], [1, 0, 0, 2])
        """
        signed = np.ravel(target).astype(np.float64) / self.time

        # Censored times reach down to -1, and competing ones begin at -2. The middle is safe from rounding.
        is_competing = (signed < -1.5) & self.has_competing
        times = np.where(is_competing, np.maximum(-signed - 2, 0.0), np.abs(signed))

        endings = np.select([times > 1 + ROUNDING_ERROR, is_competing, signed > 0], [CENSORED, COMPETING, EVENT])
        return FollowUp(np.where(times > 1 - ROUNDING_ERROR, 1.0, times), endings)

    def write(self, times: Array, endings: Array) -> Array:
        """Return the targets that hold some positive times, in the target's own unit, with their endings."""
        kinds = [times > self.time, endings == EVENT, endings == COMPETING]
        return np.select(kinds, [-self.time, times, -(2 * self.time + times)], -times)


def parse_horizon(value: object) -> float:
    """Return the number in the option ``horizon``.

    Raises:
        ConfigError: it is not a positive number.
    """
    try:
        horizon = float(str(value))
    except ValueError:
        horizon = math.nan

    if not 0 < horizon < math.inf:
        raise ConfigError(f"horizon must be a positive number in the unit of the target, such as 10, not {value!r}")
    return horizon


def round_down(time: float) -> float:
    """Return the largest round number that is at most a positive time.

    >>> round_down(11.7), round_down(2630.0), round_down(0.38)
    (10.0, 2500.0, 0.3)
    """
    exponent = math.floor(math.log10(time))
    candidates = [float(f"{number}e{power}") for power in (exponent - 1, exponent) for number in _ROUND_NUMBERS]
    return max(candidate for candidate in candidates if candidate <= time)


def guess_horizon(times: Array, people: Array | None = None) -> float:
    """Return a round horizon that the follow-up supports. ``people`` is the number of people with each time, or else 1."""
    longest = np.quantile(times, 1 - FOLLOWED_SHARE, weights=people, method="inverted_cdf")
    return round_down(float(longest)) if longest > 0 else 1.0
