"""Workers as real subprocesses: equivalence with inline workers, crashes, and misbehaving processes."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message, encode
from hansa.deployment.wire.worker_messages import Began, Body, Delivery, Lost, Ready, Receiver, Setup, Stepped, Unusable
from hansa.deployment.worker import pipe, serve
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.process import Workers
from hansa.errors import ConfigError, StoreError
from hansa.horizontal import FedBuff
from tests.deployment.worker.baselines import PLANS, model, run_baseline
from tests.deployment.worker.cases import DATA, PARTIES, deploy, load, plan
from tests.deployment.worker.subprocesses import (
    CHILD,
    ROOT,
    TIMEOUT,
    Collector,
    has_exited,
    processes,
    run,
    setup,
)


@pytest.mark.slow
def test_subprocess_run_matches_inline_run(tmp_path: Path) -> None:
    baseline = run_baseline("scaffold")
    after = deploy(PLANS["scaffold"], tmp_path, processes(), inline=200)
    assert model(after) == model(baseline)
    assert after.sent_counts == baseline.sent_counts


@pytest.mark.slow
@pytest.mark.parametrize(("party", "n_reports"), [("server", 7), ("client-1", 3)])
def test_killed_process_does_not_change_result(party: str, n_reports: int, tmp_path: Path) -> None:
    baseline = run_baseline("scaffold")
    after = deploy(PLANS["scaffold"], tmp_path, processes(), inline=200, kill=(party, n_reports))
    assert after.killed == 1
    assert model(after) == model(baseline)
    assert after.sent_counts == baseline.sent_counts


@pytest.mark.slow
def test_external_sigkill_is_detected_and_recovered(tmp_path: Path) -> None:
    """After SIGKILL the owner starts a replacement worker, and the run's outcome is unchanged."""
    baseline = run_baseline("fedavg")
    killed: list[int] = []

    class KillingWorkers:
        def __init__(self) -> None:
            self.real = processes(spares=1)

        async def start(self, setup: Setup, receive: Receiver) -> object:
            def kill_on_step(report: Message | Lost) -> None:
                receive(report)
                if isinstance(report, Stepped) and setup.party == "server" and not killed:
                    killed.append(worker.pid)
                    os.kill(worker.pid, signal.SIGKILL)

            worker = await self.real.start(setup, kill_on_step)
            return worker

        async def close(self) -> None:
            await self.real.close()

    after = deploy(PLANS["fedavg"], tmp_path, KillingWorkers(), inline=200)
    assert killed and after.parties["server"].generation > 1
    assert model(after) == model(baseline)
    assert after.sent_counts == baseline.sent_counts


def test_fedbuff_is_close_to_simulation(tmp_path: Path) -> None:
    """The buffer's contents depend on arrival order, so the models are close but not equal."""
    asynchronous = plan(FedBuff(rounds=6, concurrency=PARTIES, buffer_size=2))
    after = deploy(asynchronous, tmp_path, inline=200)
    simulated = hs.simulate(asynchronous, DATA)
    assert after.results["server"] is not None and simulated.params is not None
    distance = np.linalg.norm(after.results["server"].flat - simulated.params.flat)
    assert distance < 0.5 * np.linalg.norm(simulated.params.flat)
    assert len(after.progress) == len(simulated.history)


@pytest.mark.slow
def test_worker_loads_binding_and_exits_on_eof(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    np.savez(tmp_path / "rows.npz", x=rng.normal(size=(20, 4)).astype(np.float32), y=np.arange(20) % 3)

    async def test(workers: Workers) -> None:
        collector = Collector()
        data = {"source": f"npz:{tmp_path / 'rows.npz'}", "test": 0.25}
        worker = await workers.start(setup(tmp_path / "spool", data=data), collector)
        ready = await collector.until(Ready)
        assert isinstance(ready, Ready) and ready.examples == 15
        await worker.stop(grace=TIMEOUT)
        assert worker.status == 0

    run(test, Workers(environment={"PYTHONPATH": str(ROOT / "src")}, spares=0))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"plan": "seed = "}, "is not TOML"),
        ({"role": "sever"}, "did you mean 'server'"),
        ({"party": "stranger"}, "is not in the roster"),
        ({"data": {"party": 99}}, "out of range for 3 parties"),
        ({"data": {"perty": 0}}, "KeyError"),
        ({"saved": Body("nothing/1", 3, b"abc")}, "shorter than its header"),
        ({"spool": "/dev/null/spool"}, "cannot create the spool"),
        (
            {"deliveries": [Delivery(1, "server", Body("hansa.train-task/1", 10, None, "../../etc/passwd"))]},
            "hexadecimal digits",
        ),
    ],
)
def test_invalid_setup_is_reported_briefly(changes: dict[str, object], expected: str, tmp_path: Path) -> None:
    async def test(workers: InlineWorkers) -> None:
        collector = Collector()
        worker = await workers.start(setup(tmp_path, **changes), collector)
        report = await collector.until(Unusable)
        assert isinstance(report, Unusable) and expected in report.reason, report
        assert report.reason.count("\n") < 3
        await worker.stop(TIMEOUT)

    run(test, InlineWorkers(load))


def test_memory_limit_below_baseline_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    with pytest.raises(ConfigError, match="memory limit of 1048576 bytes is below"):
        serve._apply_limits(setup(tmp_path, memory=1 << 20))


def faulty_workers(mode: str, **environment: str) -> Workers:
    command = (sys.executable, "-I", "-S", str(Path(__file__).with_name("faulty_worker.py")), mode)
    return Workers(command, spares=0, environment=environment)


