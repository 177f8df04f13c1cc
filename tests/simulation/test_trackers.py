"""A tracker's exception fails the run and is attributed to the tracker, not to the reporting party."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.monitoring import RoundRecord, RunEnd, RunInfo
from hansa.simulation.simulate import try_simulate


class FullDisk:
    """A tracker that raises ENOSPC in round 2."""

    def __init__(self) -> None:
        self.ended: RunEnd | None = None

    def begin(self, info: RunInfo) -> None:
        assert info.rounds == 4

    def round(self, record: RoundRecord) -> None:
        if record.round == 2:
            raise OSError(28, "No space left on device")

    def end(self, end: RunEnd) -> None:
        self.ended = end


@pytest.mark.parametrize("folder", [True, False])
def test_failing_tracker_is_named_and_receives_run_end(folder: bool, tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
    data = hs.data.arrays(x, (x[:, 0] > 0).astype(np.int64)).partition(hs.data.IID(), parties=4, seed=0)
    plan = hs.Plan(protocol=hs.FedAvg(rounds=4, cohort=2), learner=hs.learners.Softmax())
    run_folder = tmp_path / "run" if folder else None
    uninterrupted = try_simulate(plan, data, seed=1)
    tracker = FullDisk()
    run = try_simulate(plan, data, seed=1, trackers=[tracker], folder=run_folder)
    assert run.status == "failed"
    assert run.cause.startswith("round 2: the tracker FullDisk raised OSError: [Errno 28] No space left on device")
    assert not run.failures
    assert tracker.ended is not None
    assert tracker.ended.status == "failed"
    if run_folder is not None:
        resumed = try_simulate(plan, data, seed=1, folder=run_folder, resume=True)
        assert resumed.params is not None
        assert uninterrupted.params is not None
        assert np.array_equal(resumed.params.flat, uninterrupted.params.flat)
