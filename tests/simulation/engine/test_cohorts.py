"""The vectorized round against its oracle, one coroutine per client: logs, models and checkpoints are identical."""

import shutil
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import gaussian, quantize
from hansa.aggregation.robust import median
from hansa.core.learner import LocalWork
from hansa.core.message import Message, encode, list_wire_sizes
from hansa.core.tensor import Dense, Tensor
from hansa.horizontal import FedProx, Scaffold
from hansa.privacy import PrivacyBudget
from hansa.simulation import session
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan, NetworkPartition
from tests.simulation.engine.batched_rounds import (
    DATA,
    DEFECTS,
    FEDAVG,
    Batched,
    observe,
)


@dataclass(frozen=True, kw_only=True)
class RandomSteps(hs.FedAvg):
    """FedAvg whose local work depends on the client's key, data and name."""

    def algorithm(self, learner):
        def work(local):
            steps = int(local.rng.generator().integers(1, len(local.data))) + len(local.party)
            return LocalWork(round=local.round, steps=steps)

        return replace(super().algorithm(learner), work=work)


def compare(plan, data=DATA, checks_shortcuts=False, **settings):
    """Assert that all forms agree, and return the number of vectorized rounds."""
    expected, _ = observe(plan, data, False, **settings)
    if checks_shortcuts:
        with_shortcuts, _ = observe(plan, data, False, has_shortcuts=True, **settings)
        assert with_shortcuts == expected

    actual, rounds = observe(plan, data, True, **settings)
    assert actual == expected
    return rounds


PLANS = {
    "mean": (FEDAVG, hs.mean()),
    "uniform": (FEDAVG, hs.mean("uniform")),
    "named weights": (FEDAVG, hs.mean({name: index + 0.5 for index, name in enumerate(DATA.names)})),
    "clip": (FEDAVG, hs.clip(0.3) | hs.mean()),
    "central DP": (FEDAVG, hs.clip(0.3) | hs.mean("uniform") | gaussian(1.0)),
    "median": (replace(FEDAVG, quorum=0.5), median()),
    "FedProx": (FedProx(rounds=3, cohort=7, mu=0.1), hs.mean()),
    "own work": (RandomSteps(rounds=3, cohort=12), hs.mean()),
}


@pytest.mark.slow(except_for=["FedProx-100", "clip-8", "named weights-8"])
@pytest.mark.parametrize("capacity", [1, 3, 8, 100])
@pytest.mark.parametrize("name", PLANS)
def test_vectorized_rounds_equal_coroutines(name, capacity):
    protocol, aggregation = PLANS[name]
    assert compare(hs.Plan(protocol, Batched(capacity), aggregation), digest=True) == 3


@pytest.mark.slow(except_for=["many scalars-central DP-3", "other scalars-clip-3", "zero weight-central DP-100"])
@pytest.mark.grid(cover=["defect", "name, capacity"])
@pytest.mark.parametrize("capacity", [3, 100])
@pytest.mark.parametrize("name", ["mean", "clip", "central DP"])
@pytest.mark.parametrize("defect", DEFECTS)
def test_failures_and_invalid_updates_equal_coroutines(defect, name, capacity):
    protocol, aggregation = PLANS[name]
    plan = hs.Plan(protocol, Batched(capacity, defect), aggregation)
    assert compare(plan, checks_shortcuts=name == "mean", digest=True) == 3


@pytest.mark.slow(except_for=["float16-mean", "float32-mean"])
@pytest.mark.parametrize("name", ["mean", "clip"])
@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_every_dtype_equals_coroutines(dtype, name):
    protocol, aggregation = PLANS[name]
    assert compare(hs.Plan(protocol, Batched(dtype=dtype), aggregation), digest=True) == 3


@pytest.mark.parametrize("settings", [{"on_failure": "stop"}, {"amnesia": True}])
def test_a_failure_under_other_settings_equals_coroutines(settings):
    assert compare(hs.Plan(FEDAVG, Batched(defect="exception")), **settings)


@pytest.mark.parametrize("missed_quorum", ["stop", "skip"])
def test_a_missed_quorum_equals_coroutines(missed_quorum):
    assert compare(hs.Plan(replace(FEDAVG, quorum=1.0, missed_quorum=missed_quorum), Batched(defect="nan delta")))


@pytest.mark.slow(except_for=["top-k-ideal"])
@pytest.mark.parametrize("faults", [FaultPlan(), FaultPlan(drop=0.1, duplicate=0.1)], ids=["ideal", "lossy"])
@pytest.mark.parametrize("aggregation", [hs.mean(), hs.top_k(0.5) | hs.mean()], ids=["mean", "top-k"])
def test_the_shortcuts_of_coroutines_change_nothing(aggregation, faults):
    plan = hs.Plan(replace(FEDAVG, quorum=0.5), Batched(100), aggregation)
    compare(plan, checks_shortcuts=True, faults=faults, digest=True)


