"""Which features a ``LocalWork`` needs, and the check of one training against a learner."""

import numpy as np
import pytest

from hansa.core.capabilities import Feature, check_work, list_features
from hansa.core.learner import LocalWork
from hansa.errors import ConfigError
from hansa.testing import LeastSquares

REQUESTS = {
    "proximal": (0.1, Feature.PROXIMAL_TERM),
    "gradient_correction": (np.ones(2), Feature.GRADIENT_CORRECTION),
    "epochs": (1, Feature.EPOCHS),
    "steps": (1, Feature.STEPS),
    "full_batch": (True, Feature.FULL_BATCH),
    "lr_scale": (0.0, Feature.LR_SCALE),
    "initial_params": (np.zeros(2), Feature.INITIAL_PARAMS),
    "trainable": (frozenset(), Feature.FROZEN_TENSORS),
    "traces_sgd": (True, Feature.STEP_SIZES),
    "returns_model": (True, Feature.RETURNS_MODEL),
    "reports_gradient": (True, Feature.MEAN_GRADIENT),
    "batch_size": (4, Feature.BATCH_SIZE),
    "step_rule": (lambda step: step.gradient(), Feature.STEP_RULE),
    "batches_per_step": (2, Feature.STEP_RULE),
    "loss_term": (lambda batch: batch.outputs.sum(), Feature.LOSS_TERM),
    "logit_offsets": (np.zeros(2), Feature.LOGIT_OFFSETS),
}


@pytest.mark.parametrize("field", REQUESTS)
def test_request_needs_its_feature(field):
    value, feature = REQUESTS[field]
    assert list_features(LocalWork(**{field: value})) == [feature]


def test_every_other_field_needs_no_feature():
    # No learner can ignore share_step, because a round with shared noise fails without its steps.
    assert len(LocalWork.__struct_fields__) == len(REQUESTS) + len({"round", "statistics", "share_step"}), (
        "a new field needs a feature, or a learner may ignore it"
    )
    assert list_features(LocalWork(round=3, statistics=True)) == []


def test_zero_correction_needs_no_feature():
    assert list_features(LocalWork(gradient_correction=np.zeros(2))) == []


def test_check_work_names_what_the_learner_lacks():
    check_work(LeastSquares(), LocalWork(proximal=0.1))
    with pytest.raises(ConfigError, match=r"loss term .* LeastSquares"):
        check_work(LeastSquares(), LocalWork(proximal=0.1, loss_term=print))
