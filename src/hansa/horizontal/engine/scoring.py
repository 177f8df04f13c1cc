"""The exchange in which the server sends clients a model, and they answer with their evaluations.

The server marks its task if it reads a ``SiteEvaluation``. Without the mark, a client answers with ``Scores``, which a
server of an earlier release or a user's own expects. Likewise, the server accepts both.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa._compat.wire.evaluations import read_scores, to_base_class_if_plain, write_scores
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, broadcast, get_peers
from hansa.core.patterns.phase import OFFLINE
from hansa.core.protocol import GONE, Withdraw
from hansa.core.round_notes import Topic
from hansa.core.tensor import Tensor
from hansa.core.wire_features import WireFeature
from hansa.errors import DeadlineExpired
from hansa.learners.evaluation.site_evaluation import Scores, SiteEvaluation

EVALUATIONS: Final = (SiteEvaluation, Scores)
"""The classes of a client's answer, for the server's ``Role.receives``."""
NO_SCORES: Final = "the plan allows no scores"
"""The reason of the withdrawal with which a client answers if it may send no scores."""
UNWEIGHTED_NOTE: Final = {
    Topic.METRICS: "their means over the parties are unweighted, because a script gave no number of examples"
}
TYPED_MARK: Final = "@typed"
"""The entry of a task's ``shared`` with which the server asks for a ``SiteEvaluation``."""


class EvaluateTask(Message, frozen=True):
    """The request to evaluate a model, with the algorithm's broadcast state if personalized models need it."""

    tag = "hansa.evaluate-task/2"
    discloses = "the current model, to every party that is asked to evaluate it"

    round: int
    params: Params
    shared: dict[str, Tensor] = {}


async def request_evaluations(
    me: Party, clients: Sequence[str], task: EvaluateTask, seconds: float
) -> dict[str, SiteEvaluation]:
    """Send a task to the clients, and return the answers that come within ``seconds``, in the clients' order."""
    if get_peers(me).support(WireFeature.TYPED_EVALUATIONS):
        task = replace(task, shared={**task.shared, TYPED_MARK: Tensor(np.zeros(0, np.uint8))})
    await broadcast(me, clients, task)

    deadline = me.now() + seconds
    pending = set(clients)
    answers: dict[str, SiteEvaluation] = {}
    while pending:
        try:
            sender, answer = await me.recv((*EVALUATIONS, Withdraw), within=deadline - me.now())
        except DeadlineExpired:
            break

        if sender not in pending or answer.round != task.round:
            continue

        if isinstance(answer, Scores):
            pending.discard(sender)
            answers[sender] = read_scores(answer)
        elif answer.reason in (GONE, OFFLINE, NO_SCORES):  # any other withdrawal refers to the client's training
            pending.discard(sender)

    return {name: answers[name] for name in clients if name in answers}


async def send_evaluation(
    me: Party, server: str, task: EvaluateTask, evaluation: SiteEvaluation, *, is_outline: bool = False
) -> None:
    """Answer a task in the form that it asks for. ``is_outline`` says that a secure sum follows."""
    if TYPED_MARK in task.shared:
        await me.send(server, to_base_class_if_plain(evaluation))
    else:
        await me.send(server, write_scores(evaluation, is_outline=is_outline))
