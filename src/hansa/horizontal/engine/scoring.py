"""The exchange in which the server sends clients a model, and they answer with its scores."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from hansa.core.disclosure import Released
from hansa.core.learner.script_reports import UNCOUNTED
from hansa.core.message import Message, check_scalar_count
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.patterns.phase import OFFLINE
from hansa.core.protocol import GONE, Withdraw
from hansa.core.tensor import Tensor
from hansa.errors import DeadlineExpired, MessageError
from hansa.learners.evaluation.metric_distribution import TOTAL_WEIGHT
from hansa.learners.metrics import WITHHELD, values

NO_SCORES: Final = "the plan allows no scores"
"""The reason of the withdrawal with which a client answers if it may send no scores."""
UNWEIGHTED_NOTE: Final = {
    "metrics": "their means over the parties are unweighted, because a script gave no number of examples"
}


class EvaluateTask(Message, frozen=True):
    """The request to evaluate a model, with the algorithm's broadcast state if personalized models need it."""

    tag = "hansa.evaluate-task/2"
    discloses = "the current model, to every party that is asked to evaluate it"

    round: int
    params: Params
    shared: dict[str, Tensor] = {}


class Scores(Message, frozen=True):
    """A client's metrics on its test set, with the sufficient statistics of those that have any (``f1:0``, ...)."""

    tag = "hansa.scores/1"
    discloses = "one party's metrics and counts on its own test examples"

    round: int
    metrics: Released
    examples: int


async def request_scores(me: Party, clients: Sequence[str], task: EvaluateTask, seconds: float) -> dict[str, Scores]:
    """Send a task to the clients, and return the answers that come within ``seconds``, in the clients' order."""
    await broadcast(me, clients, task)

    deadline = me.now() + seconds
    pending = set(clients)
    answers: dict[str, Scores] = {}
    while pending:
        try:
            sender, answer = await me.recv((Scores, Withdraw), within=deadline - me.now())
        except DeadlineExpired:
            break

        if sender not in pending or answer.round != task.round:
            continue

        if isinstance(answer, Scores):
            pending.discard(sender)
            answers[sender] = answer
        elif answer.reason in (GONE, OFFLINE, NO_SCORES):  # any other withdrawal refers to the client's training
            pending.discard(sender)

    return {name: answers[name] for name in clients if name in answers}


def collect_scores(answers: Mapping[str, Scores]) -> dict[str, dict[str, float]]:
    """Return the metrics of each client that has measured any, with its number of ``examples``."""
    scores = {}
    for name, answer in answers.items():
        try:
            check_scalar_count(values(answer.metrics))
        except MessageError:
            continue  # too many metrics for the run's tables

        if answer.examples > 0 or WITHHELD in answer.metrics:
            scores[name] = {**answer.metrics, "examples": float(answer.examples)}

    if is_unweighted(scores):  # a client without a count would otherwise weigh as much as one example of the others
        return {name: {**metrics, TOTAL_WEIGHT: 1.0} for name, metrics in scores.items()}
    return scores


def is_unweighted(scores: Mapping[str, Mapping[str, float]]) -> bool:
    """Return whether the clients count equally in a mean, because one of them did not count its examples."""
    return any(UNCOUNTED in metrics for metrics in scores.values())
