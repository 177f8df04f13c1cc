"""A change gives the plan that a user would write by hand, whether the grid starts from a file or from Python."""

from __future__ import annotations

from dataclasses import replace

import pytest

import hansa as hs
from hansa.attacks.poisoning import SignFlip
from hansa.errors import ConfigError
from hansa.plan import DataSpec
from hansa.privacy import PrivacyBudget
from hansa.search.experiment_grid import read_template
from hansa.search.grid_design import list_configurations
from hansa.simulation import FaultPlan

Softmax = hs.learners.Softmax

PROTOCOL = hs.FedAvg(rounds=4, cohort=5)
LEARNER = Softmax(optimizer=hs.SGD(0.3), batch_size=7)
DATA = DataSpec("sklearn:iris", hs.data.Dirichlet(alpha=0.5), parties=5)
PARTS = {"protocol": PROTOCOL, "learner": LEARNER, "aggregation": hs.clip(2.0) | hs.mean(), "data": DATA}


@pytest.fixture(params=["file", "python"])
def build(request, tmp_path):
    """Return a function that applies a method's changes to a plan."""

    def build_variant(plan, changes, text=""):
        source = plan
        if request.param == "file":
            source = tmp_path / "plan.toml"
            source.write_text(text or plan.to_toml())

        template, _ = read_template(source)
        (configuration,) = list_configurations({"method": changes}, {})
        return template.build(configuration.changes)

    return build_variant


@pytest.mark.parametrize(
    ("changes", "parts"),
    [
        ({"protocol": "scaffold"}, {"protocol": hs.Scaffold(rounds=4, cohort=5)}),
        ({"protocol.name": "fedprox", "protocol.mu": 0.2}, {"protocol": hs.FedProx(rounds=4, cohort=5, mu=0.2)}),
        (
            {"protocol": hs.FedProx(rounds=9, cohort=2, mu=1.0), "protocol.mu": 0.3},
            {"protocol": hs.FedProx(rounds=9, cohort=2, mu=0.3)},
        ),
        ({"protocol.stop.target": 0.9}, {"protocol": replace(PROTOCOL, stop=hs.EarlyStopping(target=0.9))}),
        ({"learner": "mlp"}, {"learner": hs.learners.MLP(optimizer=hs.SGD(0.3), batch_size=7)}),
        ({"learner": {"optimizer": {"learning_rate": 1}}}, {"learner": replace(LEARNER, optimizer=hs.SGD(1.0))}),
        ({"learner.optimizer.name": "adam"}, {"learner": replace(LEARNER, optimizer=hs.Adam(0.3))}),
        ({"learner.optimizer": hs.Adam(0.5)}, {"learner": replace(LEARNER, optimizer=hs.Adam(0.5))}),
        ({"aggregation": "median"}, {"aggregation": hs.median()}),
        ({"aggregation": hs.clip(3.0) | hs.median()}, {"aggregation": hs.clip(3.0) | hs.median()}),
        ({"aggregation[0].clip_norm": 5}, {"aggregation": hs.clip(5.0) | hs.mean()}),
        ({"data.partition": "iid"}, {"data": replace(DATA, partition=hs.data.IID())}),
        (
            {"data.partition": "dirichlet", "data.partition.alpha": 3},
            {"data": replace(DATA, partition=hs.data.Dirichlet(alpha=3.0))},
        ),
    ],
)
def test_change_gives_the_handwritten_plan(build, changes, parts):
    plan, _ = build(hs.Plan(**PARTS), changes)
    assert plan.digest == hs.Plan(**PARTS | parts).digest


def test_simulation_settings_and_attacks_change(build):
    changes = {"simulation.faults.drop": 0.1, "attack": "sign_flip", "attack[0].scale": 4}
    _, settings = build(hs.Plan(**PARTS), changes)
    assert settings == hs.Simulation(faults=FaultPlan(drop=0.1), attacks=(SignFlip(scale=4.0),))


def test_hyperparameter_does_not_pass_to_a_namesake(build):
    fedprox = hs.Plan(hs.FedProx(rounds=4, cohort=5, mu=0.25), hs.learners.MLP())
    with pytest.warns(UserWarning, match=r"protocol\.mu"):
        plan, _ = build(fedprox, {"protocol": "moon"})
    assert plan.protocol == hs.Plan(hs.MOON(rounds=4, cohort=5), hs.learners.MLP()).protocol


@pytest.mark.slow
@pytest.mark.parametrize("budget", [PrivacyBudget(epsilon=8.0), None])
def test_noise_is_calibrated_anew(build, budget):
    private = hs.Plan(**PARTS, privacy=PrivacyBudget(epsilon=2.0))
    text = """
        protocol = { name = "fedavg", rounds = 4, cohort = 5 }
        learner = { name = "softmax", optimizer = { name = "sgd", learning_rate = 0.3 }, batch_size = 7 }
        aggregation = [{ name = "clip", clip_norm = 2.0 }, { name = "mean" }]
        data = { source = "sklearn:iris", partition = { name = "dirichlet", alpha = 0.5 }, parties = 5 }
        privacy = { epsilon = 2.0 }
    """
    changes = {"privacy": None} if budget is None else {"privacy.epsilon": 8}

    plan, _ = build(private.with_seed(0), changes, text)
    assert plan.digest == hs.Plan(**PARTS, privacy=budget).digest


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"protocol.mu": 0.1}, "mu"),
        ({"protocl.rounds": 1}, "protocl"),
        ({"protocol.rounds": "many"}, "protocol.rounds"),
        ({"protocol.rounds.more": 1}, "protocol.rounds"),
        ({"aggregation[2].clip_norm": 1}, r"aggregation\[2\]"),
        ({"aggregation.clip_norm": 1}, "aggregation"),
        ({"simulation.fault.drop": 0.1}, "fault"),
        ({"attack[0].fraction": 0.1}, r"attack\[0\]"),
    ],
)
def test_invalid_change_names_the_setting(build, changes, named):
    with pytest.raises(ConfigError, match=named):
        build(hs.Plan(**PARTS), changes)


@pytest.mark.parametrize(
    ("part", "method"),
    [("aggregation", hs.median()), ("aggregation", hs.nnm(1) | hs.median()), ("learner", Softmax(batch_size=3))],
)
def test_method_replaces_the_part_of_its_own_kind(build, part, method):
    variant, _ = build(hs.Plan(**PARTS), method)
    assert variant == hs.Plan(**PARTS | {part: method})


def test_keyword_of_simulate_is_pointed_to_the_name_of_the_table():
    with pytest.raises(ConfigError, match="write 'attack' for 'attacks'"):
        list_configurations({}, {"attacks": [[SignFlip()]]})
