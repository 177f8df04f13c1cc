"""Each rule of ``find_conflicts``: when it applies, and the severity, code, setting and message of its conflict."""

from dataclasses import replace

import numpy as np
import pytest

from hansa.core.capabilities import (
    FULL_BATCH,
    Capabilities,
    DataDescription,
    Feature,
    OptimizerConstraint,
    OptimizerInfo,
    Requirements,
    TrainingSetting,
    compare_components,
    find_conflicts,
)
from hansa.distillation import OneShot
from hansa.horizontal.cross_site import CrossSiteEvaluation
from hansa.learners import MLP, optimizers

SGD = OptimizerInfo(kind="SGD", learning_rate=0.1)
ADAM = OptimizerInfo(kind="Adam", learning_rate=0.1)
MOMENTUM = replace(SGD, momentum=0.9)
NEEDS_SGD = OptimizerConstraint(reason="it divides by the learning rate")


def needs(**fields):
    return Requirements(name="Algo", **fields)


def offers(**fields):
    return Capabilities(name="Model", **fields)


def chosen(**values):
    return {name: TrainingSetting(value, is_default=False) for name, value in values.items()}


def assert_conflict(conflicts, severity, code, setting, *phrases):
    (conflict,) = conflicts
    assert (conflict.severity, conflict.code, conflict.setting) == (severity, code, setting)
    assert [phrase for phrase in phrases if phrase not in conflict.message] == [], conflict.message


@pytest.mark.parametrize("feature", Feature)
def test_feature_is_supported_only_if_it_is_declared(feature):
    required = [needs(features={feature})]
    assert find_conflicts(required, offers(features={feature})) == []

    conflicts = find_conflicts(required, offers(features=set(Feature) - {feature}))
    assert_conflict(conflicts, "error", "feature.unsupported", "learner", "Algo", "Model", feature.value)


def test_missing_feature_names_the_limiting_setting_and_the_remedy():
    required = [needs(features={Feature.STEPS}, remedy="set steps = 'epochs'")]
    conflicts = find_conflicts(required, offers(limited_by="dp_sgd"))
    assert_conflict(conflicts, "error", "feature.unsupported", "learner", "with dp_sgd", "set steps = 'epochs'")


def test_assumed_feature_gives_a_warning_and_an_emulated_one_nothing():
    required = [needs(features={Feature.PROXIMAL_TERM})]
    conflicts = find_conflicts(required, offers(assumed={Feature.PROXIMAL_TERM}))
    assert_conflict(conflicts, "warning", "feature.undeclared", "learner", "proximal term", "capabilities()")
    assert find_conflicts(required, offers(emulated={Feature.PROXIMAL_TERM})) == []


def test_fallback_is_reported_only_for_a_required_feature():
    offered = offers(features={Feature.STEP_RULE}, fallbacks={Feature.STEP_RULE: "uses another engine"})
    assert find_conflicts([needs()], offered) == []

    conflicts = find_conflicts([needs(features={Feature.STEP_RULE})], offered)
    assert_conflict(conflicts, "warning", "feature.fallback", "learner", "uses another engine")


def test_every_record_is_compared_under_its_own_name():
    required = [needs(), Requirements(name="Baselines", features={Feature.EPOCHS})]
    assert_conflict(find_conflicts(required, offers()), "error", "feature.unsupported", "learner", "Baselines needs")


def test_protocol_without_a_learner_has_no_conflict_with_one():
    required = [needs(features={Feature.EPOCHS}, optimizer=NEEDS_SGD, needs_arrays="counts labels")]
    assert find_conflicts(required, None, DataDescription(is_lazy=True)) == []


@pytest.mark.parametrize(
    ("optimizer", "strict", "lenient", "setting", "phrase"),
    [
        (MOMENTUM, {}, {"allows_momentum": True}, "optimizer.momentum", "not 0.9"),
        (
            replace(MOMENTUM, keeps_state=True),
            {"allows_momentum": True},
            {"allows_momentum": True, "allows_kept_momentum": True},
            "keep_optimizer",
            "remove keep_optimizer",
        ),
        (replace(SGD, weight_decay=0.01), {"allows_weight_decay": False}, {}, "optimizer.weight_decay", "not 0.01"),
        (replace(SGD, schedule_unit="steps"), {}, {"schedule_units": ("steps",)}, "optimizer.schedule", "over steps"),
        (replace(SGD, has_layer_rates=True), {}, {"allows_layer_rates": True}, "layer_lr_scales", "all layers"),
    ],
)
def test_constraint_rejects_each_form_of_sgd_that_it_does_not_allow(optimizer, strict, lenient, setting, phrase):
    offered = offers(optimizer=optimizer)
    conflicts = find_conflicts([needs(optimizer=replace(NEEDS_SGD, **strict))], offered)
    assert_conflict(conflicts, "error", "optimizer.unsupported", f"learner.{setting}", phrase, NEEDS_SGD.reason)
    assert find_conflicts([needs(optimizer=replace(NEEDS_SGD, **lenient))], offered) == []


