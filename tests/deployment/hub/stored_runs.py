"""Adds runs directly to a hub's database, to fill its listings."""

from __future__ import annotations

from typing import Any

from hansa.deployment.worker.description import describe
from tests.deployment.federation import PLAN, Federation

ADA, BOB = ("submitter", "ada"), ("submitter", "bob")
FEDAVG: Any = describe(PLAN.format(name="fedavg"))


def run_id(number: int) -> str:
    return f"{number:016x}"


def add_run(
    fed: Federation, number: int, owner: tuple[str, str] = ADA, hosts: tuple[str, ...] = (), at: float = 0.0
) -> str:
    """Insert a failed run into the hub's table, and return its ID."""
    table, run = fed.hub.runs.table, run_id(number)
    table.add(run, f"trial {number}", owner, FEDAVG, b"", at or 1000.0 + number)
    table.set(run, status="failed", cause="no quorum", ended=2000.0)
    for host in hosts:
        table.add_seat(run, host, host)
    return run
