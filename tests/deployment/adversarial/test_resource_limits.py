"""Limits on the resources that one member can consume: message size and count, connections and CPU time."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from hansa.deployment.hub.hub import MAX_RESTORES_PER_MINUTE, MAX_STREAMING_RESPONSES
from hansa.deployment.identity import Credentials
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.store import Parcel
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import PROTOCOL, Hello, Sending
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import LinkError
from tests.deployment.federation import MEAN, PLAN, TWO, drive, federation, refusal

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
BUSY_LOOP_SCRIPT = """
from hansa.deployment.wire.worker_messages import Setup
from hansa.deployment.worker.serve import _apply_limits
_apply_limits(Setup("run", "server", "server", "", {}, {}, "", 0, cpu=0.1))
while True:
    pass
"""


@pytest.mark.slow
def test_oversized_model_fails_run_with_reason(tmp_path: Path) -> None:
    large = FEDAVG.replace('"softmax"', '"mlp"\nhidden = [200]')

    async def scenario() -> None:
        async with federation(tmp_path, TWO, hub=HubSettings(limits=HubLimits(max_message_size=5000))) as fed:
            view = await fed.end(await fed.submit(large))
            assert (view.status, view.party) == ("failed", "server")
            assert "[limits] max_message_size of 'server' is 5,000" in view.cause
            assert (await fed.end(await fed.submit(FEDAVG + MEAN))).status == "completed"

    drive(scenario())


@pytest.mark.slow
def test_unsolicited_messages_are_limited(tmp_path: Path) -> None:
    """A contribution counts once; duplicates would only cost the hub's disk space and the server's time."""

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(FEDAVG.replace("rounds = 3", "rounds = 400"))
            await fed.until(lambda: fed.hub.runs.running.seat_of(run, "node-1"), "it runs")
            await fed.stop_node("node-1")
            copy = Sending(run, 1, "node-1", "server", False, "hansa.contribution/1", 1, b"x")
            body = Body("hansa.contribution/1", 1, b"x")
            accepted = 0
            while not (error := refusal(fed.hub.admit, "node-1", copy)):
                fed.hub.take("node-1", Parcel(run, accepted, "node-1", "server", False, body))
                accepted += 1
                assert accepted < 1000
            assert "'node-1' has sent" in error and "unsolicited messages" in error
            others = Sending(run, 1, "node-0", "server", False, "hansa.contribution/1", 1, b"x")
            assert refusal(fed.hub.admit, "node-0", others) == ""
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


def test_database_restores_are_rate_limited(tmp_path: Path) -> None:
    """Each restore makes the hub scan all of the node's runs and sync to disk."""

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            presented = Credentials.load(fed.folder / "node-0", fed.clock()).certificate

            async def connect(epoch: int) -> None:
                hello = Hello(PROTOCOL, PROTOCOL, "0", f"{epoch:032x}", f"{epoch:032x}", "", [])
                async with fed.hub.stream(presented, hello, lambda _: None):
                    pass

            for epoch in range(MAX_RESTORES_PER_MINUTE + 1):
                await connect(epoch)
            with pytest.raises(LinkError, match=f"more than {MAX_RESTORES_PER_MINUTE} restored homes in a minute"):
                await connect(99)
            await connect(MAX_RESTORES_PER_MINUTE)

    drive(scenario())


def test_streaming_responses_per_member_are_limited(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            ada, bob = (Credentials.load(fed.folder / name, fed.clock()).certificate for name in ("node-0", "node-1"))
            with contextlib.ExitStack() as watching:
                for number in range(MAX_STREAMING_RESPONSES):
                    watching.enter_context(fed.hub.streaming(ada, [number].remove))  # type: ignore[arg-type]
                with (
                    pytest.raises(LinkError, match="too many streaming responses: 'node-0' has 50"),
                    fed.hub.streaming(ada, print),
                ):
                    pass
                with fed.hub.streaming(bob, print):
                    pass

    drive(scenario())


@pytest.mark.slow
def test_endless_training_stops_with_run(tmp_path: Path) -> None:
    endless = FEDAVG.replace("cohort = 2", "cohort = 2\ndeadline = 5.0") + "epochs = 1000000000\n"

    async def scenario() -> None:
        async with federation(tmp_path, TWO, processes=True) as fed:
            view = await fed.end(await fed.submit(endless))
            assert view.status == "failed" and "0 of 2 invited parties contributed" in view.cause
            assert fed.hub.metrics.failures.value("QuorumNotReached") == 1
            workers: Any = [fed.workers[name] for name in fed.names]
            await fed.until(lambda: not any(pool._started for pool in workers), "they end")

    drive(scenario(), 120.0)


@pytest.mark.slow
def test_cpu_limit_kills_busy_worker() -> None:
    process = subprocess.run([sys.executable, "-c", BUSY_LOOP_SCRIPT], timeout=60, check=False)
    assert process.returncode == -signal.SIGXCPU
