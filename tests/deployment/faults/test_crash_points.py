"""Crash the hub, nodes and workers at each step and disconnect at each packet: no message is lost or duplicated."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import hansa as hs
from hansa.core.protocol import Protocol
from hansa.decentralized import DecentralizedSGD
from hansa.deployment.machine import supervisor
from hansa.deployment.wire import packets
from hansa.learners import Softmax
from tests.deployment.faults import homes as testbed
from tests.deployment.faults import memory_cluster
from tests.deployment.faults.homes import NAMES, Homes
from tests.deployment.faults.memory_cluster import Cut, Kill, KillWorker, Outcome

pytestmark = pytest.mark.slow

PLANS: dict[str, Protocol] = {
    "fedavg": hs.FedAvg(rounds=2, cohort=3),
    "scaffold": hs.Scaffold(rounds=2, cohort=3),
    "d_psgd": DecentralizedSGD(rounds=2),
}


@pytest.fixture(scope="module")
def homes(tmp_path_factory: pytest.TempPathFactory) -> Homes:
    return testbed.make(tmp_path_factory.mktemp("league"), features=64)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Force models through the spool, and split them into several pieces on the wire."""
    monkeypatch.setattr(supervisor, "INLINE", 256)
    monkeypatch.setattr(packets, "PIECE_BYTES", 400)


