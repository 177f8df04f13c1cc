"""The sum of a :class:`~hansa.core.privacy.further_release.FurtherRelease`, under the threat model of the run's training.

The sum is secure if the plan's aggregation is, and its noise comes from the same parties as the training's. Its noise,
size and quorum follow from the plan and the roster, so the server can choose none of them.

The caller must see to two things. One privacy unit changes a party's vector by an L2 norm of at most 1, and a party saves
that it has answered before it contributes, so that it never does so twice.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple, final

import numpy as np

from hansa.aggregation.clipping import Clip
from hansa.aggregation.statistics.exact_sum import ExactSum, make_summation
from hansa.aggregation.weighted_mean import WeightedMean
from hansa.core.examples import require_independent_rows
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.pipeline import Pipeline, stages
from hansa.core.privacy.further_release import FurtherRelease
from hansa.core.protocol import NOTHING, Aggregation, Role, StageState, Withdraw
from hansa.core.protocol.role import accept_messages, accept_sum
from hansa.core.tensor import Array
from hansa.core.terms import Terms, share_of
from hansa.privacy.event_conversion import equivalent_gaussian_multiplier

if TYPE_CHECKING:
    from hansa.aggregation.dp.shared_sum import SharedSum

_SAMPLE_SIZE: Final = 500
"""The number of clients that stand for a larger population, unless the plan's cohort is larger still."""
_STEP: Final = 2.0**-10
"""The fixed-point unit of a vector with local noise. It is rounded after the noise, which costs no privacy."""
_LARGEST: Final = 2.0**48


class NoisyTotal(NamedTuple):
    """A released sum, with the standard deviation of the noise on each element, and the number of its contributors."""

    values: Array
    std: float
    parties: int


@final
@dataclass(frozen=True)
class FurtherSum:
    """Both sides of one release, given the plan's ``aggregation`` and its protocol's ``terms``."""

    release: FurtherRelease
    aggregation: Aggregation[Any, Any]
    terms: Terms

    def extend_roles(self, roles: Mapping[str, Role], task: type[Message], summand: str) -> Mapping[str, Role]:
        """Return the roles ``server`` and ``client`` with the messages of the sum of ``summand``, to which ``task`` invites."""
        client = replace(roles["client"], invitations=(*roles["client"].invitations, task))
        if self._shared_sum is not None:
            client = accept_messages(client, (task,), "server")
            return self._shared_sum.extend_roles({**roles, "client": client}, summand)

        pipeline = self._make_pipeline(self.terms)
        if pipeline.signed:
            client = replace(client, verifies_signatures_of=("client",))

        return {
            **roles,
            "server": accept_sum(roles["server"], (*pipeline.messages, Withdraw), "client", summand),
            "client": accept_messages(client, (task, *pipeline.answers), "server"),
        }

    async def contribute(self, me: Party, server: str, vector: Array, hints: StageState) -> None:
        """Add a party's exact vector to the sum. ``hints`` has the task's values, to which a secure sum is bound."""
        key = me.secret("further release", self.release.round)
        if self.release.unit == "example":
            require_independent_rows(me.data.mixed_by)

        if self._shared_sum is not None:
            codes = self._shared_sum.make_share(self.release.multiplier, vector.size).encode(vector, key)
            await self._shared_sum.contribute(me, server, self.release.round, codes, hints)
            return

        if self.release.source == "local":
            from hansa.privacy.secure_sampling import add_gaussian_noise  # it imports cryptography

            vector = np.rint(add_gaussian_noise(vector, self.release.multiplier, key) / _STEP)

        await self._make_sum(me, vector.size, hints).contribute(me, server, vector)

    async def collect(
        self, me: Party, clients: Sequence[str], task: Message, size: int, hints: StageState
    ) -> NoisyTotal:
        """Send ``task`` to the clients, or to a sample of very many, and return the sum of their vectors.

        Raises:
            QuorumNotReached: too few of them contributed.
        """
        if self._shared_sum is not None:
            await broadcast(me, clients, task)
            codes = await self._shared_sum.collect(me, self.release.round, size, hints)
            share = self._shared_sum.make_share(self.release.multiplier, size)
            return NoisyTotal(share.decode(codes), share.compute_std(len(clients)), len(clients))

        exact_sum = self._make_sum(me, size, hints)
        candidates = self.terms.named or clients
        generator = me.rng("further release", self.release.round).generator()
        sample = generator.choice(len(candidates), min(exact_sum.parties, len(candidates)), replace=False)
        invited = [candidates[index] for index in sorted(sample.tolist())]

        await broadcast(me, invited, task)
        total, contributors, _ = await exact_sum.collect(me, invited, NOTHING)

        n_parties = len(contributors)
        if self.release.source == "local":
            party_variance = self.release.multiplier**2 + _STEP**2 / 12
            return NoisyTotal(total * _STEP, math.sqrt(n_parties * party_variance), n_parties)

        variance = exact_sum.compute_noise_variance(me, n_parties, cohort=len(invited))
        assert variance is not None
        return NoisyTotal(total, math.sqrt(variance), n_parties)

    @cached_property
    def _shared_sum(self) -> SharedSum | None:
        """The sum, if the sites share the noise of example-level DP."""
        if (self.release.unit, self.release.source) != ("example", "distributed"):
            return None

        from hansa.aggregation.dp.shared_sum import SharedSum  # it imports cryptography

        return SharedSum(self.aggregation, self.terms)

    def _make_sum(self, me: Party, size: int, hints: StageState) -> ExactSum:
        terms = self.terms
        is_secure = self.aggregation.is_secure
        if terms.named:
            parties = len(terms.named)
        else:
            population = len(me.roster["client"])
            parties = min(population, max(terms.cohort or population, _SAMPLE_SIZE))

        return ExactSum(
            aggregation=self._make_pipeline(Terms(1, terms.timeout, parties, terms.quorum)),
            round=self.release.round,
            size=size,
            parties=parties,
            quorum=share_of(parties, terms.quorum) if is_secure else 1,
            seconds=terms.timeout or math.inf,
            largest=_LARGEST,
            told=hints,
            integers=self.release.source == "local",
        )

    def _make_pipeline(self, terms: Terms) -> Aggregation[Any, Any]:
        """Return the aggregation of the sum. Under client-level DP, its stages clip the vectors and add the noise."""
        summation = make_summation(self.aggregation, terms)
        if self.release.source == "local":
            return summation

        from hansa.aggregation.dp.distributed import Skellam  # both import cryptography
        from hansa.aggregation.dp.gaussian import Gaussian

        multiplier = self.release.multiplier
        aggregator = stages(summation)[-1] if summation.is_secure else WeightedMean("uniform")
        if self.release.source == "central":
            return Pipeline((Clip(1.0), aggregator, Gaussian(multiplier)), terms)

        # The release is accounted as Gaussian noise, and Skellam noise of the same variance protects slightly less.
        noise = Skellam(multiplier)
        while equivalent_gaussian_multiplier(noise.guarantee()) < multiplier:
            noise = Skellam(noise.noise_multiplier * 1.001)
        return Pipeline((Clip(1.0), noise, aggregator), terms)
