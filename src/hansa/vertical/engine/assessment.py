"""The guest's assessment of a finished model. It holds all labels, so its own totals are already the pooled ones."""

from __future__ import annotations

from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.core.assessment import Assessment
from hansa.core.examples import Examples
from hansa.core.party import Party
from hansa.core.tensor import Array
from hansa.learners.evaluation.assessing import assess_scores
from hansa.learners.evaluation.model_scores import find_layout
from hansa.vertical.engine.metrics import Targets, select_rows

_RANDOMIZED: Final = "the labels of these rows were randomized for label_epsilon, so the figures understate the model"


def assess_at_guest(
    me: Party,
    kind: Targets,
    rows: Array,
    target: Array,
    predicted: Array,
    label_epsilon: float | None,
    *,
    weights: Array | None = None,
) -> list[Assessment]:
    """Return the assessment for the guest's last report, under its node's rules; none if the model has no AUC or R².

    Args:
        me: the guest.
        kind: what the model predicts.
        rows: the indices of the scored rows in the guest's table.
        target, predicted: their targets, and the model's probabilities or numbers.
        label_epsilon: the epsilon with which the targets were randomized, if they were.
        weights: the rows' sample weights, if they are not those of the guest's table.
    """
    if kind == "times" or not len(rows) or not np.isfinite(predicted).all():
        return []

    scored = select_rows(me.data.train, rows, target)
    if weights is not None:
        scored = Examples(scored.x, target, weights=weights, persons=scored.persons)

    layout = find_layout("probabilities" if kind == "classes" else "numbers", predicted, scored)
    if layout is None:
        return []

    if not layout.classes:  # a large offset would cancel the digits of the variance in R²
        predicted = predicted.reshape(target.shape) - target[0]
        target = target - target[0].astype(np.float64)
        scored = Examples(scored.x, target, weights=scored.weights, persons=scored.persons)

    checker = me.data.output_checker
    min_rows = 0 if checker is None else checker.min_rows
    assessment = assess_scores(layout, scored, predicted, "guest", min_rows=min_rows)

    if label_epsilon is not None:
        assessment = replace(assessment, caveats=[*assessment.caveats, _RANDOMIZED])
    return [assessment]
