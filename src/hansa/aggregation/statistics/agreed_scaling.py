"""Federated standardization and mean imputation: the sites agree on their columns' scales before round 1.

The sites report their :mod:`~hansa.aggregation.statistics.moments`, and the server stores the resulting scaling in the model
(:mod:`hansa.core.model.scaling`). How it combines them follows the plan's aggregation:

- Behind any secure sum, SecAgg adds them up exactly, and the server learns only the totals.
- Under the plain mean, the server sees each site's moments, and adds them up.
- Under a robust rule, it takes the medians of the sites' means and standard deviations, because one Byzantine site could
  set a total to any value. These lie between the values of honest sites while most of the sites that report a column are honest.

*Disclosure*: everyone who gets the model learns the means and standard deviations, and which columns have empty cells. A site
leaves out a column that fails its output checker, so a total may come from a single site. No noise covers any of this, and
a plan with differential privacy never asks for it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, final

import numpy as np

from hansa.aggregation.statistics.exact_sum import ExactSum, has_robust_rule, make_summation
from hansa.aggregation.statistics.moments import WIDTH, compute_moments, compute_scaling, describe_hidden
from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import Examples, LocalData
from hansa.core.introspection import implements
from hansa.core.learner import Learner
from hansa.core.learner.optional import SupportsTargetScaling
from hansa.core.message import CONTROL, Message
from hansa.core.model.scaling import UNSCALED, fill_gaps
from hansa.core.params import Params
from hansa.core.party import Party, broadcast, get_initial_model
from hansa.core.patterns.phase import at_least, gather
from hansa.core.protocol import NOTHING, Aggregation, Numbered, Protocol, Role, Withdraw, get_protocol_facts
from hansa.core.protocol.role import accept_messages, accept_sum
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms, share_of
from hansa.errors import QuorumNotReached

_SAMPLE_SIZE: Final = 30
"""The number of clients that stand for a larger population, unless the plan's cohort is larger still."""
_LARGEST: Final = 2.0**40
"""A bound on a site's counts and limbs in a secure sum."""
_LARGEST_EXACT: Final = 2.0**53
_MOMENTS: Final = "each numeric column's count, sum and sum of squares"


class MomentsTask(Message, frozen=True):
    """The invitation to report moments. Its parameters follow from the plan and the roster."""

    tag = "hansa.moments-task/1"
    discloses = (
        "nothing; a party answers with the count, sum and sum of squares of each numeric column of its training rows,"
        " and whether it has empty cells, through a secure sum if the plan has one"
    )
    plain_contents = (CONTROL,)

    round: int = 0


class SiteMoments(Numbered, frozen=True):
    """A site's moments in a plan without a secure sum, or the total of all peers' moments in a decentralized one."""

    tag = "hansa.site-moments/1"
    discloses = (
        "the count, sum and sum of squares of each numeric column of the sender's training rows, and whether it has empty"
        " cells; from the first of some peers, their totals"
    )
    plain_contents = (_MOMENTS,)

    moments: Tensor


