"""``check_learner`` passes a correct learner, and names the feature of each deliberate fault."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.core.capabilities import Feature
from hansa.core.learner import LocalWork
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError
from hansa.testing import LeastSquares, check_learner, regression
from tests.generated.small_learners import build_learner, make_data

DATA = regression((11,))
NEUTRAL = LocalWork()


def reset(field):
    """Return a change of the work that drops one request."""
    return lambda work: msgspec.structs.replace(work, **{field: getattr(NEUTRAL, field)})


@dataclass(frozen=True)
class Altered:
    """A learner that alters the work or the declaration of another."""

    inner: object = LeastSquares()
    alter_work: Callable = lambda work: work
    alter_record: Callable = lambda record: record

    def capabilities(self):
        record = self.inner.capabilities()
        features = set(record.features) - {Feature.REPRESENTATIONS, Feature.SPLIT_TRAINING}
        return self.alter_record(replace(record, features=features))

    def init(self, rng, example):
        return self.inner.init(rng, example)

    def fit(self, params, data, work, rng):
        return self.inner.fit(params, data, self.alter_work(work), rng)

    def evaluate(self, params, data):
        return self.inner.evaluate(params, data)

    def predict(self, params, x):
        return self.inner.predict(params, x)


def test_correct_learner_passes():
    check_learner(Altered(), DATA)


@pytest.mark.slow(except_for=["trainable-FROZEN_TENSORS"])
@pytest.mark.parametrize(
    ("field", "feature"),
    [
        ("proximal", "PROXIMAL_TERM"),
        ("gradient_correction", "GRADIENT_CORRECTION"),
        ("epochs", "EPOCHS"),
        ("full_batch", "FULL_BATCH"),
        ("batch_size", "BATCH_SIZE"),
        ("lr_scale", "LR_SCALE"),
        ("initial_params", "INITIAL_PARAMS"),
        ("trainable", "FROZEN_TENSORS"),
        ("step_rule", "STEP_RULE"),
        ("logit_offsets", "LOGIT_OFFSETS"),
    ],
)
def test_ignored_request_is_named(field, feature):
    with pytest.raises(AssertionError, match=rf"LocalWork\.{field}.* remove Feature\.{feature} "):
        check_learner(Altered(build_learner("mlp"), reset(field)), make_data())


@pytest.mark.parametrize(
    ("fields", "message"), [({"delta": np.zeros(3)}, r"Update\(Tensor\(delta\)"), ({"scalars": {}}, "as 'steps'")]
)
def test_malformed_update_is_named(fields, message):
    class Malformed(Altered):
        def fit(self, params, data, work, rng):
            return msgspec.structs.replace(super().fit(params, data, work, rng), **fields)

    with pytest.raises(AssertionError, match=message):
        check_learner(Malformed(), DATA)


@pytest.mark.parametrize("weight", [0.0, -3.0, np.nan, np.inf, 1.0])
def test_wrong_update_weight_is_named(weight):
    class ConstantWeight(Altered):
        def fit(self, params, data, work, rng):
            return msgspec.structs.replace(super().fit(params, data, work, rng), weight=weight)

    with pytest.raises(AssertionError, match=rf"Update\.weight = {weight}"):
        check_learner(ConstantWeight(), DATA)


def test_ignored_steps_are_named():
    with pytest.raises(AssertionError, match=r"LocalWork\.steps"):
        check_learner(Altered(alter_work=reset("steps")), DATA)


@pytest.mark.slow
def test_ignored_loss_term_is_named():
    with pytest.raises(AssertionError, match=r"LocalWork\.loss_term"):
        check_learner(Altered(build_learner("torch"), reset("loss_term")), make_data())


def test_proximal_term_without_its_factor_of_a_half_is_found():
    def double(work):
        return msgspec.structs.replace(work, proximal=2 * work.proximal)

    with pytest.raises(AssertionError, match=r"does not correctly carry out LocalWork\.proximal"):
        check_learner(Altered(alter_work=double), DATA)


@pytest.mark.parametrize(
    ("feature", "phrase"),
    [
        (Feature.STEP_SIZES, "base_rate"),
        (Feature.MEAN_GRADIENT, "reports_gradient"),
        (Feature.RETURNS_MODEL, "returns_model"),
        (Feature.REPRESENTATIONS, "representation_vjp"),
        (Feature.SPLIT_TRAINING, "forward"),
    ],
)
def test_feature_that_is_only_declared_is_named(feature, phrase):
    learner = Altered(alter_record=lambda record: replace(record, features={*record.features, feature}))
    with pytest.raises(AssertionError, match=rf"{phrase}.*Feature\.{feature.name}"):
        check_learner(learner, DATA)


def test_optimizer_state_that_is_only_declared_is_found():
    def claim_state(record):
        return replace(record, optimizer=replace(record.optimizer, keeps_state=True))

    with pytest.raises(AssertionError, match="keeps_state = True"):
        check_learner(Altered(LeastSquares(hs.SGD(0.05, 0.5)), alter_record=claim_state), DATA)


def test_wrong_declared_learning_rate_is_found():
    def misreport(record):
        return replace(record, optimizer=replace(record.optimizer, learning_rate=0.1))

    with pytest.raises(AssertionError, match=r"gradient_correction|proximal"):
        check_learner(Altered(alter_record=misreport), DATA)


def test_fault_in_fit_many_alone_is_found():
    class SharesFirstWork(Altered):
        def fit_many(self, params, datas, works, rngs):
            return [self.fit(params, data, works[0], rng) for data, rng in zip(datas, rngs, strict=True)]

        def evaluate_many(self, params, datas):
            return [self.evaluate(params, data) for data in datas]

        def clients_per_batch(self, params):
            return 8

    with pytest.raises(AssertionError, match=r"fit_many ignores"):
        check_learner(SharesFirstWork(), DATA)


def test_loss_on_other_examples_is_found():
    class OwnValidationSet(Altered):
        def evaluate(self, params, data):
            return self.inner.evaluate(params, DATA.example)

    with pytest.raises(AssertionError, match=r"Feature\.TRAINING_LOSS"):
        check_learner(OwnValidationSet(), DATA)


def test_update_that_is_not_finite_is_found():
    class Diverges(Altered):
        def fit(self, params, data, work, rng):
            update = super().fit(params, data, work, rng)
            return (
                msgspec.structs.replace(update, delta=Tensor(np.full(params.size, np.nan))) if work.proximal else update
            )

    with pytest.raises(AssertionError, match=r"LocalWork\.proximal"):
        check_learner(Diverges(), DATA)


def test_learner_without_a_declaration_is_told_to_add_one():
    class Undeclared(Altered):
        capabilities = None

    with pytest.raises(AssertionError, match=r"does not declare PROXIMAL_TERM.*capabilities\(\)"):
        check_learner(Undeclared(), DATA)


@pytest.mark.parametrize(
    ("learner", "remedy"),
    [
        (LeastSquares(batch_size=100), "lower batch_size"),
        (LeastSquares(hs.SGD(0.05, weight_decay=0.1)), "configure the learner"),
        (Altered(alter_record=lambda record: replace(record, optimizer=None)), "learning_rate="),
    ],
)
def test_setup_that_could_hide_a_fault_is_rejected(learner, remedy):
    with pytest.raises(ConfigError, match=remedy):
        check_learner(learner, DATA)
