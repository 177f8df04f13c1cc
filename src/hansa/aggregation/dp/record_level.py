"""Record-level differential privacy: each party applies the Gaussian mechanism to its own sums.

T releases with L2 sensitivity D and noise of standard deviation sigma are one Gaussian mechanism with the noise multiplier
z = sigma / (D sqrt(T)). The calibration takes the smallest z that meets the budget, which ``dp_accounting`` finds too.

For a very large epsilon, zero-concentrated DP can give the smaller z: the mechanism satisfies rho-zCDP with rho = 1 / (2 z^2),
which implies (rho + 2 sqrt(rho log(1 / delta)), delta)-DP.

Source: Bun and Steinke, "Concentrated Differential Privacy: Simplifications, Extensions, and Lower Bounds", TCC 2016.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Final, final

from hansa.config import validation
from hansa.config.schema import ASIDE
from hansa.config.settings import coerce_fields
from hansa.core.examples import require_independent_rows
from hansa.core.party import Party
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.strength import MAX_STRONG_EPSILON
from hansa.core.tensor import Array

_MARGIN: Final = 1.001
"""A numerical accountant rounds the privacy loss up. With this factor on the noise, it too confirms the budget."""


@final
@dataclass(frozen=True)
class RecordLevelDP:
    """Record-level DP for each party's rows against all other parties, including the server.

    *Guarantee*: all sums that a party sends in a run are jointly (``epsilon``, ``delta``)-differentially private under
    adding or removing one of its rows. This relies on no other party: each adds the full noise itself. Queries and boosted
    trees let the k rows of a ``person`` count 1/k each, so there it also holds for all rows of one person.

    >>> round(RecordLevelDP(epsilon=1.0, delta=1e-6).deviation(reach=1.0, rounds=2), 1)
    6.0

    Args:
        epsilon: the privacy budget of a whole run.
        delta: the failure probability; choose it well below 1 / (number of rows).
        share: the share of the budget to which the noise is calibrated. The protocol sets this with :meth:`leave_share`,
            and it never appears in a plan file.
    """

    epsilon: float
    delta: float = 1e-6
    share: float = field(default=1.0, kw_only=True, repr=False, metadata={ASIDE: True})

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("RecordLevelDP.epsilon", self.epsilon)
        validation.in_unit("RecordLevelDP.delta", self.delta, zero=False, one=False)
        validation.in_unit("RecordLevelDP.share", self.share, zero=False)

    @property
    def suffices(self) -> bool:
        """Whether epsilon is small enough (at most 10) for a party's noised sums to be seen individually."""
        return self.epsilon <= MAX_STRONG_EPSILON

    @property
    def claim(self) -> DPClaim:
        """The guarantee as data."""
        return DPClaim(
            unit="example",
            adjacency="add/remove",
            mechanism="Gaussian, on each party's own sums",
            epsilon=self.epsilon,
            delta=self.delta,
            noise_source="sender",
        )

    def promise(self, what: str) -> str:
        """Describe the guarantee in a sentence without a final period; ``what`` names what the parties answer."""
        return (
            f"Record-level DP by Gaussian noise on each party's own sums: epsilon {self.epsilon:g} for the {what},"
            f" at delta {self.delta:g}, when one row is added or removed"
        )

    def deviation(self, reach: float, rounds: int) -> float:
        """Return the standard deviation of the noise per coordinate.

        Args:
            reach: the L2 sensitivity of one round's sums to one row.
            rounds: the maximum number of rounds in which the party responds.
        """
        from hansa.privacy.budget_shares import calibrate_share

        # rho-zCDP has epsilon = rho + 2 sqrt(rho log(1 / delta)).
        log_inv_delta = math.log(1 / self.delta)
        rho = (math.sqrt(log_inv_delta + self.epsilon) - math.sqrt(log_inv_delta)) ** 2

        # Beyond an epsilon of 100 the accountant has only a bound too, which can be the looser one.
        multiplier = min(_MARGIN * calibrate_share(self.epsilon, self.delta, 1.0), 1 / math.sqrt(2 * rho))
        return reach * multiplier * math.sqrt(rounds / self.share)

    def leave_share(self, share: float) -> RecordLevelDP:
        """Return the mechanism that leaves a share of the whole budget, possibly 0, to further releases.

        The shares of several calls add up.
        """
        return replace(self, share=self.share - share)

    def hidden(self, me: Party, sums: Array, deviation: float, round: int) -> Array:
        """Add Gaussian noise to a party's local sums; return float64 of shape (size,).

        Args:
            me: the party.
            sums: the sums over its rows.
            deviation: the standard deviation, from :meth:`deviation`.
            round: the index of this release, unique for the party. Two releases with the same noise would reveal their
                exact difference.

        Raises:
            ConfigError: one row affects the features of others, so the sensitivity bound does not hold.
        """
        require_independent_rows(me.data.mixed_by)
        # Imported here: the CSPRNG loads cryptography, which noiseless queries do not need.
        from hansa.privacy.secure_sampling import add_gaussian_noise

        return add_gaussian_noise(sums, deviation, me.secret("row noise", round))
