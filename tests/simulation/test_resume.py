"""A run that is killed and resumed is bit-identical to an uninterrupted one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import hansa as hs
from hansa.artifacts.records import RoundRecord
from hansa.errors import ConfigError, ResumeError
from hansa.privacy import PrivacyBudget
from hansa.simulation import FaultPlan
from hansa.simulation.simulate import try_simulate
from tests.simulation.cases import CASES, CallbackTracker, Case, every_case, federation, get_history, get_model_bytes


def run(case: Case, folder: Path | None, resume: bool = False, **changes: Any) -> hs.Run:
    return try_simulate(case.plan(), federation(), seed=3, folder=folder, resume=resume, **{**case.changes, **changes})


def run_until_interrupted(case: Case, folder: Path, after: int, **changes: Any) -> hs.Run:
    def interrupt(record: RoundRecord) -> None:
        if record.round == after:
            raise KeyboardInterrupt

    return run(case, folder, trackers=[CallbackTracker(interrupt)], **changes)


@pytest.mark.slow
@every_case
def test_resume_after_every_round_is_identical(case: Case, tmp_path: Path) -> None:
    uninterrupted = run(case, None).raise_if_failed()
    for after in range(2, case.rounds + 1):
        interrupted = run_until_interrupted(case, tmp_path / "run", after, resume=after > 2)
        assert interrupted.status == "interrupted" and interrupted.error is None
        assert str(tmp_path) in interrupted.cause
    last = run(case, tmp_path / "run", resume=True).raise_if_failed()
    assert (get_model_bytes(last), get_history(last), last.time) == (
        get_model_bytes(uninterrupted),
        get_history(uninterrupted),
        uninterrupted.time,
    )


@pytest.mark.slow
def test_worker_count_may_change_on_resume(tmp_path: Path) -> None:
    case = CASES[3]
    run_until_interrupted(case, tmp_path / "run", 3, workers=2)
    assert get_model_bytes(run(case, tmp_path / "run", resume=True)) == get_model_bytes(run(case, None))


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["example", "client"])
def test_adding_rounds_to_a_private_run_is_rejected_because_of_its_budget(unit: Any, tmp_path: Path) -> None:
    def make_plan(rounds: int) -> hs.Plan:
        budget = PrivacyBudget(3.0, unit=unit)
        return hs.Plan(hs.FedAvg(rounds=rounds, cohort=3), hs.learners.Softmax(), privacy=budget)

    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    hs.simulate(make_plan(1), data, folder=tmp_path / "first")

    expected = r'privacy budget that is divided among its original rounds,.*model = "run:first" under \[inputs\].*budget then adds'
    with pytest.raises(ResumeError, match=expected):
        hs.simulate(make_plan(2), data, folder=tmp_path / "first", resume=True)


@pytest.mark.slow
def test_resume_with_sparse_or_disabled_checkpoints(tmp_path: Path) -> None:
    case = CASES[1]
    run_until_interrupted(case, tmp_path / "a", 5, checkpoint_every=2)
    assert get_model_bytes(run(case, tmp_path / "a", resume=True, checkpoint_every=2)) == get_model_bytes(
        run(case, None)
    )
    run_until_interrupted(case, tmp_path / "b", 5, checkpoint_every=0)
    with pytest.raises(ResumeError, match="no checkpoint"):
        run(case, tmp_path / "b", resume=True)


def test_resuming_completed_run_changes_nothing(tmp_path: Path) -> None:
    case = CASES[0]
    uninterrupted = run(case, tmp_path / "run")
    resumed = run(case, tmp_path / "run", resume=True)
    assert (resumed.status, get_model_bytes(resumed), get_history(resumed)) == (
        "completed",
        get_model_bytes(uninterrupted),
        get_history(uninterrupted),
    )


@pytest.mark.slow
def test_completed_run_can_be_extended(tmp_path: Path) -> None:
    learner = hs.learners.Softmax(optimizer=hs.SGD(0.1))

    def rounds(number: int, folder: Path | None = None, protocol: Any = hs.FedAvg, **changes: Any) -> hs.Run:
        settings = {"cohort": 4} if protocol is hs.FedAvg else {}
        return hs.simulate(
            hs.Plan(protocol(rounds=number, **settings), learner), federation(), folder=folder, **changes
        )

    rounds(2, tmp_path / "run")
    longer = rounds(5, tmp_path / "run", resume=True)
    assert get_model_bytes(longer) == get_model_bytes(rounds(5)) and [record.round for record in longer.history] == [
        *range(6)
    ]
    with pytest.raises(ResumeError, match="completed 5 rounds, so it cannot be resumed with rounds=4"):
        rounds(4, tmp_path / "run", resume=True)
    rounds(2, tmp_path / "peers", hs.decentralized.DecentralizedSGD)
    with pytest.raises(ResumeError, match=r"parties .* have finished.*inputs={'model': 'run:peers'}"):
        rounds(5, tmp_path / "peers", hs.decentralized.DecentralizedSGD, resume=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["faults", "scaffold"])
def test_checkpoint_holds_model_larger_than_frame_body_limit(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hansa.core.message.MAX_BODY", 10_000)
    case = next(case for case in CASES if case.name == name)
    if "deadline" in case.settings:
        # A slow device, which may be the server, needs a minute to send this model. Otherwise, no round would count.
        case = replace(case, settings={**case.settings, "deadline": 300.0})
    wide = hs.learners.MLP(hidden=(2000,), optimizer=hs.SGD(0.3), batch_size=5)
    uninterrupted = hs.simulate(case.plan(wide), federation(), seed=3, **case.changes)
    assert uninterrupted.params is not None and uninterrupted.params.flat.nbytes > 50_000

    def interrupt(record: RoundRecord) -> None:
        if record.round == 4:
            raise KeyboardInterrupt

    arguments: dict[str, Any] = {"seed": 3, "folder": tmp_path / "run", **case.changes}
    assert (
        hs.simulate(case.plan(wide), federation(), trackers=[CallbackTracker(interrupt)], **arguments).status
        == "interrupted"
    )
    assert get_model_bytes(hs.simulate(case.plan(wide), federation(), resume=True, **arguments)) == get_model_bytes(
        uninterrupted
    )


@pytest.mark.slow
@pytest.mark.parametrize("case", [CASES[0], CASES[3]], ids=lambda case: case.name)
def test_checkpoint_of_different_run_is_rejected(case: Case, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    run_until_interrupted(case, folder, 3)
    with pytest.raises(ResumeError):
        hs.simulate(case.plan(), federation(), seed=4, folder=folder, resume=True, **case.changes)
    with pytest.raises(ResumeError):
        run(case, folder, resume=True, faults=FaultPlan(drop=0.123))
    with pytest.raises(ResumeError, match=r"different plan \(learner.*batch_size.*inputs="):
        other = hs.Plan(protocol=case.plan().protocol, learner=hs.learners.Softmax(batch_size=6))
        hs.simulate(other, federation(), seed=3, folder=folder, resume=True, **case.changes)
    with pytest.raises(ResumeError):
        more = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=12)
        hs.simulate(case.plan(), more, seed=3, folder=folder, resume=True, **case.changes)
    assert run(case, folder, resume=True).status == "completed"


@pytest.mark.slow
def test_corrupt_checkpoint_is_rejected(tmp_path: Path) -> None:
    case = CASES[3]
    folder = tmp_path / "run"
    run_until_interrupted(case, folder, 3)
    (file,) = [path for path in folder.iterdir() if "checkpoint" in path.name]
    intact = file.read_bytes()
    offsets = sorted({0, 1, 7, 8, 9, len(intact) // 3, len(intact) // 2, len(intact) - 1})
    for damaged in (b"", b"x", *(intact[:offset] for offset in offsets), intact + b"x", bytes(len(intact))):
        file.write_bytes(damaged)
        with pytest.raises(ResumeError):
            run(case, folder, resume=True)
    for offset in range(0, len(intact), max(1, len(intact) // 20)):
        changed = bytearray(intact)
        changed[offset] ^= 0x41
        file.write_bytes(bytes(changed))
        with pytest.raises(ResumeError):
            run(case, folder, resume=True)
    file.write_bytes(intact)
    assert get_model_bytes(run(case, folder, resume=True)) == get_model_bytes(run(case, None))


def test_resume_without_run_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ResumeError):
        run(CASES[0], tmp_path / "nothing", resume=True)
    with pytest.raises(ResumeError, match="folder"):
        run(CASES[0], None, resume=True)


def test_existing_run_is_not_overwritten(tmp_path: Path) -> None:
    run(CASES[0], tmp_path / "run")
    with pytest.raises(ConfigError, match="run"):
        run(CASES[0], tmp_path / "run")


SCRIPT = """
import sys, time
from pathlib import Path
from tests.simulation.cases import CASES, CallbackTracker
from tests.simulation.test_resume import run

case = next(case for case in CASES if case.name == sys.argv[1])
Path(sys.argv[2]).mkdir(parents=True, exist_ok=True)
run(case, Path(sys.argv[2]), trackers=[CallbackTracker(lambda record: (print(record.round, flush=True), time.sleep(0.05)))])
"""


@pytest.mark.slow
@pytest.mark.parametrize("case", [CASES[3], CASES[5], CASES[8]], ids=lambda case: case.name)
def test_resume_after_sigkill_is_identical(case: Case, tmp_path: Path) -> None:
    uninterrupted = run(case, None)
    root = Path(__file__).resolve().parents[2]
    for after in (2, 4):
        folder = tmp_path / str(after)
        command = [sys.executable, "-c", SCRIPT, case.name, str(folder)]
        with subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            for line in process.stdout:
                if int(line) >= after:
                    time.sleep(0.01)
                    os.kill(process.pid, signal.SIGKILL)
                    break
        assert process.returncode == -signal.SIGKILL
        second = run(case, folder, resume=True).raise_if_failed()
        assert (get_model_bytes(second), get_history(second)) == (
            get_model_bytes(uninterrupted),
            get_history(uninterrupted),
        )
