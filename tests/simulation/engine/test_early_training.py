"""Parties whose invitations arrive one by one train in batches, and nothing but the batches shows it."""

from dataclasses import dataclass, replace

import pytest
from msgspec import structs

import hansa as hs
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.horizontal import FedProx
from hansa.simulation import Device, Devices, FaultPlan
from hansa.simulation.engine.batching import Batching
from hansa.simulation.engine.early_training import EarlyTraining
from hansa.testing import laws
from tests.simulation.engine.batched_rounds import DATA, FEDAVG, Batched, observe

DELAYS = {"faults": FaultPlan(delay=(0.0, 2.0))}
LOSSY = {"faults": FaultPlan(drop=0.1, duplicate=0.2, delay=(0.0, 400.0))}
SLOW_DEVICES = {"devices": Devices(((1.0, Device(latency=0.5, examples_per_second=2.0)), (1.0, Device(latency=3.0))))}
OVER_SELECTING = replace(FEDAVG, cohort=4, over_selection=2.5)
PLANS = {
    "mean": hs.Plan(FEDAVG, Batched(4)),
    "FedProx": hs.Plan(FedProx(rounds=3, cohort=8, quorum=0.1, mu=0.1), Batched(4)),
    "top-k": hs.Plan(FEDAVG, Batched(4), hs.top_k(0.5) | hs.mean()),
    "secure sum": hs.Plan(replace(FEDAVG, missed_quorum="skip"), Batched(4), hs.clip(1.0) | hs.secure_sum()),
}


@dataclass(frozen=True)
class BatchDependent(Batched):
    """A learner whose updates reveal their batch, as rounding does in a vectorized learner."""

    def fit_many(self, params, datas, works, rngs):
        factor = 1 + sum(map(len, datas)) / 1000
        updates = super().fit_many(params, datas, works, rngs)
        return [Update(Tensor(update.delta.array * factor), update.weight, update.scalars) for update in updates]


def list_training_batches(view):
    return [parties for name, parties in view["batches"] if name == "fit"]


@pytest.mark.parametrize("name", ["mean", "FedProx", "top-k", pytest.param("secure sum", marks=pytest.mark.slow)])
def test_a_delayed_cohort_trains_in_full_batches(name):
    view, _ = observe(PLANS[name], DATA, True, **DELAYS)
    assert list_training_batches(view) == [4] * 6


@pytest.mark.slow
@pytest.mark.parametrize("settings", [LOSSY, SLOW_DEVICES], ids=["lossy", "devices"])
@pytest.mark.parametrize("name", [*PLANS, "over-selection"])
def test_only_the_batches_differ_from_training_on_arrival(name, settings, monkeypatch):
    plan = PLANS.get(name) or hs.Plan(OVER_SELECTING, Batched(4))
    early, _ = observe(plan, DATA, True, digest=True, **settings)

    monkeypatch.setattr(EarlyTraining, "submit", EarlyTraining.discard)
    on_arrival, _ = observe(plan, DATA, True, digest=True, **settings)
    assert early.pop("batches") != on_arrival.pop("batches")
    assert early == on_arrival


@pytest.mark.slow
@pytest.mark.parametrize("settings", [LOSSY, SLOW_DEVICES], ids=["lossy", "devices"])
def test_checkpoints_workers_and_recording_leave_the_batches_unchanged(settings):
    plan = hs.Plan(replace(OVER_SELECTING, missed_quorum="skip"), BatchDependent(3), hs.mean())
    expected = laws.resumes_identically(plan, DATA, **settings).params.flat.tolist()

    for extra in ({}, {"workers": 2}, {"record": ["server", DATA.names[0]]}):
        assert hs.simulate(plan, DATA, **settings, **extra).params.flat.tolist() == expected


def test_a_wrong_prediction_is_not_used(monkeypatch):
    plan = hs.Plan(FEDAVG, hs.learners.Linear(batch_size=4), hs.top_k(0.5) | hs.mean())
    submit_early = Batching.submit_early

    def submit_other_work(self, params, examples, works, keys):
        return submit_early(self, params, examples, [structs.replace(work, epochs=3) for work in works], keys)

    monkeypatch.setattr(Batching, "submit_early", submit_other_work)
    mispredicted = hs.simulate(plan, DATA, **DELAYS)

    monkeypatch.setattr(EarlyTraining, "submit", EarlyTraining.discard)
    assert mispredicted.params.flat.tolist() == hs.simulate(plan, DATA, **DELAYS).params.flat.tolist()


@pytest.mark.slow
def test_a_learner_with_state_at_its_site_trains_on_arrival():
    pytest.importorskip("torch")
    from torch import nn

    optimizer = hs.SGD(0.05, momentum=0.9)
    learner = hs.learners.Torch(model=lambda: nn.Linear(3, 1), loss="mse", optimizer=optimizer, keep_optimizer=True)
    view, _ = observe(hs.Plan(replace(FEDAVG, rounds=1), learner), DATA, True, **DELAYS)
    assert list_training_batches(view) == [1] * 8
