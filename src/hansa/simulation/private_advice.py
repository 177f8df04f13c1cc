"""What a rehearsal says of a private model: whether its evaluation was worth its budget, and how far its amounts are off."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hansa.core.assessment import Assessment
from hansa.core.params import Params
from hansa.data import FederatedData
from hansa.learners.evaluation.model_scores import predict_scores
from hansa.plan import Plan


def list_private_advice(
    plan: Plan, data: FederatedData, params: Params | None, assessments: Sequence[Assessment]
) -> list[str]:
    """Return the lines for the end of a rehearsal's summary; none for a plan without differential privacy."""
    if not plan.dp_unit or params is None:
        return []

    lines = []
    if any(each.is_too_noisy or (each.is_noised and not each.metrics) for each in assessments):
        lines.append(
            "advice: the budget cannot pay for a usable evaluation at these sites; set evaluation_share = 0 under"
            " [privacy], so that the training gets that share"
        )

    is_regression = plan.preparation.get("task") == "regression" or (bool(plan.target) and not data.classes)
    if is_regression and not plan.preparation.keys() & {"event", "exposure"}:
        lines += _compare_means(plan, data, params)
    return lines


def _compare_means(plan: Plan, data: FederatedData, params: Params) -> list[str]:
    """Return a line that compares the mean prediction with the mean target, on the sites' held-out rows."""
    targets = []
    predictions = []
    weights = []
    for site in range(len(data)):
        test = data.shard(site).test.drop_zero_weights()
        scored = predict_scores(plan.learner, params, test) if len(test) else None
        if scored is not None and scored[1].size == len(test):
            targets.append(test.y.ravel())
            predictions.append(scored[1].ravel())
            weights.append(np.ones(len(test)) if test.weights is None else test.weights)
    if not targets:
        return []

    all_targets = np.concatenate(targets)
    mean_target = float(np.average(all_targets, weights=np.concatenate(weights)))
    mean_prediction = float(np.average(np.concatenate(predictions), weights=np.concatenate(weights)))
    line = f"check: on the held-out rows, the mean prediction is {_format(mean_prediction)}, and the mean target {_format(mean_target)}"

    # A percentage has a meaning only for amounts.
    if all_targets.min() >= 0 and mean_target > 0:
        error = mean_prediction / mean_target - 1
        line += f", so the amounts are {abs(error):.1%} too {'low' if error < 0 else 'high'}"
    return [line]


def _format(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