NETWORKS = {
    "losses": {"faults": FaultPlan(drop=0.2)},
    "duplicates": {"faults": FaultPlan(drop=0.1, duplicate=0.05)},
    "delays": {"faults": FaultPlan(drop=0.1, duplicate=0.2, delay=(0.0, 2.0))},
    "stragglers": {"faults": FaultPlan(delay=(0.0, 500.0))},
    "late replies": {"faults": FaultPlan(delay=(0.0, 700.0), only=("Contribution",))},
    "crashes": {
        "faults": FaultPlan(delay=(0.0, 2.0), crashes=(Crash(DATA.names[1], 0.1, 3.0), Crash(DATA.names[4], 0.0)))
    },
    "partition": {"faults": FaultPlan(partitions=(NetworkPartition(tuple(DATA.names[:4]), 0.0, 1.0),))},
    "devices": {
        "devices": Devices(
            ((1.0, Device(latency=0.5)), (1.0, Device(up=100.0)), (1.0, Device(latency=0.2, examples_per_second=5.0)))
        )
    },
}


@pytest.mark.slow(except_for=["mean-3--crashes", "mean-3--partition"])
@pytest.mark.grid(cover=["network", "name, capacity, defect"])
@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize(
    ("name", "capacity", "defect"),
    [
        ("mean", 3, ""),
        ("mean", 100, "nan delta"),
        ("clip", 3, "exception"),
        ("central DP", 100, ""),
        ("own work", 3, "nan loss"),
    ],
)
def test_rounds_over_a_faulty_network_equal_coroutines(network, name, capacity, defect):
    protocol, aggregation = PLANS[name]
    plan = hs.Plan(replace(protocol, missed_quorum="skip"), Batched(capacity, defect), aggregation)
    n_vectorized = compare(plan, digest=True, **NETWORKS[network])
    if network in ("losses", "late replies"):
        assert n_vectorized == 3


@pytest.mark.slow(except_for=["exception"])
@pytest.mark.parametrize("defect", ["nan delta", "nan weight", "exception"])
def test_invalid_compressed_updates_are_rejected_in_bulk_as_singly(defect):
    compare(hs.Plan(FEDAVG, Batched(100, defect), quantize(4) | hs.mean()), checks_shortcuts=True, digest=True)


@pytest.mark.slow
def test_a_privacy_budget_equals_coroutines():
    budget = PrivacyBudget(8.0, unit="client")
    assert compare(hs.Plan(FEDAVG, Batched(), hs.clip(1.0) | hs.mean("uniform"), privacy=budget), digest=True)


def test_packed_data_and_traffic_beyond_the_entry_limit_equal_coroutines(monkeypatch):
    monkeypatch.setattr(session, "MessageLog", partial(MessageLog, keep=13))
    x = np.random.default_rng(0).normal(size=(101, 3))
    data = hs.data.arrays(x, (x[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=9)
    assert compare(hs.Plan(FEDAVG, hs.learners.Softmax(batch_size=4)), data) == 3


@pytest.mark.parametrize(
    ("protocol", "aggregation", "settings"),
    [
        (replace(FEDAVG, over_selection=1.5), hs.mean(), {}),
        (replace(FEDAVG, init_seed=1), hs.mean(), {}),
        (Scaffold(rounds=3, cohort=8), hs.mean(), {}),
        (FEDAVG, quantize(8) | hs.mean(), {}),
        (FEDAVG, hs.mean(), {"record": ["client-1"]}),
        (FEDAVG, hs.mean(), {"devices": Devices(((1.0, Device(examples_per_second=5.0)),))}),
    ],
)
def test_other_rounds_run_as_coroutines(protocol, aggregation, settings):
    learner = hs.learners.Linear(batch_size=4)
    assert observe(hs.Plan(protocol, learner, aggregation), DATA, True, **settings)[1] == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mean", "central DP"])
def test_a_resumed_run_equals_coroutines(name, tmp_path):
    protocol, aggregation = PLANS[name]
    plan = hs.Plan(protocol, hs.learners.Linear(batch_size=4), aggregation)
    hs.simulate(replace(plan, protocol=replace(protocol, rounds=1)), DATA, folder=tmp_path / "a", checkpoint_every=1)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    expected, _ = observe(plan, DATA, False, folder=tmp_path / "a", resume=True, checkpoint_every=1)
    actual, rounds = observe(plan, DATA, True, folder=tmp_path / "b", resume=True, checkpoint_every=1)
    assert actual == expected
    assert rounds


class Reply(Message, frozen=True):
    tag = "test.cohort-reply/1"

    text: str
    values: list


ROWS, OTHER_ROWS = Dense(np.ones((2, 5), np.float32)), Dense(np.ones((2, 9)))
ROW = Tensor(None, ROWS, 1)


@pytest.mark.parametrize(
    "values",
    [
        ([ROW], [ROW]),
        ([ROW, ROW], []),
        ([ROW], [Tensor(None, OTHER_ROWS)]),
        ([ROW], [ROW.cast(np.dtype(np.float16))]),
        ([ROW], [Tensor(np.ones((2, 2)))]),
        ([ROW], [np.float32(1)]),
        ([], []),
    ],
)
def test_wire_sizes_equal_frame_lengths(values):
    replies = [Reply("x" * length, part) for length in range(40) for part in values]
    assert list_wire_sizes(replies) == [len(encode(reply)) for reply in replies]