@final
@dataclass(frozen=True)
class ScalingAgreement:
    """Both sides of the agreement that a protocol's :attr:`~hansa.core.protocol.Protocol.scaling_request` asks for."""

    protocol: Protocol
    learner: Learner
    aggregation: Aggregation[Any, Any]

    def extend_roles(self, roles: Mapping[str, Role]) -> Mapping[str, Role]:
        """Return the roles with the messages of the agreement between ``server`` and ``client``."""
        if not self.protocol.scaling_request.reads_rows:
            return roles

        answers: Sequence[type[Message]] = ()
        client = roles["client"]
        if self.aggregation.is_secure:
            summation = make_summation(self.aggregation, self.protocol.terms())
            server = accept_sum(roles["server"], summation.messages, "client", _MOMENTS)
            answers = summation.answers
            client = replace(client, verifies_signatures_of=("client",))
        else:
            server = accept_messages(roles["server"], (SiteMoments,), "client")

        client = replace(client, invitations=(*client.invitations, MomentsTask))
        return {
            **roles,
            "server": accept_messages(server, (Withdraw,), "client"),
            "client": accept_messages(client, (MomentsTask, *answers), "server"),
        }

    async def make_model(self, me: Party, clients: Sequence[str], rng: Key) -> tuple[Params, dict[str, str]]:
        """At the server, return the run's initial model with its scaling, and notes for the record of round 0."""
        return await self.scale(me, clients, self.init_model(me, rng, me.data.test))

    async def scale(self, me: Party, clients: Sequence[str], params: Params) -> tuple[Params, dict[str, str]]:
        """At the server, agree on the scaling with the clients. Return a model with it, and notes on it."""
        if not can_scale(params, me.data.test):
            return params, {}

        reports = np.zeros(0)
        if self.protocol.scaling_request.reads_rows:
            reports = await self._collect(me, clients, me.data.test.shape[0])
        return self.attach(me, params, reports, me.data.test)

    def init_model(self, me: Party, rng: Key, example: Examples) -> Params:
        """Return the run's initial model as it is before the agreement."""
        return get_initial_model(me, self.learner, rng, self.fill(example))

    def fill(self, example: Examples) -> Examples:
        """Return examples from which to build a model. They may have gaps that only the agreed scaling will fill."""
        return fill_gaps(example) if self.protocol.scaling_request.reads_rows else example

    def attach(self, me: Party, params: Params, reports: Array, example: Examples) -> tuple[Params, dict[str, str]]:
        """Return a model with the scaling that follows from some reports of moments, and notes on it."""
        # A model that is trained further must keep the units in which it has learned.
        is_fresh = "model" not in me.inputs
        request = self.protocol.scaling_request
        scaling = compute_scaling(reports, request.standardizes and is_fresh, request.imputes)
        if request.target != UNSCALED and is_fresh and example.base[1].dtype.kind == "f":
            scaling = scaling._replace(target=request.target)

        if not scaling.mean.size and scaling.target == UNSCALED:
            return params, {}

        scaled = scaling.attach(params)
        return scaled, describe_hidden(scaled, me.data.features)

    def measure(self, me: Party) -> Array:
        """Return this site's moments."""
        request = self.protocol.scaling_request
        reads_times = get_learner_facts(self.learner).loss == "survival"  # their unit is the horizon
        can_scale_target = implements(self.learner, SupportsTargetScaling) and not reads_times
        with_target = request.standardizes and request.target == UNSCALED and can_scale_target
        return compute_moments(me.data, with_target)

    async def contribute(self, me: Party, server: str) -> None:
        """Send this site's moments."""
        try:
            moments = self.measure(me)
            if self.aggregation.is_secure:
                await self._make_sum(me, me.data.train.shape[0]).contribute(me, server, moments.ravel())
            else:
                await me.send(server, SiteMoments(0, Tensor(moments)))
        except Exception as error:
            await me.send(server, Withdraw(0, type(error).__name__))
            raise

    async def receive_reports(self, me: Party, sites: Sequence[str], features: int, timeouts: int = 1) -> list[Array]:
        """Return the valid :class:`SiteMoments` that arrive within so many of the plan's timeouts, in the order of ``sites``."""
        received: dict[str, Array] = {}

        def take(site: str, message: SiteMoments) -> str | None:
            moments = message.moments.array
            if moments.shape != (features + 1, WIDTH) or not (np.abs(moments) < _LARGEST_EXACT).all():
                return "its moments do not fit the table"
            received[site] = np.rint(moments.astype(np.float64))
            return None

        deadline = me.now() + timeouts * (self.protocol.terms().timeout or math.inf)
        await gather(me, SiteMoments, sites, round=0, until=deadline, take=take, has_quorum=at_least(1))
        return [received[site] for site in sites if site in received]

    async def _collect(self, me: Party, clients: Sequence[str], features: int) -> Array:
        """Invite the clients, and return their reports as :func:`compute_scaling` takes them."""
        candidates = self.protocol.terms().named or clients
        sample = me.rng("moments").generator().choice(len(candidates), self._count_invited(me), replace=False)
        invited = [candidates[index] for index in sorted(sample.tolist())]
        await broadcast(me, invited, MomentsTask())

        if self.aggregation.is_secure:
            totals, _, _ = await self._make_sum(me, features).collect(me, invited, NOTHING)
            return np.rint(totals).reshape(1, -1, WIDTH)

        reports = await self.receive_reports(me, invited, features)
        if not reports:
            problem = f"none of the {len(invited)} invited parties sent the moments of its columns"
            raise QuorumNotReached(problem, party=me.name, round=0, remedy="check their logs, or raise the deadline")
        return np.stack(reports) if has_robust_rule(self.aggregation) else np.sum(reports, axis=0)[None]

    def _count_invited(self, me: Party) -> int:
        terms = self.protocol.terms()
        if terms.named:
            return len(terms.named)

        evaluation = get_protocol_facts(self.protocol).evaluation
        trainers = len(me.roster["client"]) - (evaluation.n_held_out if evaluation else 0)
        return min(trainers, max(terms.cohort or 0, _SAMPLE_SIZE))

    def _make_sum(self, me: Party, features: int) -> ExactSum:
        terms = self.protocol.terms()
        parties = self._count_invited(me)
        return ExactSum(
            aggregation=make_summation(self.aggregation, Terms(1, terms.timeout, parties, terms.quorum)),
            round=0,
            size=(features + 1) * WIDTH,
            parties=parties,
            quorum=share_of(parties, terms.quorum),
            seconds=terms.timeout or math.inf,
            largest=_LARGEST,
            told=NOTHING,
            integers=True,
        )


def can_scale(params: Params, example: Examples) -> bool:
    """Return whether a model has no scaling yet, and takes the rows of a table."""
    return not (params.layout.scaling or isinstance(example, LocalData) or len(example.shape) != 1)
