"""Runs a ``DeployedParty`` in isolation, with small messages and a record of what it reports."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

from hansa.core.message import Message
from hansa.core.party import Named, Party
from hansa.core.protocol import Role, sent_by
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.deployment.process.spool import Spool
from hansa.deployment.wire.bodies import store_message
from hansa.deployment.wire.worker_messages import Body, Delivery, Ended, Failed, Setup, Stepped
from hansa.deployment.worker.journal import Journal
from hansa.deployment.worker.party import DeployedParty, Runtime
from hansa.deployment.worker.setup import EMPTY

Program = Callable[[Party], Coroutine[Any, Any, Any]]
TIMEOUT = 5.0


class Ask(Message, frozen=True):
    tag = "test.ask/1"
    discloses = "nothing"
    number: int = 0


class Part(Message, frozen=True):
    tag = "test.part/1"
    discloses = "nothing"
    number: int = 0
    values: Tensor | None = None

    @property
    def round(self) -> int:
        return self.number


class State(Message, frozen=True):
    tag = "test.state/1"
    discloses = "nothing"
    number: int = 0
    times: list[float] = []
    seen: float = 0.0


class Harness:
    """Hosts one party: a test feeds it messages and inspects its reports."""

    def __init__(
        self, folder: Path, program: Program, starts: bool = True, inline: int = 1 << 16, journal: Journal | None = None,
        max_reports: int | None = None, ticks: Iterator[float] | None = None, first: Setup | None = None,
    ) -> None:  # fmt: skip
        self.role = Role(
            program,
            sent_by("role", "other", kinds=(Ask, Part)),
            starts=starts,
            invitations=() if starts else (Ask,),
            saves=State,
            multi_party=not starts,
            owns_data=not starts,
        )
        self.first = first or Setup(
            "run", "me", "role", "", {"role": ("me", "you"), "other": ("them",)}, {}, str(folder), inline
        )
        self.journal = journal or Journal()
        self.reports: list[Message] = []
        self.max_reports = max_reports
        self.spool = Spool(folder)
        self.n_deliveries = max((delivery.number for delivery in self.journal.deliveries), default=0)
        runtime = Runtime(self.receive, self.drained, self.work, ticks.__next__ if ticks else lambda: 0.0)
        rosters = {name: Named(names) for name, names in self.first.rosters.items()}
        self.party = DeployedParty(self.journal.setup(self.first), self.role, EMPTY, rosters, Key.root(0), runtime)

    def receive(self, report: Message) -> None:
        # Simulate a crash: later reports are not journaled.
        if self.max_reports is None or len(self.reports) < self.max_reports:
            self.reports.append(report)
            self.journal.record(report)

    async def drained(self) -> None:
        await asyncio.sleep(0)

    async def work(self, function: Callable[..., Any], *arguments: object) -> Any:
        await asyncio.sleep(0)
        return function(*arguments)

    def give(self, message: Message | bytes, sender: str = "you") -> None:
        self.n_deliveries += 1
        if isinstance(message, bytes):
            body = Body("?", len(message), message)
        else:
            body = store_message(message, self.first.inline, self.spool)
        delivery = Delivery(self.n_deliveries, sender, body)
        self.journal.received(delivery)
        self.party.deliver(delivery)

    async def until(self, kind: type[Message], times: int = 1) -> None:
        """Run the party until it has sent ``times`` reports of ``kind``, or has crashed."""
        running = asyncio.ensure_future(self.party.run())
        try:
            async with asyncio.timeout(TIMEOUT):
                while len(self.reports_of(kind)) < times and (
                    self.max_reports is None or len(self.reports) < self.max_reports
                ):
                    assert not running.done() or running.exception() is None
                    await asyncio.sleep(0)
        finally:
            running.cancel()
            await asyncio.wait([running])

    def reports_of(self, kind: type[Message]) -> list[Any]:
        return [report for report in self.reports if isinstance(report, kind)]

    @property
    def kinds(self) -> str:
        """The kinds of all reports, as one string."""
        return " ".join(
            report.step.kind if isinstance(report, Stepped) else type(report).__name__.lower()
            for report in self.reports
        )

    @property
    def failure(self) -> Failed:
        (failed,) = self.reports_of(Failed)
        assert isinstance(failed, Failed)
        return failed


def run(harness: Harness, kind: type[Message] = Ended, times: int = 1) -> Harness:
    asyncio.run(harness.until(kind, times))
    return harness
