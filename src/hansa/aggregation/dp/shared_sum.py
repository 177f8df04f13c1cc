"""The secure sums of a run whose sites share the noise of example-level DP.

A site's share of the noise is sized for a sum over all sites of the plan. So these sums have no dropout recovery, and a site
takes their size from the plan and never from the server. They use SecAgg with a complete graph, whichever aggregation the plan
has for its model updates.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, final

from hansa.aggregation.clipping import Clip
from hansa.aggregation.dp.noise_share import MAX_CODE, NoiseShare
from hansa.aggregation.secure.secagg import MAX_GROUP_SIZE, SecureSum
from hansa.aggregation.statistics.exact_sum import ExactSum
from hansa.core.party import Party
from hansa.core.pipeline import Pipeline
from hansa.core.protocol import NOTHING, Aggregation, Role, StageState
from hansa.core.protocol.role import accept_messages, accept_sum
from hansa.core.tensor import Array
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.privacy.shared_noise import count_honest_sites


@final
@dataclass(frozen=True)
class SharedSum:
    """Both sides of a sum of integers over all sites, given the plan's ``aggregation`` and its protocol's ``terms``."""

    aggregation: Aggregation[Any, Any]
    terms: Terms

    @property
    def sites(self) -> int:
        """The number of sites in every sum."""
        return self.terms.cohort or 0

    @property
    def seconds(self) -> float:
        """The timeout of one sum."""
        return self.terms.timeout or math.inf

    def make_share(self, multiplier: float, size: int, clip_norm: float = 1.0) -> NoiseShare:
        """Return the noise of a sum of ``size`` elements."""
        return NoiseShare(multiplier, size, count_honest_sites(self.sites, self.aggregation), clip_norm)

    def extend_roles(self, roles: Mapping[str, Role], summand: str) -> Mapping[str, Role]:
        """Return the roles ``server`` and ``client`` with the messages of the sums of ``summand``."""
        client = replace(roles["client"], verifies_signatures_of=("client",))
        return {
            **roles,
            "server": accept_sum(roles["server"], self._pipeline.messages, "client", summand),
            "client": accept_messages(client, self._pipeline.answers, "server"),
        }

    def check_roster(self, me: Party) -> None:
        """Check that the run has exactly the sites for which the shares are sized.

        Raises:
            ConfigError: it has more or fewer, or too many for one sum.
        """
        present = len(me.roster["client"])
        if present != self.sites:
            raise ConfigError(
                f"privacy: the plan shares its noise among {self.sites} sites, all of which must be in every sum, but the run has"
                f' {present}; run it with {self.sites} sites, or submit it again with cohort = "all"'
            )
        if present > MAX_GROUP_SIZE:
            raise ConfigError(f"privacy: at most {MAX_GROUP_SIZE} sites can share noise; remove the setting noise")

    async def contribute(self, me: Party, server: str, number: int, codes: Array, hints: StageState) -> None:
        """Add a site's integers to the sum with this number. It can be unmasked only if all sites have the same ``hints``."""
        self.check_roster(me)
        await self._make_sum(number, codes.size, hints).contribute(me, server, codes)

    async def collect(self, me: Party, number: int, size: int, hints: StageState) -> Array:
        """Return the sum of all sites' integers, as float64 of shape (size,).

        Raises:
            QuorumNotReached: a site did not contribute.
        """
        total, _, _ = await self._make_sum(number, size, hints).collect(me, me.roster["client"], NOTHING)
        return total

    def _make_sum(self, number: int, size: int, hints: StageState) -> ExactSum:
        return ExactSum(
            aggregation=self._pipeline,
            round=number,
            size=size,
            parties=self.sites,
            quorum=self.sites,
            seconds=self.seconds,
            largest=MAX_CODE,
            told=hints,
            integers=True,
            has_noise=True,
            may_omit_recovery=True,
        )

    @cached_property
    def _pipeline(self) -> Pipeline:
        # Of two sites, each adds all of the noise, so neither needs the sum to hide it from the other.
        secure_sum: SecureSum[Any] = SecureSum(complete_graph=True, two_parties=self.sites == 2)

        # ExactSum expects a clipping stage, and skips it for integers.
        return Pipeline((Clip(1.0), secure_sum), Terms(1, self.terms.timeout, self.sites, quorum=1.0))
