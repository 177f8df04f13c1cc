"""The requests that an algorithm can make of local training."""

from __future__ import annotations

import enum
from typing import Final

from hansa.core.learner import LocalWork


class Feature(enum.Enum):
    """A request that an algorithm can make of a learner. Its value describes it in error messages.

    Attributes:
        PROXIMAL_TERM: ``LocalWork.proximal``.
        GRADIENT_CORRECTION: ``LocalWork.gradient_correction``.
        EPOCHS: ``LocalWork.epochs``.
        STEPS: ``LocalWork.steps``.
        BATCH_SIZE: ``LocalWork.batch_size``.
        FULL_BATCH: ``LocalWork.full_batch``.
        LR_SCALE: ``LocalWork.lr_scale``.
        INITIAL_PARAMS: ``LocalWork.initial_params``.
        FROZEN_TENSORS: ``LocalWork.trainable``.
        STEP_SIZES: ``LocalWork.traces_sgd``.
        MEAN_GRADIENT: ``LocalWork.reports_gradient``.
        RETURNS_MODEL: ``LocalWork.returns_model``.
        STEP_RULE: ``LocalWork.step_rule``, with the gradients of its ``StepContext``, and ``LocalWork.batches_per_step``.
        REPRESENTATIONS: the learner gives access to the input of the model's last layer, also in a ``StepContext``.
        LOSS_TERM: ``LocalWork.loss_term``.
        LOGIT_OFFSETS: ``LocalWork.logit_offsets``.
        SPLIT_TRAINING: the methods of ``SupportsSplit`` and ``SupportsPredict``, with which a protocol trains the model in a
            loop of its own, as split learning and distillation do.
        TRAINING_LOSS: ``evaluate`` uses the examples that it is given, and not a validation set of its own.
    """

    PROXIMAL_TERM = "a proximal term"
    GRADIENT_CORRECTION = "a linear correction of the gradient"
    EPOCHS = "a number of local epochs"
    STEPS = "a number of local steps"
    BATCH_SIZE = "a batch size of its own"
    FULL_BATCH = "full-batch gradients"
    LR_SCALE = "a factor on the learning rate"
    INITIAL_PARAMS = "a custom starting point"
    FROZEN_TENSORS = "frozen tensors"
    STEP_SIZES = "the step sizes of local SGD"
    MEAN_GRADIENT = "the mean gradient of local steps"
    RETURNS_MODEL = "the trained model in place of its update"
    STEP_RULE = "its own gradients in each local step"
    REPRESENTATIONS = "the model's representations"
    LOSS_TERM = "a loss term in PyTorch"
    LOGIT_OFFSETS = "offsets on the logits"
    SPLIT_TRAINING = "forward and backward passes through the model"
    TRAINING_LOSS = "a model's loss on the training data"


BASIC_FEATURES: Final = frozenset(
    {
        Feature.PROXIMAL_TERM,
        Feature.GRADIENT_CORRECTION,
        Feature.EPOCHS,
        Feature.STEPS,
        Feature.FULL_BATCH,
        Feature.LR_SCALE,
    }
)
"""The terms of the objective, and the length and rate of training. Any learner with a gradient loop of its own can offer them."""

PARTIAL_TRAINING: Final = frozenset({Feature.INITIAL_PARAMS, Feature.FROZEN_TENSORS})
"""Training a subset of the tensors, or from another model than the received one. Personalization builds on both."""


def list_features(work: LocalWork) -> list[Feature]:
    """Return the features that a learner needs in order to carry out ``work``.

    >>> list_features(LocalWork(round=3, proximal=0.1, steps=5))
    [<Feature.PROXIMAL_TERM: 'a proximal term'>, <Feature.STEPS: 'a number of local steps'>]
    """
    requests = (
        (Feature.PROXIMAL_TERM, work.proximal != 0),
        (Feature.GRADIENT_CORRECTION, work.gradient_correction is not None and work.gradient_correction.any()),
        (Feature.EPOCHS, work.epochs is not None),
        (Feature.STEPS, work.steps is not None),
        (Feature.BATCH_SIZE, work.batch_size is not None),
        (Feature.FULL_BATCH, work.full_batch),
        (Feature.LR_SCALE, work.lr_scale != 1.0),
        (Feature.INITIAL_PARAMS, work.initial_params is not None),
        (Feature.FROZEN_TENSORS, work.trainable is not None),
        (Feature.STEP_SIZES, work.traces_sgd),
        (Feature.MEAN_GRADIENT, work.reports_gradient),
        (Feature.RETURNS_MODEL, work.returns_model),
        (Feature.STEP_RULE, work.step_rule is not None or work.batches_per_step is not None),
        (Feature.LOSS_TERM, work.loss_term is not None),
        (Feature.LOGIT_OFFSETS, work.logit_offsets is not None),
    )
    return [feature for feature, is_requested in requests if is_requested]