@pytest.mark.parametrize(("optimizer", "phrase"), [(ADAM, "Adam"), (None, "unknown")])
def test_other_and_unknown_optimizers_pass_no_constraint(optimizer, phrase):
    offered = offers(optimizer=optimizer)
    conflicts = find_conflicts([needs(optimizer=NEEDS_SGD)], offered)
    assert_conflict(conflicts, "error", "optimizer.unsupported", "learner.optimizer", phrase)

    conflicts = find_conflicts([needs(optimizer=replace(NEEDS_SGD, is_advisory=True))], offered)
    assert_conflict(conflicts, "warning", "optimizer.unsupported", "learner.optimizer", phrase)


def test_feature_waives_a_constraint():
    required = [needs(optimizer=replace(NEEDS_SGD, waived_by=Feature.STEP_SIZES))]
    assert find_conflicts(required, offers(features={Feature.STEP_SIZES})) == []
    assert find_conflicts(required, offers(features={Feature.STEPS})) != []


@pytest.mark.parametrize("optimizer", [SGD, MOMENTUM, replace(MOMENTUM, nesterov=True)])
@pytest.mark.parametrize("mu", [10.0, 13.0, 14.0, 19.0, 21.0, 37.0, 39.0])
def test_proximal_term_is_rejected_exactly_where_sgd_diverges_on_it(optimizer, mu):
    w = 1.0
    velocity = 0.0
    for _ in range(500):
        velocity = optimizer.momentum * velocity + mu * w
        direction = mu * w + optimizer.momentum * velocity if optimizer.nesterov else velocity
        w = np.clip(w - optimizer.learning_rate * direction, -1e6, 1e6)

    conflicts = find_conflicts([needs(proximal_terms={"lam": mu})], offers(optimizer=optimizer))
    if abs(w) > 1:
        assert_conflict(conflicts, "error", "optimizer.diverges", "protocol.lam", f"lam {mu:g}", "learning rate 0.1")
    else:
        assert conflicts == []


def test_release_outside_dp_sgd_is_rejected():
    required = [needs(rejects_dp_sgd="reveals each client's loss")]
    assert find_conflicts(required, offers()) == []

    conflicts = find_conflicts(required, offers(uses_dp_sgd=True))
    assert_conflict(conflicts, "error", "dp_sgd.unsupported", "learner.dp_sgd", "reveals each client's loss")


def test_layer_rates_are_rejected_by_a_protocol_with_its_own_optimizer():
    required = [needs(rejects_layer_rates="distils with its own optimizer")]
    assert find_conflicts(required, offers(optimizer=SGD)) == []

    conflicts = find_conflicts(required, offers(optimizer=replace(SGD, has_layer_rates=True)))
    assert_conflict(conflicts, "error", "optimizer.unsupported", "learner.layer_lr_scales", "distils")


def test_local_tensors_need_one_record_that_allows_them():
    offered = offers(has_local_tensors=True)
    assert find_conflicts([needs(), Requirements(allows_local_tensors=True)], offered) == []
    assert_conflict(find_conflicts([needs()], offered), "error", "roles.unsupported", "learner.roles", "Algo", "local")


@pytest.mark.parametrize(
    ("overrides", "name", "value"),
    [
        ({"epochs": 1}, "epochs", 5),
        ({"epochs": 1}, "steps", 5),
        ({"steps": 2}, "epochs", 5),
        ({"batch_size": 32}, "batch_size", 8),
        ({"batch_size": FULL_BATCH}, "drop_last", True),
        ({"batch_size": FULL_BATCH}, "accumulate_grad_batches", 4),
        ({"optimizer": "its own"}, "max_grad_norm", 1.0),
    ],
)
def test_override_warns_only_of_a_setting_that_the_user_chose(overrides, name, value):
    required = [needs(overrides=overrides)]
    ((replaced, replacement),) = overrides.items()
    conflicts = find_conflicts(required, offers(settings=chosen(**{name: value})))
    phrases = (f"{name} = {value}", f"{replaced} = {replacement}")
    assert_conflict(conflicts, "warning", "setting.overridden", f"learner.{name}", *phrases)

    assert find_conflicts(required, offers(settings={name: TrainingSetting(value, is_default=True)})) == []


