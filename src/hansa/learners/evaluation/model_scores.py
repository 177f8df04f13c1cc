"""A model's scores on labelled examples, for any learner that exposes its outputs and their scale."""

from __future__ import annotations

from typing import Final, Protocol, runtime_checkable

import numpy as np
from msgspec import structs

from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import UNKNOWN_LABEL, Examples, LocalData
from hansa.core.introspection import implements
from hansa.core.learner import Scale, SupportsOutputScale, SupportsPredict
from hansa.core.params import Params
from hansa.core.study.study import MAX_TARGETS
from hansa.core.tensor import Array, sigmoid, softmax
from hansa.learners.evaluation.score_totals import (
    MAX_CLASSES,
    MAX_OUTPUTS,
    ScoreLayout,
    ScoreTotals,
    make_layout,
    sum_scores,
)
from hansa.learners.survival import find_horizon
from hansa.learners.training.minibatches import join_batches

_TABLE_BATCH_SIZE: Final = 8192
_BATCH_SIZE: Final = 256
"""For images and token sequences, whose activations are large."""


@runtime_checkable
class _CachesScores(Protocol):
    """A learner that need not run its model again on examples that it has just evaluated."""

    def predict_evaluated(self, params: Params, data: Examples) -> Array: ...


def score_model(learner: object, params: Params, examples: Examples) -> ScoreTotals | None:
    """Return the totals of a model on some examples; None if :func:`predict_scores` has no scores."""
    scored = predict_scores(learner, params, examples)
    if scored is None:
        return None

    layout, scores = scored
    return sum_scores(layout.with_within_sites(), examples.y, scores, examples.weights, examples.persons)


def predict_scores(learner: object, params: Params, examples: Examples) -> tuple[ScoreLayout, Array] | None:
    """Return a model's layout, and its probabilities of all classes or labels or its predicted numbers, with a row per example.

    The result is None if the model has diverged, or if an example's target is not one class or a few numbers, as with
    token sequences, relative hazards, and several labels for a learner that does not declare ``label_logits``. A risk by a
    horizon counts as the probability of the second of two classes.
    """
    if isinstance(examples, LocalData) or not len(examples) or not examples.labelled:
        return None
    if not isinstance(learner, SupportsOutputScale) or predicts_hazards(learner, params):
        return None

    sample = examples.subset(np.arange(min(len(examples), 2))).x
    scale = learner.output_type(params, sample)
    if not implements(learner, SupportsPredict):
        return None

    # Keras calls the outputs of any custom loss numbers, and a classifier's logits would get a meaningless R².
    has_unknown_loss = scale == "numbers" and get_learner_facts(learner).loss is None
    if has_unknown_loss and examples.y.dtype.kind in "biu" and np.isin(examples.y, (0, 1)).all():
        return None

    # Two rows show whether the outputs fit, before a language model would fill the memory with its own.
    output = learner.predict_evaluated(params, examples) if isinstance(learner, _CachesScores) else None
    layout = find_layout(scale, np.asarray(learner.predict(params, sample)) if output is None else output, examples)
    if layout is None:
        return None

    horizon = find_horizon(learner, params)
    if horizon is not None:
        layout = structs.replace(make_layout(2, is_weighted=True), horizon=horizon)
        scale = "probabilities"

    if output is None:
        is_table = sample.ndim == 2 and sample.dtype.kind == "f"
        batch_size = _TABLE_BATCH_SIZE if is_table else _BATCH_SIZE
        batches = np.split(np.arange(len(examples)), range(batch_size, len(examples), batch_size))
        outputs = (np.asarray(learner.predict(params, examples.subset(rows).x)) for rows in batches)
        output = join_batches(outputs, len(examples))

    output = output.reshape(len(examples), -1).astype(np.float64)
    if not np.isfinite(output).all():
        return None

    return layout, output if scale == "numbers" else convert_to_probabilities(output, scale)


def convert_to_probabilities(output: Array, scale: Scale) -> Array:
    """Return a column of probabilities for each class. Scores that only rank become their sigmoid, which keeps their order."""
    output = output.reshape(len(output), -1).astype(np.float64, copy=False)
    if output.shape[1] == 1:
        # A single output belongs to the second class. For a logit z, sigmoid(z) = softmax([0, z])[1].
        first_class = 1.0 - output if scale == "probabilities" else np.zeros_like(output)
        output = np.hstack([first_class, output])
    elif scale in ("scores", "label_logits"):
        return sigmoid(output)

    return output if scale == "probabilities" else softmax(output)


def predicts_hazards(learner: object, params: Params) -> bool:
    """Return whether a model was trained with the Cox loss, so that its outputs are relative hazards and no risks."""
    facts = get_learner_facts(learner)
    reads_times = facts.loss in ("cox", "survival") or facts.tree_params.get("objective") in ("cox", "survival:cox")
    return reads_times and find_horizon(learner, params) is None


def find_layout(scale: Scale, output: Array, examples: Examples) -> ScoreLayout | None:
    """Return the layout for a model with this ``output`` for a few examples; None if their targets do not fit it."""
    target = examples.y
    if output.ndim > 2 or output.dtype.kind != "f" or target.dtype.kind not in "biuf":
        return None

    n_outputs = output[0].size
    if scale == "numbers":
        fits = target[0].size == n_outputs <= MAX_OUTPUTS and np.isfinite(target).all()
        return make_layout(0, outputs=n_outputs) if fits else None

    if scale == "label_logits":
        fits = 1 < target[0].size == n_outputs <= MAX_TARGETS and np.isin(target, (0, 1, UNKNOWN_LABEL)).all()
        return make_layout(2, outputs=n_outputs, is_weighted=examples.weights is not None) if fits else None

    n_classes = max(2, n_outputs)
    if target[0].size != 1 or n_classes > MAX_CLASSES or not np.isin(target, np.arange(n_classes)).all():
        return None

    return make_layout(n_classes, is_weighted=examples.weights is not None, has_probabilities=scale != "scores")
