"""Protocols other than the synchronous ones honour each setting of their learners, or say before round 1 that they do not."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.core.capabilities import compare_components
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.decentralized import D2, DecentralizedSGD, ExactDiffusion, GradientTracking
from hansa.distillation import Distillation, FedDF, FedGKT, FedMD, OneShot
from hansa.errors import PlanError
from hansa.horizontal.cross_site import CrossSiteEvaluation
from hansa.horizontal.engine.local_baselines import PersonalizationBaselines
from hansa.horizontal.hierarchical.protocol import Hierarchical
from hansa.learners import MLP, DPSGDConfig, Softmax
from hansa.learners.schedules import StepDecay
from hansa.plan import NoLearner
from hansa.simulation.engine.network import Device, Devices
from hansa.simulation.session import _build_network
from hansa.simulation.settings import Simulation
from hansa.vertical import SplitLearning

X = np.random.default_rng(0).normal(size=(30, 4)).astype(np.float32)
Y = X[:, :3].argmax(axis=1)
DATA = hs.data.from_parties({"a": (X[:20], Y[:20]), "b": (X[10:], Y[10:])}, test=0.2)


def list_warned_settings(protocol, learner=None):
    conflicts = compare_components(protocol, learner or NoLearner())
    assert {conflict.severity for conflict in conflicts} <= {"warning"}
    return {conflict.setting for conflict in conflicts}


def make_torch(**settings):
    nn = pytest.importorskip("torch.nn")
    return hs.learners.Torch(**{"model": lambda: nn.Sequential(nn.Linear(4, 3))} | settings)


@pytest.mark.parametrize("method", [GradientTracking, ExactDiffusion, D2])
def test_bias_correcting_methods_warn_of_an_adaptive_optimizer_only(method):
    def warned(optimizer):
        return list_warned_settings(method(rounds=1), Softmax(optimizer=optimizer, keep_optimizer=True))

    assert warned(hs.Adam()) == {"learner.optimizer"}
    assert warned(hs.SGD(0.1, momentum=0.9, weight_decay=0.1)) == set()
    assert list_warned_settings(DecentralizedSGD(rounds=1), Softmax(optimizer=hs.Adam(), keep_optimizer=True)) == set()


@pytest.mark.parametrize(
    "protocol",
    [
        hs.FedSGD(rounds=1, cohort=2),
        hs.FedBuff(rounds=1, concurrency=2, buffer_size=2),
        hs.Cyclic(rounds=1),
        Hierarchical(rounds=1, edges=1, cohort=2),
        DecentralizedSGD(rounds=1),
    ],
    ids=type,
)
def test_the_first_record_keeps_the_warnings_of_the_plan(protocol):
    with pytest.warns(UserWarning, match="keep_optimizer has no effect"):
        run = hs.simulate(hs.Plan(protocol, Softmax(keep_optimizer=True)), DATA)
    assert "settings: keep_optimizer has no effect" in run.history[0].note


def test_split_learning_names_each_setting_that_its_own_loop_drops():
    bottom = make_torch(max_grad_norm=1.0, steps=3, drop_last=True)
    top = MLP(optimizer=hs.SGD(0.5), epochs=3, batch_size=7)

    assert list_warned_settings(SplitLearning()) == set()
    assert list_warned_settings(SplitLearning(bottom=bottom, top=top)) == {
        *(f"protocol.bottom.{name}" for name in ("max_grad_norm", "steps", "drop_last")),
        *(f"protocol.top.{name}" for name in ("optimizer", "epochs", "batch_size")),
    }


def test_fedgkt_names_the_dropped_settings_of_all_three_learners():
    protocol = FedGKT(rounds=1, body=MLP(loss="mse", epochs=2), head=Softmax(batch_size=3))
    assert list_warned_settings(protocol, MLP(optimizer=hs.SGD(0.5))) == {
        "learner.optimizer",
        "protocol.body.epochs",
        "protocol.head.batch_size",
    }


def test_settings_that_would_fail_during_the_run_are_rejected_with_the_plan():
    layered = make_torch(layer_lr_scales={"0": 0.5})
    with pytest.raises(PlanError, match=r"protocol.learners.b: FedMD distils .* remove layer_lr_scales"):
        hs.Plan(FedMD(rounds=2, learners={"b": layered}), Softmax())
    with pytest.raises(PlanError, match=r"protocol.bottom: .* remove layer_lr_scales"):
        hs.Plan(SplitLearning(bottom=layered))
    with pytest.raises(PlanError, match=r"protocol.top: .* remove 'dp_sgd'"):
        hs.Plan(SplitLearning(top=MLP(dp_sgd=DPSGDConfig(1.0))))
    with pytest.raises(PlanError, match="remove pretrain_epochs"):
        hs.Plan(FedMD(rounds=2, pretrain_epochs=3), Softmax(dp_sgd=DPSGDConfig(1.0)))
    knn_per = hs.Evaluation(compare=PersonalizationBaselines(("global", "knn_per")))
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2, evaluation=knn_per), Softmax())  # 0.3.0 stored such plans
    with pytest.raises(PlanError, match="remove 'knn_per'"):
        hs.simulate(plan, hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=2, seed=0))

    assert list_warned_settings(OneShot(learners={"b": layered}), Softmax()) == set()  # that client never distils


@pytest.mark.parametrize(
    "protocol",
    [FedDF(rounds=2, synthetic_examples=8), FedMD(rounds=1, synthetic_examples=8), FedGKT(rounds=2)],
    ids=type,
)
def test_distillation_follows_a_schedule_over_rounds(protocol):
    def train(schedule):
        distillation = Distillation(epochs=1, optimizer=hs.SGD(0.5, schedule=schedule))
        run = hs.simulate(hs.Plan(replace(protocol, distillation=distillation), MLP(hidden=(4,))), DATA)
        return (run.personal("a") if isinstance(protocol, FedMD) else run.params).flat

    constant = train(hs.SGD(0.5).schedule)
    np.testing.assert_array_equal(train(StepDecay(2, 0.1)), constant)  # it first decays in round 3
    assert not np.allclose(train(StepDecay(1, 0.1)), constant)


@pytest.mark.slow
def test_cross_site_evaluation_estimates_statistics_that_stay_local():
    nn = pytest.importorskip("torch.nn")
    shifted = hs.data.from_parties({name: (np.tile(X, (4, 1)) + 5, np.tile(Y, 4)) for name in "ab"}, test=0.25)

    def measure_loss(buffers):
        learner = make_torch(
            model=lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3)), epochs=40, buffers=buffers
        )
        run = hs.simulate(hs.Plan(CrossSiteEvaluation(), learner), shifted)
        return run.results["server"].metrics["loss"].array

    np.testing.assert_allclose(measure_loss("local"), measure_loss("average"), atol=0.1)


@pytest.mark.parametrize(
    ("settings", "work", "processed"),
    [
        ({"epochs": 3}, LocalWork(), 90),
        ({"epochs": 3, "steps": 2}, LocalWork(), 8),
        ({"steps": 2, "accumulate_grad_batches": 3}, LocalWork(), 24),
        ({"steps": 2}, LocalWork(epochs=2), 60),
        ({"epochs": 3}, LocalWork(steps=5, batch_size=2), 10),
    ],
)
def test_a_simulated_device_is_charged_for_the_examples_that_it_really_processes(settings, work, processed):
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), make_torch(batch_size=4, **settings))
    devices = Devices(named={"a": Device(examples_per_second=1.0)})
    network = _build_network(Simulation(devices=devices), plan)
    assert network.compute_seconds("a", (Examples(X, Y), work)) == processed
