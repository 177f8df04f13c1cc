"""The end of a run of scripts: each client gets the final model, and reports how the code after its loop has ended.

The request is an evaluation task with a mark in its broadcast state.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.learner import Learner
from hansa.core.learner.script_reports import Ending, RunsScripts
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.round_notes import Topic
from hansa.core.tensor import Tensor
from hansa.horizontal.engine.scoring import EvaluateTask, request_evaluations

_MARK: Final = "hansa finish"
_MAX_LISTED: Final = 5
_PHRASES: Final[dict[Ending | None, str]] = {
    Ending.FINISHED: "finished at {}",
    Ending.FAILED: "failed after the loop at {} (see the site's log)",
    Ending.TIMED_OUT: "stopped after the loop at {} (raise the program's finish_timeout)",
    None: "no end was reported by {}",
}


def is_finish_task(task: EvaluateTask) -> bool:
    """Return whether a task brings the final model, and asks for no evaluation."""
    return _MARK in task.shared


async def finish_scripts(
    learner: Learner, me: Party, round: int, params: Params, deadline: float, *, has_budget: bool = False
) -> dict[str, str]:
    """Send the final model to all clients, and wait up to ``deadline`` seconds for their scripts to end.

    Returns:
        A note on how they ended, by its topic. If the learner runs no scripts, nothing is sent or returned. With
        ``has_budget`` there is no note, because the clients do not report what a privacy budget does not cover.
    """
    if not isinstance(learner, RunsScripts):
        return {}

    clients = me.roster["client"]
    task = EvaluateTask(round, params, {_MARK: Tensor(np.ones(1, np.uint8))})
    answers = await request_evaluations(me, clients, task, deadline)
    if has_budget:
        return {}

    endings = {name: answer.ending for name, answer in answers.items()}

    parts = []
    for ending, phrase in _PHRASES.items():
        names = [name for name in clients if endings.get(name) == ending]
        if len(names) > _MAX_LISTED:
            names = [*names[:_MAX_LISTED], f"{len(names) - _MAX_LISTED} more"]
        if names:
            parts.append(phrase.format(", ".join(names)))

    return {Topic.SCRIPTS: ", and ".join(parts)} if parts else {}