@pytest.fixture
def fits(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Count the calls of ``Softmax.fit``."""
    count = [0]
    fit = Softmax.fit

    def counting_fit(self: Softmax, *arguments: Any, **kwargs: Any) -> Any:
        count[0] += 1
        return fit(self, *arguments, **kwargs)

    monkeypatch.setattr(Softmax, "fit", counting_fit)
    return count


_BASELINES: dict[str, Outcome] = {}


def run_baseline(homes: Homes, tmp_path: Path, name: str) -> Outcome:
    if name not in _BASELINES:
        outcome = memory_cluster.run_plan(homes, tmp_path / "plain", testbed.plan(PLANS[name]))
        assert find_problems(outcome) == []
        assert outcome.record.status == "completed"
        _BASELINES[name] = outcome
    return _BASELINES[name]


def find_problems(outcome: Outcome, like: Outcome | None = None) -> list[object]:
    """Return the problems with a run's outcome, optionally compared with a fault-free run."""
    record = outcome.record
    flaws: list[object] = [] if record.status == "completed" else [(record.status, record.cause)]
    if like is not None:
        flaws += [] if outcome.models == like.models else ["different model"]
        flaws += [] if outcome.rounds == like.rounds else [outcome.rounds]
        flaws += [] if outcome.cluster.faults == 1 else [f"{outcome.cluster.faults} faults"]
    return [*flaws, *outcome.troubles, *outcome.leftovers.items(), *outcome.cluster.errors]


def enumerate_faults(name: str, baseline: Outcome, step: int, first: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield every ``step``-th fault of one kind from number ``first`` on, over all machines."""
    faults: list[tuple[str, dict[str, Any]]] = []
    if name == "kills":
        for machine, commits in baseline.cluster.commits.items():
            for number in range(1, commits + 1):
                for after in (False, True):
                    kill = Kill(machine, number, after)
                    faults.append((str(kill), {"kills": [kill]}))
    elif name == "cuts":
        for node, count in baseline.cluster.packets.items():
            for number in range(1, count + 1):
                for arrives in (False, True):
                    cut = Cut(node, number, arrives)
                    faults.append((str(cut), {"cut": cut}))
    else:
        for party, n_messages in baseline.cluster.worker_messages.items():
            for number in range(1, n_messages + 1):
                for received in (False, True):
                    kill_worker = KillWorker(party, number, received)
                    faults.append((str(kill_worker), {"kill_worker": kill_worker}))
    yield from faults[first::step]


def check(homes: Homes, tmp_path: Path, name: str, kind: str, step: int, first: int = 0) -> int:
    baseline = run_baseline(homes, tmp_path, name)
    flaws, count = {}, 0
    for what, fault in enumerate_faults(kind, baseline, step, first):
        count += 1
        outcome = memory_cluster.run_plan(homes, tmp_path / "faulty", testbed.plan(PLANS[name]), **fault)
        if kind == "workers":
            # Spool files that a killed worker never reported are removed at its parent's next start.
            outcome = replace(outcome, leftovers={k: v for k, v in outcome.leftovers.items() if "spool" not in k})
        if problems := find_problems(outcome, baseline):
            flaws[what] = problems
    assert not flaws
    return count


@pytest.mark.parametrize("name", PLANS)
def test_fault_free_run_leaves_no_garbage(homes: Homes, tmp_path: Path, name: str) -> None:
    run_baseline(homes, tmp_path, name)


@pytest.mark.parametrize("first", range(7))
def test_recovers_from_every_crash_point(homes: Homes, tmp_path: Path, first: int) -> None:
    """Each case takes every seventh crash point. The step is odd, so that it has kills before and after commits."""
    # SCAFFOLD covers FedAvg's steps, and adds client state.
    assert check(homes, tmp_path, "scaffold", "kills", step=7, first=first) >= 14


@pytest.mark.grid(cover=["kind"])
@pytest.mark.parametrize(
    ("name", "kind"),
    [("scaffold", "cuts"), ("scaffold", "workers"), ("d_psgd", "kills"), ("d_psgd", "cuts"), ("d_psgd", "workers")],
)
def test_recovers_from_fault_at_every_third_step(homes: Homes, tmp_path: Path, name: str, kind: str) -> None:
    assert check(homes, tmp_path, name, kind, 3) > 30


@pytest.mark.parametrize("name", ["scaffold"])
def test_finished_work_is_resent_not_recomputed(homes: Homes, tmp_path: Path, name: str, fits: list[int]) -> None:
    baseline = run_baseline(homes, tmp_path, name)
    fits[0] = 0
    memory_cluster.run_plan(homes, tmp_path / "again", testbed.plan(PLANS[name]))
    once = fits[0]
    assert once == 2 * len(NAMES)
    finished = 0
    for number in range(1, baseline.cluster.commits["ada"] + 1, 2):
        fits[0] = 0
        outcome = memory_cluster.run_plan(
            homes, tmp_path / "again", testbed.plan(PLANS[name]), kills=[Kill("ada", number, after=True)]
        )
        assert find_problems(outcome, baseline) == []
        # Only work that the journal marked as in progress is repeated.
        assert fits[0] - once == sum(outcome.cluster.computing)
        finished += not any(outcome.cluster.computing)
    assert finished > 3


def test_duplicate_packets_are_ignored(homes: Homes, tmp_path: Path) -> None:
    baseline = run_baseline(homes, tmp_path, "fedavg")
    for kind in (packets.Sending, packets.Batch):

        def duplicate(packet: bytes, tag: bytes = kind.tag.encode()) -> bool:
            return not packets.is_piece(packet) and tag in packet[:200]

        outcome = memory_cluster.run_plan(homes, tmp_path / "twice", testbed.plan(PLANS["fedavg"]), duplicate=duplicate)
        assert [flaw for flaw in find_problems(outcome) if flaw not in outcome.cluster.errors] == []
        assert outcome.models == baseline.models
        assert outcome.rounds == baseline.rounds


def test_duplicate_piece_closes_stream_but_not_run(homes: Homes, tmp_path: Path) -> None:
    baseline = run_baseline(homes, tmp_path, "fedavg")
    remaining = [3]

    def duplicate(packet: bytes) -> bool:
        if packets.is_piece(packet) and remaining[0]:
            remaining[0] -= 1
            return True
        return False

    outcome = memory_cluster.run_plan(homes, tmp_path / "twice", testbed.plan(PLANS["fedavg"]), duplicate=duplicate)
    assert remaining == [0]
    assert outcome.models == baseline.models
    assert any(
        "offset mismatch" in str(error) or "without its header" in str(error) for error in outcome.cluster.errors
    )


def test_recovers_from_several_crashes_in_one_run(homes: Homes, tmp_path: Path) -> None:
    baseline = run_baseline(homes, tmp_path, "scaffold")
    kills = [Kill("hub", 7, True), Kill("ada", 6, False), Kill("cleo", 9, True), Kill("hub", 12, False)]
    outcome = memory_cluster.run_plan(homes, tmp_path / "many", testbed.plan(PLANS["scaffold"]), kills=kills)
    assert outcome.cluster.faults == len(kills)
    assert find_problems(outcome) == []
    assert outcome.models == baseline.models
