"""The exchange in which the server sends clients a model, and they answer with their evaluations."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.patterns.phase import OFFLINE
from hansa.core.protocol import GONE, Withdraw
from hansa.core.round_notes import Topic
from hansa.core.tensor import Tensor
from hansa.errors import DeadlineExpired
from hansa.learners.evaluation.site_evaluation import SiteEvaluation

NO_SCORES: Final = "the plan allows no scores"
"""The reason of the withdrawal with which a client answers if it may send no scores."""
UNWEIGHTED_NOTE: Final = {
    Topic.METRICS: "their means over the parties are unweighted, because a script gave no number of examples"
}


class EvaluateTask(Message, frozen=True):
    """The request to evaluate a model, with the algorithm's broadcast state if personalized models need it."""

    tag = "hansa.evaluate-task/2"
    discloses = "the current model, to every party that is asked to evaluate it"
    plain_contents = ("the current model",)

    round: int
    params: Params
    shared: dict[str, Tensor] = {}


async def request_evaluations(
    me: Party, clients: Sequence[str], task: EvaluateTask, seconds: float
) -> dict[str, SiteEvaluation]:
    """Send a task to the clients, and return the answers that come within ``seconds``, in the clients' order."""
    await broadcast(me, clients, task)

    deadline = me.now() + seconds
    pending = set(clients)
    answers: dict[str, SiteEvaluation] = {}
    while pending:
        try:
            sender, answer = await me.recv((SiteEvaluation, Withdraw), within=deadline - me.now())
        except DeadlineExpired:
            break

        if sender not in pending or answer.round != task.round:
            continue

        if isinstance(answer, SiteEvaluation):
            pending.discard(sender)
            answers[sender] = answer
        elif answer.reason in (GONE, OFFLINE, NO_SCORES):  # any other withdrawal refers to the client's training
            pending.discard(sender)

    return {name: answers[name] for name in clients if name in answers}
