"""The noised evaluation that a budget's ``evaluation_share`` pays for, as a plan derives and states it."""

from __future__ import annotations

from typing import Final, Literal

from hansa.core.privacy.further_release import FurtherRelease, NoisedEvaluation, NoiseSource
from hansa.core.protocol import get_protocol_facts
from hansa.core.protocol.facts import NoiseBudget
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.plan.preparation import get_stated_options
from hansa.privacy.budget_shares import calibrate_share

_TARGET_REACH: Final = 3.0
"""How many standard deviations a target's range extends on each side of its mean, if the codebook states only these."""


def plan_evaluation(
    plan: Plan,
    budget: NoiseBudget,
    share: float | None,
    source: NoiseSource,
    last_round: int,
    *,
    shares_noise: bool = False,
) -> NoisedEvaluation | None:
    """Return the evaluation that follows the training's ``last_round``; None if it has no share of the budget.

    ``shares_noise`` says that the distributed noise protects examples, and not whole clients.

    Raises:
        ConfigError: the plan's protocol or learner cannot be evaluated under DP.
    """
    if not share:
        return None

    can_evaluate = get_protocol_facts(plan.protocol).can_evaluate_privately
    if can_evaluate is None or not can_evaluate(plan.learner):
        raise ConfigError(
            "privacy: the noised evaluation needs one global model of the learner boosted_trees, linear, softmax or mlp,"
            " trained by sites in synchronous rounds and without attribution or early stopping; set evaluation_share = 0"
        )

    unit: Literal["client", "example"] = "example" if source == "local" or shares_noise else "client"
    multiplier = calibrate_share(budget.epsilon, budget.delta, share)
    release = FurtherRelease(share=share, multiplier=multiplier, source=source, round=last_round + 1, unit=unit)
    return NoisedEvaluation(release, _find_target_range(plan))


def _find_target_range(plan: Plan) -> tuple[float, float] | None:
    """Return the range that the codebook states for the target, or implies by a mean and a standard deviation."""
    entry = plan.codebook.get(plan.target or get_stated_options(plan).get("target", ""), {})
    try:
        if "range" in entry:
            low, high = entry["range"]
            return float(low), float(high)

        mean = entry.get("mean", 0.0)
        reach = _TARGET_REACH * entry["deviation"]
        return mean - reach, mean + reach
    except KeyError, TypeError, ValueError:  # the codebook's reader reports an invalid entry
        return None


def describe_evaluation(plan: Plan) -> str:
    """Return the clause of a privacy statement on the plan's noised evaluation; empty if it has none."""
    evaluation = get_protocol_facts(plan.protocol).noised_evaluation
    if evaluation is None:
        return ""

    release = evaluation.release
    return (
        f"epsilon includes one evaluation of the final model on the held-out rows, with {100 * release.share:g}% of the"
        f" budget (noise multiplier {release.multiplier:.4g})"
    )