@pytest.mark.slow(except_for=["tag-'nope/1' is not accepted"])
@pytest.mark.parametrize(
    ("mode", "reason"),
    [
        ("dies", "status 7"),
        ("garbage", "sent an invalid message"),
        ("tag", "'nope/1' is not accepted"),
        ("huge", "4611686018427387904 bytes"),
        ("partial", "truncated frame"),
        ("closes", "SIGKILL"),
        ("kills itself", "SIGKILL"),
    ],
)
def test_misbehaving_worker_is_killed_and_reported(mode: str, reason: str, tmp_path: Path) -> None:
    async def test(workers: Workers) -> None:
        collector = Collector()
        worker = await workers.start(setup(tmp_path), collector)
        lost = await collector.until(Lost)
        assert isinstance(lost, Lost) and reason in lost.reason, lost
        assert collector.reports == [lost]
        assert has_exited(worker.pid)
        worker.give(Delivery(1, "server", Body("nothing/1", 0, b"")))  # a no-op

    run(test, faulty_workers(mode))


def test_worker_children_are_killed(tmp_path: Path) -> None:
    async def test(workers: Workers) -> None:
        collector = Collector()
        await workers.start(setup(tmp_path), collector)
        await collector.until(Lost)
        assert has_exited(int((tmp_path / "child").read_text()))

    run(test, faulty_workers("has a child", CHILD=str(tmp_path / "child")))


@pytest.mark.slow
def test_report_flood_does_not_starve_owner(tmp_path: Path) -> None:
    """The event loop stays responsive during a flood of reports, and stop() ends the flood."""

    async def test(workers: Workers) -> None:
        collector = Collector()
        worker = await workers.start(setup(tmp_path), collector)
        turns = 0
        async with asyncio.timeout(TIMEOUT):
            while len(collector.reports) < 5_000:
                turns += 1
                collector.updated.clear()
                await collector.updated.wait()
        assert turns > 5
        await worker.stop()
        n_reports = len(collector.reports)
        assert has_exited(worker.pid)
        assert len(collector.reports) == n_reports and all(isinstance(report, Began) for report in collector.reports)

    run(test, faulty_workers("floods", FRAME=encode(Began(1.0)).hex()))


def test_unresponsive_worker_is_killed_after_grace(tmp_path: Path) -> None:
    async def test(workers: Workers) -> None:
        collector = Collector()
        worker = await workers.start(setup(tmp_path), collector)
        await worker.stop(grace=0.05)
        assert has_exited(worker.pid)
        assert collector.reports == []

    run(test, faulty_workers("deaf"))


@pytest.mark.slow
def test_worker_exits_on_invalid_message(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    async def test(workers: Workers) -> None:
        collector = Collector()
        worker = await workers.start(setup(tmp_path), collector)
        await collector.until(Ready)
        worker._child.writer.write(bytes(8))  # an empty frame
        lost = await collector.until(Lost)
        assert isinstance(lost, Lost) and "status 3" in lost.reason

    run(test)
    assert "invalid message from the owner process" in capfd.readouterr().err


def test_spawn_failure_raises_store_error() -> None:
    async def test(workers: Workers) -> None:
        with pytest.raises(StoreError, match="cannot start a worker"):
            await workers.start(setup(Path("/tmp")), Collector())

    run(test, Workers(("/nowhere/python",)))


def test_cancelled_request_kills_process(tmp_path: Path) -> None:
    async def test(workers: Workers) -> None:
        child = await workers._spawn()
        spawn_called = asyncio.Event()

        async def spawned() -> object:
            spawn_called.set()
            return child

        workers._spawn = spawned  # type: ignore[method-assign, assignment]
        asking = asyncio.ensure_future(workers.describe("name = 'trial'"))
        await spawn_called.wait()
        await asyncio.sleep(0)
        asking.cancel()
        await asyncio.wait([asking])
        assert await child.process.wait() == -signal.SIGKILL
        assert child.writer.is_closing()

    run(test)


def test_worker_environment_excludes_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HANSA_TOKEN", "secret")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    assert "secret" not in Workers(CHILD)._environment.values()


@pytest.mark.parametrize("name", ["HANSA_CRYPTO_CORES", "HANSA_MAX_COLUMNS"])
def test_worker_inherits_resource_limits(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, "3")
    assert Workers(CHILD)._environment[name] == "3"


OWNER = """
import asyncio
from hansa.deployment.worker.process import Workers

async def main():
    workers = Workers(spares=0)
    await workers.describe('[protocol]\\nname = "fedavg"\\nrounds = 1\\ncohort = 1\\n[learner]\\nname = "softmax"')
    print("ready", flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.slow
def test_workers_die_with_owner() -> None:
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "src")}
    owner = subprocess.Popen([sys.executable, "-c", OWNER], stdout=subprocess.PIPE, text=True, env=environment)
    assert owner.stdout is not None
    try:
        assert owner.stdout.readline() == "ready\n"
        (fork_server,) = Path(f"/proc/{owner.pid}/task/{owner.pid}/children").read_text().split()
        (child,) = Path(f"/proc/{fork_server}/task/{fork_server}/children").read_text().split()
    finally:
        owner.kill()
        owner.wait()
        owner.stdout.close()
    assert has_exited(int(fork_server)) and has_exited(int(child))


def test_oversized_frame_is_rejected_before_reading() -> None:
    async def test() -> None:
        reader = asyncio.StreamReader()
        reader.feed_data((pipe.MAX_FRAME_BYTES + 1).to_bytes(8, "little"))
        with pytest.raises(hs.errors.OversizedMessage):
            await pipe.read(reader)

    asyncio.run(test())
