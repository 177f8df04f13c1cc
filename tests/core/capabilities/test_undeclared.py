"""A user's learner, protocol or stage that declares no record gets safe defaults."""

import warnings
from dataclasses import dataclass, field, replace

import numpy as np
import pytest

import hansa as hs
from hansa.algorithms import Algorithm, fedavg_step
from hansa.core.capabilities import (
    Capabilities,
    DataDescription,
    Feature,
    LearnerFacts,
    StageFacts,
    TrainingSetting,
    compare_components,
    get_capabilities,
    get_learner_facts,
    get_stage_facts,
    list_requirements,
)
from hansa.core.learner import LocalWork
from hansa.core.pipeline import ClientStage
from hansa.core.privacy.events import is_mechanism
from hansa.core.update import Update
from hansa.errors import ConfigError, PlanError
from hansa.horizontal import Ditto, FedNova
from hansa.testing import LeastSquares, regression

DATA = regression((6, 9))
FEDPROX = hs.FedProx(rounds=2, cohort=2, mu=1.0)


@dataclass(frozen=True)
class Undeclared:
    """A learner with only the three methods."""

    def init(self, rng, example):
        return LeastSquares().init(rng, example)

    def fit(self, params, data, work, rng):
        return LeastSquares().fit(params, data, work, rng)

    def evaluate(self, params, data):
        return LeastSquares().evaluate(params, data)


def declare(base=Undeclared, **attributes):
    """Return a subclass with these class attributes, as another package would define it."""
    return type("Outside", (base,), {"__module__": "other_package", **attributes})


@dataclass(frozen=True)
class Wrapper(Undeclared):
    """A learner that forwards every attribute that it lacks."""

    wrapped: object = field(default_factory=LeastSquares)

    def __getattr__(self, name):
        return getattr(object.__getattribute__(self, "wrapped"), name)


def declare_capabilities(**fields):
    return declare(capabilities=lambda self: Capabilities(**fields))()


def list_codes(protocol, learner, **data):
    return [conflict.code for conflict in compare_components(protocol, learner, data=DataDescription(**data))]


def test_learner_that_declares_nothing_runs_with_a_warning():
    with pytest.warns(UserWarning, match="FedProx needs a proximal term, but the learner Undeclared does not declare"):
        run = hs.simulate(hs.Plan(FEDPROX, Undeclared()), DATA)

    expected = hs.simulate(hs.Plan(FEDPROX, LeastSquares()), DATA)
    np.testing.assert_allclose(run.params.flat, expected.params.flat)


def test_fedavg_asks_nothing_of_a_learner_that_declares_nothing():
    with warnings.catch_warnings(action="error"):
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), Undeclared()), DATA)


def test_only_the_basic_features_are_assumed():
    with pytest.raises(PlanError, match="a custom starting point"):
        hs.Plan(Ditto(rounds=1, cohort=2), Undeclared())


def test_data_options_of_a_learner():
    fedavg = hs.FedAvg(rounds=1, cohort=2)
    assert list_codes(fedavg, Undeclared(), options={"event"}) == ["option.undeclared"]
    assert list_codes(fedavg, declare_capabilities(data_options=("event",)), options={"event"}) == []
    assert list_codes(fedavg, declare_capabilities(), options={"event"}) == ["option.unsupported"]

    # Sample weights are declared by a method.
    assert list_codes(fedavg, Undeclared(), options={"weight"}) == ["option.unsupported"]
    assert list_codes(fedavg, declare(check_weights=lambda self: None)(), options={"weight"}) == []


def test_optimizer_and_settings_are_read_from_their_usual_names():
    @dataclass(frozen=True)
    class Configured(Undeclared):
        optimizer: object = hs.SGD(0.2, momentum=0.5)
        epochs: int = 1

    capabilities = get_capabilities(Configured(epochs=3))
    assert (capabilities.optimizer.learning_rate, capabilities.optimizer.momentum) == (0.2, 0.5)
    assert capabilities.settings["epochs"] == TrainingSetting(3, is_default=False)
    assert capabilities.settings["optimizer"].is_default
    assert get_capabilities(Configured(optimizer="adam")).optimizer is None


def test_unrelated_attribute_named_capabilities_is_not_a_declaration():
    for attribute in (("gpu",), lambda self: {"gpu": True}, lambda self, device: True):
        assert Feature.PROXIMAL_TERM in get_capabilities(declare(capabilities=attribute)()).assumed


def test_type_error_within_a_declaration_is_not_hidden():
    with pytest.raises(TypeError, match="unknown"):
        get_capabilities(declare(capabilities=lambda self: Capabilities(unknown=True))())


