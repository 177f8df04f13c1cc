"""The evaluation of a private run's final model: one noisy sum of the clients' held-out scores.

:mod:`hansa.learners.evaluation.bounded_scores` bounds what one privacy unit adds, for any model that the server may send.
Whether a client answers, and the size of its answer, depend on no row: without held-out rows, it contributes zeros.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.aggregation.dp.further_sum import FurtherSum
from hansa.core.assessment import Assessment
from hansa.core.examples import Examples, Shard
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.privacy.further_release import NoisedEvaluation
from hansa.core.protocol import Aggregation, Protocol, Role, Withdraw, get_protocol_facts
from hansa.core.round_notes import CodedText, RoundSkipped, Topic
from hansa.core.tensor import Array
from hansa.errors import MessageRefused, QuorumNotReached

SKIPPED_LAST_ROUND: Final = {
    Topic.PRIVACY: CodedText(
        "the interrupted attempt may have spent this round's budget, so the model stays", RoundSkipped()
    )
}
"""The note of a last round in which a resumed run only evaluates."""
_TOO_FEW: Final = "too few sites answered the evaluation, and the privacy budget lets each answer only once"
_SUMMAND: Final = "counts of its test scores by class or sums of its errors, to which noise is added"


class NoisedScoresTask(Message, frozen=True):
    """The invitation to the noised evaluation. Its ``round`` and the parameters of its sum follow from the plan."""

    tag = "hansa.noised-scores-task/1"
    discloses = (
        "the final model; a party answers once, with a histogram of its held-out scores by class or with sums of errors,"
        " to which noise is added within the privacy budget"
    )
    plain_contents = ("the current model",)

    round: int
    params: Params


@final
@dataclass(frozen=True)
class NoisedEvaluator:
    """Both sides of a plan's noised evaluation."""

    evaluation: NoisedEvaluation
    learner: Learner
    summation: FurtherSum

    @staticmethod
    def of(protocol: Protocol, learner: Learner, aggregation: Aggregation[Any, Any]) -> NoisedEvaluator | None:
        """Return the evaluator of a plan with these parts; None if its budget has no share for one."""
        evaluation = get_protocol_facts(protocol).noised_evaluation
        if evaluation is None:
            return None
        return NoisedEvaluator(evaluation, learner, FurtherSum(evaluation.release, aggregation, protocol.terms()))

    @property
    def round(self) -> int:
        """The number of the evaluation's messages, which is above that of every request of the training."""
        return self.evaluation.release.round

    @property
    def _protects_clients(self) -> bool:
        return self.evaluation.release.unit == "client"

    def extend_roles(self, roles: Mapping[str, Role]) -> Mapping[str, Role]:
        """Return the roles with the messages of the evaluation."""
        return self.summation.extend_roles(roles, NoisedScoresTask, _SUMMAND)

    async def assess(self, me: Party, clients: Sequence[str], params: Params) -> Assessment:
        """At the server, evaluate the final model. If that fails, the result says why, and the run still has its model."""
        from hansa.learners.evaluation.bounded_scores import find_layout  # reading a plan needs neither
        from hansa.learners.evaluation.noised_assessing import assess_noised

        layout = find_layout(self.learner, params, me.data.test.shape, self.evaluation.target_range)
        if isinstance(layout, str):
            return Assessment(source="parties", is_noised=True, caveats=[layout])

        task = NoisedScoresTask(self.round, params)
        try:
            total = await self.summation.collect(me, clients, task, layout.size, {"model": params.tensor})
        except QuorumNotReached:
            return Assessment(source="parties", is_noised=True, caveats=[_TOO_FEW])

        result = assess_noised(layout, total.values, total.std)
        if not self._protects_clients:
            return replace(result, sites=total.parties)

        # No noise covers the number of clients, so it is not stated.
        weighting = ["each site counts once, however many rows it has"] if result.metrics else []
        return replace(result, caveats=[*result.caveats, *weighting])

    async def answer(self, me: Party, server: str, task: NoisedScoresTask, answered_state: Message | None) -> None:
        """At a client, contribute to the evaluation.

        Args:
            me, server, task: the client, and the invitation with its sender.
            answered_state: the client's state that records this answer; None if it may not answer, or not again.
        """
        if answered_state is None:
            await me.send(server, Withdraw(self.round, MessageRefused.__name__))
            return

        try:
            me.note_trained_model(task.params)
            vector = await me.compute(self.sum_scores, task.params, me.data)
            await me.save(answered_state)  # before the release, so that a restart cannot forget it
            await self.summation.contribute(me, server, vector, {"model": task.params.tensor})
        except Exception as error:
            await me.send(server, Withdraw(self.round, type(error).__name__))
            raise

    def sum_scores(self, params: Params, data: Shard) -> Array:
        """Return a client's vector before any noise, which one privacy unit changes by a norm of at most 1."""
        from hansa.learners.evaluation.bounded_scores import find_layout, sum_bounded_scores

        layout = find_layout(self.learner, params, data.train.shape, self.evaluation.target_range)
        if isinstance(layout, str):
            raise MessageRefused(layout)
        return sum_bounded_scores(layout, self.learner, params, self._select_rows(data))

    def _select_rows(self, data: Shard) -> Examples:
        """Return the held-out rows, with their privacy units as their persons."""
        test = data.test
        if self._protects_clients:
            return Examples(test.x, test.y, persons=np.zeros(len(test), np.int64))
        if test.persons is None or data.train.persons is None:
            return test

        # A site without training rows turns one held-out row into a blank one, and a new person can change which.
        # Leaving out everyone who has a training row keeps the effect of that to one person.
        return test.subset(np.flatnonzero(~np.isin(test.persons, data.train.persons)))
