"""A learner's facts say what its attributes said in earlier releases."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa._compat.facts.learners import adapt_learner_facts
from hansa.config import registry
from hansa.core.capabilities import LearnerFacts, get_learner_facts
from hansa.fleet.protocols.exported import Exported
from hansa.testing.small_data import LeastSquares
from tests.generated.small_learners import build_learner

METRICS = {"metrics": ("accuracy",)}
DP_SGD = {"dp_sgd": hs.learners.DPSGDConfig(noise_multiplier=1.0, max_grad_norm=1.0)}
LOOP = {
    "steps": 3,
    "drop_last": True,
    "max_grad_norm": 1.0,
    "layer_lr_scales": {"0": 0.5},
    "unfreeze_at_round": {"0": 2},
}
VARIANTS = {
    "linear": [DP_SGD, {"keep_optimizer": True}],
    "softmax": [METRICS, {"classes": None, "class_weights": "balanced"}],
    "mlp": [{"classes": None, "class_weights": "balanced"}],
    "torch": [METRICS, DP_SGD, LOOP, {"precision": "bfloat16", "keep_optimizer": True}],
    "torch_loop": [METRICS],
    "jax": [METRICS, {"keep_optimizer": True}],
    "lightning": [{"steps": 3}],
    "hugging_face": [{"server_builds": False}],
    "flower": [{"skip_secagg_mod": True}],
    "sklearn": [METRICS, {"classes": None}],
    "pretrained": [DP_SGD, {"head": hs.learners.MLP(**METRICS)}],
    "boosted_trees": [METRICS, {"classes": 3}],
    "xgboost": [METRICS],
}
NAMES = [
    pytest.param(name, marks=() if name in ("linear", "softmax", "mlp", "boosted_trees") else pytest.mark.slow)
    for name in registry.BUILT_IN["learners"]
]


def check_agreement(learner):
    declared = get_learner_facts(learner)
    derived = adapt_learner_facts(learner)

    # No attribute of an earlier release said these, and the sensitivity of a noised evaluation must not rest on a guess.
    later_facts = {"predicts_rows_apart": False, "samples_by_index": False, "can_share_noise": False}
    assert replace(declared, **later_facts, frozen_base=None, reads="", non_negative=None) == derived
    assert list(declared.list_devices()) == derived.list_devices()


@pytest.mark.parametrize("name", NAMES)
def test_built_in_record_agrees_with_the_attributes(name):
    for changes in ({}, *VARIANTS.get(name, ())):
        check_agreement(build_learner(name, **changes))


def test_record_of_a_stand_in_agrees_with_the_attributes():
    check_agreement(LeastSquares())
    check_agreement(Exported(original={}, optimizer=hs.SGD(0.1), batch_size=4, **LOOP))


def test_subclass_adds_an_attribute_to_an_inherited_record():
    class Former(LeastSquares):
        loss = "mse"

    assert get_learner_facts(Former()) == replace(LeastSquares().facts(), loss="mse")


def test_own_record_replaces_the_attributes():
    class Current:
        loss = "mse"

        def facts(self):
            return LearnerFacts(steps=3)

    assert get_learner_facts(Current()) == LearnerFacts(steps=3)


def test_wrapper_that_forwards_only_capabilities_gains_no_facts():
    class Wrapper:
        def capabilities(self):
            return hs.learners.MLP().capabilities()

    assert get_learner_facts(Wrapper()) == LearnerFacts()


def test_unrelated_and_costly_members_are_left_alone():
    class Former:
        facts = "text"
        classes = class_weights = np.arange(3)
        model = params = device = property(lambda self: pytest.fail("the user's code ran"))

    assert get_learner_facts(Former()) == LearnerFacts(expects_classes=True)
