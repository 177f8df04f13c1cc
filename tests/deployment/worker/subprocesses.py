"""Starts workers as real subprocesses, and collects their reports."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from hansa.core.message import Message
from hansa.deployment.wire.worker_messages import Lost, Ready, Setup
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.process import Workers
from tests.deployment.worker.baselines import PLANS
from tests.deployment.worker.cases import DATA
from tests.processes import exits

ROOT = Path(__file__).resolve().parents[3]
CHILD = (sys.executable, "-m", "tests.deployment.worker.child")
TIMEOUT = 20.0


def processes(spares: int = 0) -> Workers:
    return Workers(CHILD, environment={"PYTHONPATH": f"{ROOT}:{ROOT / 'src'}"}, spares=spares)


def setup(folder: Path, **changes: object) -> Setup:
    fedavg = PLANS["fedavg"]
    names: dict[str, tuple[str, ...]] = {"server": ("server",), "client": tuple(DATA.names)}
    fields: dict[str, object] = {
        "run": "run", "party": "client-0", "role": "client", "plan": fedavg.to_toml(), "rosters": names,
        "data": {"party": 0}, "spool": str(folder), "inline": 1 << 16,
    }  # fmt: skip
    return Setup(**{**fields, **changes})  # type: ignore[arg-type]


class Collector:
    """Collects a worker's reports."""

    def __init__(self) -> None:
        self.reports: list[Message | Lost] = []
        self.updated = asyncio.Event()

    def __call__(self, report: Message | Lost) -> None:
        self.reports.append(report)
        self.updated.set()

    async def until(self, kind: type[Message] | type[Lost]) -> Message | Lost:
        async with asyncio.timeout(TIMEOUT):
            while True:
                for report in self.reports:
                    if isinstance(report, kind):
                        return report
                self.updated.clear()
                await self.updated.wait()


async def run_and_preload(workers: Workers, plan: str, folder: Path, **changes: object) -> None:
    """Start and stop a party of a plan, and wait until the pool has prepared for further runs of that kind."""
    described = await workers.describe(plan)
    collector = Collector()
    worker = await workers.start(setup(folder / "spool", plan=described.plan, **changes), collector)
    await collector.until(Ready)
    await worker.stop()
    await asyncio.gather(*workers._preload_tasks)


def has_exited(pid: int) -> bool:
    """Return whether a process has exited, or does so within the timeout."""
    return exits(pid, TIMEOUT)


def run(test: Callable[[Any], Awaitable[None]], workers: Workers | InlineWorkers | None = None) -> None:
    async def run_and_close() -> None:
        started = workers or processes()
        try:
            await test(started)
        finally:
            await started.close()

    asyncio.run(run_and_close())
