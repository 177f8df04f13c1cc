"""Hub failover: when the leader fails, its runs finish on the standby with the same result."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path

import pytest

from bench.deployment.failover import HubPair, follow_to_end, inject_faults, start_hub_pair
from bench.deployment.postgresql import Cluster
from hansa.deployment.transport.hub_client import calling
from tests.deployment.s3 import bucket

pytestmark = pytest.mark.slow


async def time_to_next_round(pair: HubPair, run: str, since: float) -> float:
    """Return the seconds from ``since`` to the run's next round."""
    async with calling(pair.operator) as hub:
        async for event in hub.events(run):
            if event.kind == "round" and event.time > since:
                return event.time - since
    raise AssertionError("the run ended without another round")


def test_run_survives_leader_kill_leader_pause_and_database_restart(postgresql: Cluster, tmp_path: Path) -> None:
    def step_downs() -> int:
        return (tmp_path / "hub.log").read_text().count('reason="PostgreSQL database')

    async def scenario() -> None:
        async with start_hub_pair(tmp_path, postgresql.fresh()) as pair:
            reference = await follow_to_end(pair, await pair.submit())
            (seconds,) = await inject_faults(pair, 1, reference, pair.kill)
            assert seconds < 30  # on a busy machine; bench/deployment/failover.py measures it
            await pair.ready()
            rounds: asyncio.Queue[float] = asyncio.Queue()
            run = await pair.submit()
            ending = asyncio.ensure_future(follow_to_end(pair, run, rounds))
            await rounds.get()
            paused, since = pair.leader, time.time()
            await pair.pause()
            assert await time_to_next_round(pair, run, since) < 30
            # The nodes have left the paused hub, which believes that it leads when it wakes.
            stepped_down = step_downs()
            os.kill(paused.pid, signal.SIGCONT)
            assert await ending == reference
            # Its reason varies: the fencing check, or a session that the database ended during the pause.
            async with asyncio.timeout(120):
                while step_downs() == stepped_down:  # noqa: ASYNC110 - polls another process's log
                    await asyncio.sleep(0.05)
            # The database ends too, and comes back: so does a hub.
            ending = asyncio.ensure_future(follow_to_end(pair, await pair.submit(), rounds := asyncio.Queue()))
            await rounds.get()
            postgresql.stop(signal.SIGQUIT)
            await asyncio.to_thread(postgresql.start)
            assert await ending == reference
        log = (tmp_path / "hub.log").read_text()
        assert "Traceback" not in log

    asyncio.run(scenario())


def test_run_survives_loss_of_leader_spool_with_s3_replica(
    postgresql: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with start_hub_pair(tmp_path / "fed", f"{postgresql.fresh()} s3://hearts/frames", rounds=5) as pair:
            reference = await follow_to_end(pair, await pair.submit())
            rounds: asyncio.Queue[float] = asyncio.Queue()
            ending = asyncio.ensure_future(follow_to_end(pair, await pair.submit(), rounds))
            await rounds.get()
            os.kill(pair.leader.pid, signal.SIGSTOP)  # so that the other hub never sees the folder
            # The leader's worker still runs and may add a file, so the folder must go in one atomic step.
            (tmp_path / "fed" / "hub" / "spool").rename(tmp_path / "lost-spool")
            await pair.kill()
            assert await ending == reference

    (tmp_path / "fed").mkdir()
    with bucket(tmp_path / "s3") as served:
        for name, value in served.variables.items():
            monkeypatch.setenv(name, value)
        asyncio.run(scenario())
