"""``hansa demo``: its results, and the cleanup of its child processes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hansa.cli.demo.processes import graceful_shutdown
from tests.processes import exits

pytest.importorskip("grpc")

DEMO = """
import os, signal, sys
signal.signal(signal.SIGINT, signal.SIG_DFL)  # a shell's background job inherits an ignored SIGINT
os.execv(sys.executable, [sys.executable, "-m", "hansa", "demo"])
"""


def descendants(process: int) -> list[int]:
    """Return the IDs of all descendants of a process."""
    parents: dict[int, list[int]] = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parent = int((folder / "stat").read_text().rpartition(")")[2].split()[1])
            parents.setdefault(parent, []).append(int(folder.name))
    pids, waiting = [], [process]
    while waiting:
        started = parents.get(waiting.pop(), [])
        pids += started
        waiting += started
    return pids


@pytest.mark.slow
def test_demo_beats_local_training_and_matches_simulation(tmp_path: Path) -> None:
    process = subprocess.run(
        [sys.executable, "-m", "hansa", "demo", "--json", "--private"], capture_output=True, text=True, timeout=900, cwd=tmp_path, check=True
    )  # fmt: skip
    events = [json.loads(line) for line in process.stdout.splitlines()]
    assert "test_accuracy" in [event for event in events if event["event"] == "round"][-1]["metrics"]
    end = events[-1]
    tested = {name: row["accuracy"] for name, row in end["test"].items()}
    assert tested["federated"] > tested["local only"]
    assert tested["central"] - 0.05 < tested["federated"]
    assert set(end["gains"]["metrics"][0]["scores"]["local"]) == set(end["left"])
    assert end["apart_from_simulation"] < 1e-4
    assert set(end["left"]) == {f"hospital-{letter}" for letter in "abcd"}
    for flows in end["left"].values():
        assert {flow["to"] for flow in flows} == {"server"}
        assert max(flows, key=lambda flow: flow["bytes"])["what"].startswith("a masked vector")
    assert set(end["predictions"]) == {"benign", "malignant"}
    assert "</html>" in (tmp_path / "runs" / "demo-1" / "report.html").read_text()


@pytest.mark.slow
def test_vertical_demo_beats_clinic_only_baseline(
    tmp_path: Path,
) -> None:
    process = subprocess.run(
        [sys.executable, "-m", "hansa", "demo", "vertical", "--json"], capture_output=True, text=True, timeout=900, cwd=tmp_path, check=True
    )  # fmt: skip
    end = json.loads(process.stdout.splitlines()[-1])
    assert process.stdout.count("runs with 2 parties") == 2
    assert end["test"]["test_r2"] > end["alone"] + 0.05
    assert len(end["predictions"]) == 6 and all(25 < value < 346 for value in end["predictions"].values())
    assert set(end["left"]) == {"clinic", "laboratory"}
    assert (tmp_path / "runs" / "demo-1" / "result-guest.csv").exists()


@pytest.mark.slow
@pytest.mark.skipif(
    sys.platform != "linux", reason="elsewhere a killed parent's children notice it by themselves, later"
)
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_no_child_process_outlives_demo(tmp_path: Path, number: signal.Signals) -> None:
    demo = subprocess.Popen(
        [sys.executable, "-c", DEMO], stdout=subprocess.PIPE, text=True, cwd=tmp_path, env={**os.environ, "TMPDIR": str(tmp_path)}
    )  # fmt: skip
    assert demo.stdout is not None
    try:
        with demo.stdout:
            assert any("Started a hub and four nodes" in line for line in demo.stdout)
            started = descendants(demo.pid)
            assert len(started) >= 5
            demo.send_signal(number)
        assert demo.wait(30) == (-9 if number is signal.SIGKILL else 128 + number)
    finally:
        demo.kill()
        demo.wait()
    assert all(exits(process) for process in started)
    if number is not signal.SIGKILL:
        assert not list(tmp_path.glob("hansa-demo-*"))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_signal_cancels_call_at_await_point(number: signal.Signals) -> None:
    async def call() -> None:
        signal.raise_signal(number)
        reached.append("the next statement")
        await asyncio.sleep(60)

    reached: list[str] = []
    with pytest.raises(SystemExit) as end, graceful_shutdown():
        asyncio.run(call())
    assert end.value.code == 128 + number and reached


def test_interrupt_during_a_finalizer_is_not_lost() -> None:
    class Finalized:
        def __del__(self) -> None:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(SystemExit) as end, graceful_shutdown():
        Finalized()
        for _ in range(600):
            time.sleep(0.1)
    assert end.value.code == 128 + signal.SIGINT
