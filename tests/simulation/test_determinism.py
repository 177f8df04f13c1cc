"""The same plan, seed, faults and devices give the same log, byte for byte, whatever the number of workers."""

from __future__ import annotations

import importlib.util
import multiprocessing
from pathlib import Path
from typing import Any

import pytest

import hansa as hs
from hansa.artifacts.records import RoundRecord
from hansa.learners import Softmax
from hansa.simulation import FaultPlan
from tests.simulation.cases import (
    CASES,
    FAULTS,
    FLEET,
    CallbackTracker,
    Case,
    every_case,
    federation,
    get_history,
    get_model_bytes,
)

pytestmark = pytest.mark.slow

forks = pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="this platform cannot fork")


def run(case: Case, learner: Any = None, seed: int = 3, **changes: Any) -> hs.Run:
    result = hs.simulate(case.plan(learner), federation(), seed=seed, digest=True, **{**case.changes, **changes})
    return result.raise_if_failed()


@forks
@every_case
def test_log_depends_on_seed_but_not_workers(case: Case) -> None:
    serial, parallel = run(case), run(case, workers=2)
    assert len(serial.history) >= case.rounds
    assert parallel.log.digest() == serial.log.digest()
    assert parallel.log.entries == serial.log.entries
    assert (get_model_bytes(parallel), get_history(parallel), parallel.stale) == (
        get_model_bytes(serial),
        get_history(serial),
        serial.stale,
    )
    assert run(case, seed=4).log.digest() != serial.log.digest()


@forks
@pytest.mark.parametrize("name", ["fedavg", "fedbuff at once"])
def test_multi_batch_cohort_is_identical_with_workers_or_resume(
    name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(Softmax, "clients_per_batch", lambda self, params: 2)
    case = next(c for c in CASES if c.name == name)
    serial, parallel = run(case), run(case, workers=2)
    assert serial.log.digest() == parallel.log.digest()

    def interrupt(record: RoundRecord) -> None:
        if record.round == 3:
            raise KeyboardInterrupt

    arguments: dict[str, Any] = {"seed": 3, "folder": tmp_path / "run", **case.changes}
    assert (
        hs.simulate(case.plan(), federation(), trackers=[CallbackTracker(interrupt)], **arguments).status
        == "interrupted"
    )
    resumed = hs.simulate(case.plan(), federation(), resume=True, **arguments)
    assert (get_model_bytes(resumed), get_history(resumed), resumed.stale) == (
        get_model_bytes(serial),
        get_history(serial),
        serial.stale,
    )


@forks
def test_log_with_several_pooled_metrics_is_independent_of_workers() -> None:
    learner = Softmax(metrics=("roc_auc", "average_precision", "accuracy"))
    plan = hs.Plan(hs.FedAvg(rounds=2), learner)
    data = hs.data.load("sklearn:breast_cancer").partition(hs.data.IID(), parties=4)

    serial, parallel = (hs.simulate(plan, data, digest=True, workers=workers) for workers in (1, 2))
    assert parallel.raise_if_failed().log.digest() == serial.log.digest()


def test_faults_and_devices_change_the_log() -> None:
    case = next(c for c in CASES if c.name == "faults")
    digests = {
        run(case).log.digest(),
        run(case, faults=FaultPlan()).log.digest(),
        run(case, faults=FaultPlan(drop=0.1)).log.digest(),
        run(case, devices=hs.simulation.Devices()).log.digest(),
        run(case, devices=hs.simulation.Devices(), faults=FaultPlan()).log.digest(),
    }
    assert len(digests) == 5
    assert case.changes == {"devices": FLEET, "faults": FAULTS}


@forks
@pytest.mark.parametrize(("name", "engine"), [("faults", "sequential"), ("fedavg", "auto")])
def test_torch_log_is_independent_of_workers(name: str, engine: str) -> None:
    if importlib.util.find_spec("torch") is None:
        pytest.skip("torch is not installed")
    from torch import nn

    learner = hs.learners.Torch(
        model=lambda: nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3)),
        loss="cross_entropy",
        optimizer=hs.SGD(0.1),
        batch_size=5,
        epochs=2,
        engine=engine,  # type: ignore[arg-type]
    )
    case = next(c for c in CASES if c.name == name)
    serial, parallel = run(case, learner), run(case, learner, workers=2)
    assert serial.log.digest() == parallel.log.digest()
    assert get_model_bytes(serial) == get_model_bytes(parallel)