def test_attributes_with_other_meanings_are_not_settings():
    learner = declare(optimizer=hs.learners.schedules.Exponential(0.9), batch_size="auto", epochs=np.array([1, 2]))()
    capabilities = get_capabilities(learner)
    assert (capabilities.optimizer, capabilities.settings) == (None, {})


def test_defaults_of_a_wrapped_learner_do_not_count_as_chosen():
    settings = get_capabilities(Wrapper(hs.learners.MLP(epochs=2))).settings
    assert settings["batch_size"].is_default
    assert not settings["epochs"].is_default


def test_method_capabilities_replaces_the_attributes():
    learner = declare(supported_work={"proximal"}, capabilities=lambda self: Capabilities())()
    assert list_codes(FEDPROX, learner) == ["feature.unsupported"]


def test_wrapper_keeps_what_the_wrapped_learner_declares():
    protocol = Ditto(rounds=2, cohort=2)
    run = hs.simulate(hs.Plan(protocol, Wrapper()), DATA)
    assert run.metrics["party_loss"] == hs.simulate(hs.Plan(protocol, LeastSquares()), DATA).metrics["party_loss"]
    assert get_capabilities(Wrapper()).optimizer == LeastSquares().capabilities().optimizer


def test_wrapper_does_not_gain_features_that_its_own_fit_may_drop():
    assert Feature.BATCH_SIZE not in get_capabilities(Wrapper(hs.learners.MLP())).features


def test_wrapper_keeps_the_limits_of_the_wrapped_learner():
    private = hs.learners.Softmax(dp_sgd=hs.learners.DPSGDConfig(noise_multiplier=1.0))
    with pytest.raises(PlanError, match="a custom starting point"):
        hs.Plan(Ditto(rounds=1, cohort=2), Wrapper(private))

    sklearn = hs.learners.Sklearn("sklearn.linear_model:SGDRegressor")
    assert list_codes(FEDPROX, Wrapper(sklearn)) == ["feature.unsupported"]


def make_protocol(**attributes):
    kind = declare(hs.horizontal.Synchronous, algorithm=lambda self, learner: Algorithm(fedavg_step), **attributes)
    return kind(rounds=1, cohort=2)


def test_protocol_is_warned_of_options_that_its_base_does_not_support():
    learner = hs.learners.Softmax()
    assert list_codes(make_protocol(), learner, options={"weight"}) == []
    assert list_codes(make_protocol(), learner, options={"inputs.columns"}) == ["option.undeclared"]


def test_protocol_may_read_lazy_data():
    assert list_codes(make_protocol(), declare_capabilities(lazy_data="preferred"), is_lazy=True) == []
    assert "lazy" in list_requirements(make_protocol())[0].assumed


def test_subclass_of_a_built_in_protocol_keeps_its_requirements():
    subclass = declare(hs.FedProx)(rounds=1, cohort=2, mu=1.0)
    assert list_codes(subclass, declare_capabilities()) == ["feature.unsupported"]


def test_subclass_with_its_own_algorithm_is_only_warned_of_its_inherited_requirements():
    subclass = declare(hs.Scaffold, algorithm=lambda self, learner: Algorithm(fedavg_step))(rounds=1, cohort=2)
    conflicts = compare_components(subclass, declare_capabilities())
    assert [(conflict.code, conflict.severity) for conflict in conflicts] == [
        ("feature.unsupported", "warning"),
        ("optimizer.unsupported", "warning"),
    ]


def test_inherited_requirements_stay_binding_under_dp_sgd():
    subclass = declare(Ditto, algorithm=Ditto.algorithm)(rounds=1, cohort=2)
    private = hs.learners.Linear(dp_sgd=hs.learners.DPSGDConfig(noise_multiplier=1.0))
    with pytest.raises(PlanError, match="a custom starting point"):
        hs.Plan(subclass, private)


@pytest.mark.parametrize("attribute", [("numpy",), lambda self: ["numpy"], lambda self, python: ["numpy"]])
def test_unrelated_attribute_named_requirements_is_not_a_declaration(attribute):
    assert "lazy" in list_requirements(make_protocol(requirements=attribute))[0].assumed


def make_shrinking_protocol():
    """Return an algorithm that declares nothing, and whose clients start from a shrunken model."""

    def work(local):
        return LocalWork(local.round, initial_params=0.5 * local.params.flat)

    kind = declare(hs.horizontal.Synchronous, algorithm=lambda self, learner: Algorithm(fedavg_step, work=work))
    return kind(rounds=2, cohort=2)


def test_undeclared_request_to_an_undeclared_learner_runs_with_a_warning():
    with pytest.warns(UserWarning, match="needs a custom starting point, but the learner Undeclared does not declare"):
        run = hs.simulate(hs.Plan(make_shrinking_protocol(), Undeclared()), DATA)

    expected = hs.simulate(hs.Plan(make_shrinking_protocol(), LeastSquares()), DATA)
    np.testing.assert_allclose(run.params.flat, expected.params.flat)