def test_override_with_the_same_training_is_no_conflict():
    assert find_conflicts([needs(overrides={"epochs": 5})], offers(settings=chosen(epochs=5))) == []

    one_full_step = needs(overrides={"steps": 1, "batch_size": FULL_BATCH})
    assert find_conflicts([one_full_step], offers(settings=chosen(epochs=1))) == []


def test_default_of_an_algorithm_yields_to_the_user():
    assert find_conflicts([needs(defaults={"epochs": 1})], offers(settings=chosen(epochs=5))) == []
    assert find_conflicts([needs(defaults={"epochs": 1})], offers(settings=chosen(steps=5))) == []


@pytest.mark.parametrize(("optimizer", "setting"), [(MOMENTUM, "momentum"), (ADAM, "betas")])
def test_optimizer_state_cannot_act_in_a_single_step(optimizer, setting):
    expected = ("warning", "optimizer.state_lost", f"learner.optimizer.{setting}", setting, "keep_optimizer")
    assert_conflict(find_conflicts([needs(overrides={"steps": 1})], offers(optimizer=optimizer)), *expected)
    assert_conflict(find_conflicts([needs()], offers(optimizer=optimizer, settings=chosen(steps=1))), *expected)

    assert find_conflicts([needs(overrides={"steps": 2})], offers(optimizer=optimizer)) == []
    kept = replace(optimizer, keeps_state=True)
    assert find_conflicts([needs(overrides={"steps": 1})], offers(optimizer=kept)) == []


@pytest.mark.parametrize("unit", ["epochs", "steps"])
def test_schedule_within_a_training_cannot_act_in_a_single_step(unit):
    required = [needs(overrides={"steps": 1})]
    conflicts = find_conflicts(required, offers(optimizer=replace(SGD, schedule_unit=unit)))
    assert_conflict(conflicts, "warning", "optimizer.schedule_unused", "learner.optimizer.schedule", f"over {unit}")
    assert find_conflicts(required, offers(optimizer=replace(SGD, schedule_unit="rounds"))) == []


def test_plain_sgd_has_no_state_to_keep():
    conflicts = find_conflicts([needs()], offers(optimizer=replace(SGD, keeps_state=True)))
    assert_conflict(conflicts, "warning", "optimizer.stateless", "learner.keep_optimizer", "keep_optimizer")


@pytest.mark.parametrize("protocol", [CrossSiteEvaluation(), OneShot()])
def test_one_training_has_no_later_round_for_the_kept_state(protocol):
    learner = MLP(optimizer=optimizers.SGD(0.1, momentum=0.9), keep_optimizer=True)
    conflicts = compare_components(protocol, learner)
    assert_conflict(conflicts, "warning", "optimizer.trains_once", "learner.keep_optimizer", "trains only once")
    assert compare_components(protocol, replace(learner, keep_optimizer=False)) == []


def test_data_option_needs_both_the_protocol_and_the_learner():
    data = DataDescription(options={"weight"})
    protocol = needs(data_options={"weight"})
    learner = offers(data_options={"weight"})
    assert find_conflicts([protocol], learner, data) == []

    expected = ("error", "option.unsupported", "weight")
    assert_conflict(find_conflicts([needs()], learner, data), *expected, "the protocol Algo", "sample weights")
    assert_conflict(find_conflicts([protocol], offers(), data), *expected, "the learner Model", "sample weights")


def test_harmless_or_assumed_data_option_gives_at_most_a_warning():
    public = DataDescription(options={"public"})
    assert_conflict(find_conflicts([needs()], offers(), public), "warning", "option.unused", "public", "does not use")
    assert find_conflicts([needs(assumed={"public"})], offers(), public) == []

    conflicts = find_conflicts([needs(assumed={"split_by"})], offers(), DataDescription(options={"split_by"}))
    assert_conflict(conflicts, "warning", "option.undeclared", "split_by", "data_options")


def test_lazy_data_needs_both_the_protocol_and_the_learner():
    lazy = DataDescription(is_lazy=True)
    reader = offers(lazy_data="supported")
    assert find_conflicts([needs()], reader, lazy) == []
    assert find_conflicts([needs(needs_arrays="counts labels")], offers(), DataDescription()) == []

    assert_conflict(find_conflicts([needs()], offers(), lazy), "error", "data.lazy", "learner", "Model needs arrays")
    limited = offers(limited_by="dp_sgd")
    assert_conflict(find_conflicts([needs()], limited, lazy), "error", "data.lazy", "learner", "with dp_sgd")
    conflicts = find_conflicts([needs(needs_arrays="counts labels")], reader, lazy)
    assert_conflict(conflicts, "error", "data.lazy", "protocol", "because it counts labels")
