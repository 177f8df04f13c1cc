"""Plans for the hub's tests, and functions that follow a run's progress at the hub."""

from __future__ import annotations

import asyncio
from typing import Any

from hansa.core.patterns.progress import decode_progress, read_codes
from hansa.core.protocol import Quarantined
from hansa.deployment.wire.worker_messages import Sent
from hansa.deployment.worker.inline import InlineWorker
from tests.deployment.federation import PLAN, Federation

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
"""For a federation of two nodes."""
LONG = FEDAVG.replace("rounds = 3", "rounds = 400")

QUARANTINE_PLAN = (
    PLAN.format(name="fedavg").replace("rounds = 3", "rounds = 2000")
    + '[[aggregation]]\nname = "quarantine"\n[[aggregation]]\nname = "median"\n'
)


async def wait_for_round(fed: Federation, run: str, number: int) -> None:
    """Wait until a run reaches round ``number``."""
    await fed.until(lambda: (get_record(fed, run).round or 0) >= number, f"round {number}")


def get_record(fed: Federation, run: str) -> Any:
    record = fed.hub.runs.table.get(run)
    assert record is not None
    return record


def get_answers(fed: Federation, run: str) -> list[str]:
    return [seat.answer for seat in fed.hub.runs.table.seats(run)]


async def wait_for_verdict(
    fed: Federation, run: str, after: int, party: str = "", quarantined: bool = True
) -> tuple[int, str]:
    """Wait for a round after ``after`` in which a party is in quarantine, or is not; return both."""
    while True:
        for event in fed.hub.runs.table.events(run, 0, 10**6):
            report = None if event.progress is None else decode_progress(event.progress)
            if report is not None and report.round > after:
                for name, verdict in report.verdicts.items():
                    if party in ("", name) and isinstance(read_codes(report).get(name), Quarantined) == quarantined:
                        assert quarantined or not verdict.reason
                        return report.round, name
        await asyncio.sleep(0.2)


async def start_long_run(fed: Federation, **fields: Any) -> str:
    cohort = len(fields.get("parties", fed.names))
    plan = FEDAVG.replace("rounds = 3", "rounds = 400").replace("cohort = 2", f"cohort = {cohort}")
    run = await fed.submit(plan, **fields)
    await fed.until(lambda: get_record(fed, run).round, "it runs")
    return run


def freeze(monkeypatch, party, after=0):
    """Silence a party's current worker from its send number ``after`` on; return an event that is set then."""
    report, frozen, sends = InlineWorker._report, asyncio.Event(), iter(range(1 << 30))

    def count_sends(self, message):
        if isinstance(message, Sent) and self._party.name == party and next(sends) == after:
            self._receive = None
            frozen.set()
        report(self, message)

    monkeypatch.setattr(InlineWorker, "_report", count_sends)
    return frozen
