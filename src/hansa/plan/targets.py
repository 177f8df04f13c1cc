"""What a plan's ``targets`` imply for its learner and its other settings. Such a plan trains one logistic output for each."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from hansa.config import schema
from hansa.core.capabilities import get_learner_facts
from hansa.core.learner import Learner
from hansa.core.table.spelling import fold
from hansa.plan.preparation import OUTCOME_OPTIONS, PlanParts, get_stated_options, list_names

_LEARNERS: Final = ("linear", "mlp")
_LOSS: Final = "logistic"


def check_targets(plan: PlanParts) -> list[str]:
    """Return an error for each part of a plan that cannot handle its ``targets``, or that they would leave without effect."""
    if not plan.targets:
        return []
    if "learner" not in plan.protocol.uses:
        return ["targets are the outputs of a [learner], which this plan lacks; name the column in the query"]

    errors = []
    learner_name = schema.display_name(type(plan.learner))
    loss = get_learner_facts(plan.learner).loss
    if learner_name not in _LEARNERS:
        errors.append(
            f'[targets] the learner {learner_name} cannot train an output for each target; use the learner "linear" or'
            ' "mlp" with a protocol such as "fedavg", or write one plan for each target'
        )
    elif loss not in ("auto", _LOSS):
        errors.append(f'[targets] the learner\'s loss is "{loss}", and several targets need loss = "{_LOSS}"; set that')

    options = get_stated_options(plan)
    for option in OUTCOME_OPTIONS:
        is_implied = option == "task" and options.get(option) in ("auto", "classification")
        if option in options and not is_implied:
            errors.append(
                f"[targets] each target is 1 or 0, so [preparation] {option} does not apply; remove it, and derive the"
                " targets under [variables]"
            )

    split_column = str(options.get("split_by", "")).partition(":")[2]
    named = {option: list_names(options.get(option, ())) for option in ("drop", "encode", "weight")}
    named |= {"split_by": [split_column], "[codebook]": list(plan.codebook)}
    errors += [
        f"[targets] {setting} names '{target}' too; remove it there"
        for target in plan.targets
        for setting, names in named.items()
        if fold(target) in map(fold, names)
    ]
    return errors


def adapt_to_targets(plan: PlanParts) -> Learner:
    """Return the plan's learner, with the logistic loss if the plan has ``targets``."""
    learner: Learner = plan.learner
    if not plan.targets or get_learner_facts(learner).loss == _LOSS:
        return learner
    return replace(learner, loss=_LOSS)  # type: ignore[type-var]
