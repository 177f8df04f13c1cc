"""The check of a round's sum, which discards a round that no valid reports could have produced.

Each of n reports has an L2 norm of at most 1. With d elements and noise of standard deviation sigma on each, the sum's norm is
therefore at most n + sigma (sqrt(d) + 6), except with probability exp(-18). A garbled report is far longer. The check reads
only the released sum, so it costs no privacy. It cannot find a report that is too long by less than a factor of about n.
"""

from __future__ import annotations

import math
from functools import lru_cache
from itertools import count
from typing import Final

import numpy as np

from hansa.aggregation.dp.dp_ftrl import DPFTRL
from hansa.core.privacy.events import Correlation
from hansa.core.tensor import Array
from hansa.device.report import get_rounding_margin
from hansa.fleet.protocols.settings import FleetTerms
from hansa.privacy.secure_sampling import normal

_TAIL: Final = 6.0
_SAMPLES: Final = 256
_SAMPLING_MARGIN: Final = 1.5
"""The deviation of correlated noise is estimated from samples to about 4 %, and the margin is ten times that error."""


def bound_sum_norm(terms: FleetTerms, n_reports: int, size: int, round: int, last_release: int) -> float:
    """Return the largest norm that a round's noised sum of valid reports can have.

    Args:
        terms: the plan's terms.
        n_reports, size: the number of reports, and of their elements.
        round, last_release: the round, and the last one whose sum the server has used. Under DP-FTRL, the sum may hold the
            noise of any rounds in between.
    """
    deviation = terms.noise_multiplier * estimate_noise_growth(terms, round, last_release)
    if isinstance(terms.noise, DPFTRL):
        deviation *= _SAMPLING_MARGIN

    # Decoding divides the whole sum by the margin that devices leave for their rounding.
    margin = get_rounding_margin(terms.summands, size, terms.protocol.verify_norms)
    return (n_reports + deviation * (math.sqrt(size) + _TAIL)) / margin


def estimate_noise_growth(terms: FleetTerms, round: int, last_release: int) -> float:
    """Return the deviation of the noise on a round's sum, in noise multipliers. DP-FTRL adds to it by cancelling earlier noise."""
    if not isinstance(terms.noise, DPFTRL):
        return 1.0

    totals = _sample_total_noise(terms.noise.correlation, terms.protocol.most_rounds)
    variances = np.square(totals[round] - totals[last_release:round]).mean(axis=1)
    return math.sqrt(variances.max())


def estimate_total_noise(correlation: Correlation, rounds: int) -> float:
    """Return the standard deviation of DP-FTRL's noise on the total of all rounds, in noise multipliers."""
    totals = _sample_total_noise(correlation, rounds)
    return math.sqrt(np.square(totals[rounds]).mean())


@lru_cache(maxsize=1)
def _sample_total_noise(correlation: Correlation, rounds: int) -> Array:
    """Return public samples of the noise of all rounds so far, of shape (rounds + 1, samples)."""
    normals = (normal(index.to_bytes(32), _SAMPLES) for index in count())

    totals = np.zeros((rounds + 1, _SAMPLES))
    state: dict[str, Array] = {}
    for round in range(1, rounds + 1):
        noise, state = correlation.step(normals, round, state)
        totals[round] = totals[round - 1] + noise
    return totals
