"""Starts a run that is still in progress when a test intervenes."""

from __future__ import annotations

from typing import Any

from hansa.deployment.store import Record
from tests.deployment.federation import PLAN, Federation

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")


async def start_long_run(fed: Federation, **fields: Any) -> str:
    cohort = len(fields.get("parties", fed.names))
    plan = FEDAVG.replace("rounds = 3", "rounds = 400").replace("cohort = 2", f"cohort = {cohort}")
    run = await fed.submit(plan, **fields)
    await fed.until(lambda: get_record(fed, run).round, "it runs")
    return run


def get_record(fed: Federation, run: str) -> Record:
    record = fed.hub.runs.table.get(run)
    assert record is not None
    return record
