"""The client's side of :mod:`hansa.aggregation.robust.unequal_work`: run the number of local steps that the server announces."""

from __future__ import annotations

import dataclasses
from typing import Any

from msgspec.structs import replace

from hansa.aggregation.robust.rule import Rule
from hansa.core.capabilities import Feature, get_capabilities
from hansa.core.learner import Learner, LocalWork, uses_dp_sgd
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.pipeline import stages
from hansa.core.protocol import Aggregation
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Pass


def needs_equal_steps(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether the aggregation would exclude an honest party for its number of local steps."""
    parts = stages(aggregation)
    return any(isinstance(part, Rule) and part.needs_equal_steps(parts) for part in parts)


def can_set_steps(learner: Learner) -> bool:
    """Return whether the server may choose the learner's number of local steps.

    A script's own loop would not follow it, and the noise of DP-SGD is calibrated to the steps of the plan.
    """
    if isinstance(learner, RunsScripts) or uses_dp_sgd(learner):
        return False
    return Feature.STEPS in get_capabilities(learner).features


def note_unequal_steps(aggregation: Aggregation[Any, Any], learner: Learner) -> dict[str, str]:
    """Return a note for the start of a run if its aggregation needs equal steps, and the learner's cannot be set."""
    if not needs_equal_steps(aggregation) or can_set_steps(learner):
        return {}

    cause = "under DP-SGD" if uses_dp_sgd(learner) else "of this learner"
    return {
        "local steps": f"Hansa cannot set the number of local steps {cause}, so a party that runs far fewer than"
        " the others may be excluded as an outlier; give all parties the same number"
    }


def with_local_steps(algorithm: Algorithm, steps: int) -> Algorithm:
    """Return ``algorithm`` such that the update that it sends takes ``steps`` steps, unless it sets their number itself."""

    def set_steps(work: LocalWork) -> LocalWork:
        return replace(work, steps=steps, epochs=None) if work.steps is None else work

    list_passes = algorithm.passes
    if list_passes is None:
        return dataclasses.replace(algorithm, work=lambda local: set_steps(algorithm.work(local)))

    def list_equal_passes(local: ClientRound) -> list[Pass]:
        return [replace(each, work=set_steps(each.work)) if each.sends else each for each in list_passes(local)]

    return dataclasses.replace(algorithm, passes=list_equal_passes)