def test_undeclared_starting_point_takes_effect_under_dp_sgd():
    learner = hs.learners.Linear(dp_sgd=hs.learners.DPSGDConfig(noise_multiplier=1e-9, max_grad_norm=100.0))
    shrunken = hs.simulate(hs.Plan(make_shrinking_protocol(), learner), DATA)
    plain = hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=2), learner), DATA)
    assert not np.allclose(shrunken.params.flat, plain.params.flat)


def test_fednova_with_a_steep_proximal_term_runs_with_a_warning():
    one_step = hs.learners.Linear(optimizer=hs.SGD(0.1))
    with pytest.warns(UserWarning, match="FedNova diverges with mu 30"):
        hs.simulate(hs.Plan(FedNova(rounds=1, cohort=2, mu=30.0), one_step), DATA)


def test_subclass_adds_a_setting_to_its_inherited_facts():
    assert get_learner_facts(declare(LeastSquares, loss="mse")()) == replace(LeastSquares().facts(), loss="mse")


def test_subclass_and_wrapper_inherit_no_fact_on_which_a_guarantee_rests():
    settings = {"classes": None, "dp_sgd": hs.learners.DPSGDConfig(noise_multiplier=1.0)}
    built_in = hs.learners.Softmax(**settings)
    assert built_in.facts().predicts_rows_apart and built_in.facts().can_share_noise

    for learner in (declare(hs.learners.Softmax)(**settings), Wrapper(built_in)):
        facts = get_learner_facts(learner)
        assert facts.has_dp_sgd and facts.infers_classes
        assert not facts.predicts_rows_apart and not facts.can_share_noise


def test_own_facts_of_a_learner_replace_its_settings():
    learner = declare(loss="mse", facts=lambda self: LearnerFacts(steps=3))()
    assert get_learner_facts(learner) == LearnerFacts(steps=3)


def test_wrapper_that_forwards_only_capabilities_gains_no_facts():
    learner = declare(capabilities=lambda self: hs.learners.MLP().capabilities())()
    assert get_learner_facts(learner) == LearnerFacts()


def test_unrelated_and_costly_members_are_left_alone():
    costly = property(lambda self: pytest.fail("the user's code ran"))
    learner = declare(facts="text", classes=np.arange(3), class_weights=np.arange(3), model=costly, device=costly)()
    assert get_learner_facts(learner) == LearnerFacts(expects_classes=True)


class Identity(ClientStage[Update, Update]):
    min_parties = 2

    def on_client(self, value, context, state):
        return value, state


@pytest.mark.parametrize("members", [{}, {"facts": "text"}, {"facts": lambda self: 1}, {"facts": lambda self, key: 1}])
def test_attributes_of_a_stage_become_its_facts(members):
    assert get_stage_facts(declare(Identity, **members)()) == StageFacts(min_parties=2)


def test_own_facts_of_a_stage_replace_its_attributes():
    stage = declare(Identity, facts=lambda self: StageFacts(min_parties=7))()
    assert get_stage_facts(stage) == StageFacts(min_parties=7)


def test_wrapper_keeps_what_the_wrapped_stage_declares():
    noise = hs.gaussian(1.0)

    assert get_stage_facts(Wrapper(noise)) == noise.facts()
    assert is_mechanism(Wrapper(noise))
    assert not is_mechanism(Wrapper(hs.mean()))


@pytest.mark.parametrize(
    ("attribute", "member", "make_components"),
    [
        ("supported_work", "capabilities", lambda stated: (FEDPROX, declare(**stated)())),
        ("skip_secagg_mod", "facts", lambda stated: (FEDPROX, declare(**stated)())),
        ("release", "privacy_event", lambda stated: (FEDPROX, declare(hs.learners.Softmax, **stated)())),
        ("reads_rows", "requirements", lambda stated: (make_protocol(**stated), LeastSquares())),
        ("record_level_dp", "facts", lambda stated: (make_protocol(**stated), LeastSquares())),
        (
            "remembers",
            "is_stateful",
            lambda stated: (FEDPROX, LeastSquares(), declare(Identity, **stated)() | hs.mean()),
        ),
        ("noise_hint", "facts", lambda stated: (FEDPROX, LeastSquares(), declare(Identity, **stated)() | hs.mean())),
    ],
)
def test_plan_rejects_a_protection_that_would_be_ignored(attribute, member, make_components):
    hs.Plan(*make_components({}))

    with pytest.raises(ConfigError, match=f"'{attribute}', which Hansa does not read; state that in its '{member}'"):
        hs.Plan(*make_components({attribute: True}))
