"""An in-memory owner process: it journals its workers' reports, routes their messages, and can kill one worker."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any, Protocol

import hansa as hs
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.patterns.progress import AssessedProgress
from hansa.core.protocol import OBSERVER, Progress
from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.identity.signed_statements import sign_statement
from hansa.deployment.process.spool import Spool
from hansa.deployment.wire.bodies import read
from hansa.deployment.wire.worker_messages import (
    Body,
    Delivery,
    Dropped,
    Ended,
    Failed,
    Lost,
    Receiver,
    Result,
    Sent,
    Setup,
    Sign,
    Unusable,
)
from hansa.deployment.worker.journal import Journal

KEYS = SealingKeys.make()
"""The keys of the single machine that hosts all parties."""
TIMEOUT = 120.0
"""Timeout of a run, in seconds."""


class AnyWorker(Protocol):
    def give(self, delivery: Delivery) -> None: ...
    def signed(self, signature: bytes) -> None: ...
    async def stop(self, grace: float = 0.0) -> None: ...


class AnyWorkers(Protocol):
    async def start(self, setup: Setup, receive: Receiver) -> Any: ...
    async def close(self) -> None: ...


@dataclass
class PartyState:
    """The owner's state for one party."""

    first: Setup
    journal: Journal = field(default_factory=Journal)
    worker: AnyWorker | None = None
    reports: list[Message | Lost] = field(default_factory=list)
    n_deliveries: int = 0
    generation: int = 0


@dataclass(frozen=True)
class SentMessage:
    """A sent message: its sender, receiver, tag and digest."""

    sender: str
    to: str
    tag: str
    digest: str


class Owner:
    """Runs a plan with one worker per party.

    Args:
        plan: what runs.
        rosters: names by role.
        workers: inline or processes.
        folder: where the spools are.
        data: each party's binding.
        kill: a party and a number k: its worker is killed after k of its reports were journaled.
        inline: bytes above which a frame goes through the spool.
    """

    def __init__(
        self,
        plan: hs.Plan,
        rosters: Mapping[str, tuple[str, ...]],
        workers: AnyWorkers,
        folder: Path,
        data: Callable[[str], dict[str, Any]],
        kill: tuple[str, int] | None = None,
        inline: int = 1 << 16,
    ) -> None:
        self.workers = workers
        self.kill = kill
        self.killed = 0
        self.sent: list[SentMessage] = []
        self.progress: list[Progress] = []
        self.dropped: list[Dropped] = []
        self.failures: dict[str, Failed] = {}
        self.troubles: list[str] = []
        self.results: dict[str, Params | None] = {}
        self.spool = Spool(folder)
        self.done = asyncio.Event()
        self.tasks: set[asyncio.Task[None]] = set()
        self.names = dict(rosters)
        keys = {name: KEYS.public.sign for names in rosters.values() for name in names}
        self.parties = {
            name: PartyState(
                Setup(
                    "run",
                    name,
                    role,
                    plan.to_toml(),
                    self.names,
                    data(name),
                    str(folder),
                    inline,
                    keys=keys,
                    buffered=True,
                ),
                Journal(),
                None,
            )
            for role, names in rosters.items()
            for name in names
        }
        roles = plan.protocol.roles(plan.learner, plan.aggregation)
        self.starting = {name for role, names in rosters.items() if roles[role].starts for name in names}

    async def run(self) -> None:
        """Run until every self-starting party has finished, or a worker is unusable."""
        try:
            for name in self.parties:
                await self.start_worker(name)
            async with asyncio.timeout(TIMEOUT):
                await self.done.wait()
        finally:
            await self.workers.close()

    async def start_worker(self, name: str) -> None:
        state = self.parties[name]
        state.generation += 1
        generation = state.generation
        setup = state.journal.setup(state.first)
        known = {delivery.number for delivery in setup.deliveries}
        state.worker = await self.workers.start(setup, lambda report: self.receive(name, generation, report))
        for delivery in state.journal.deliveries:
            if delivery.number not in known:  # it arrived while the worker was starting
                state.worker.give(delivery)

    def receive(self, name: str, generation: int, report: Message | Lost) -> None:
        state = self.parties[name]
        if generation != state.generation:
            return
        if isinstance(report, Lost):
            self.restart_worker(name)
            return
        if isinstance(report, Sign):
            assert state.worker is not None
            state.worker.signed(sign_statement(KEYS, "run", name, report.label, report.digest))
            return
        state.reports.append(report)
        # Spool files are not freed, because tests may read them again.
        state.journal.record(report)
        if isinstance(report, Sent):
            self.deliver(name, report)
        elif isinstance(report, Dropped):
            self.dropped.append(report)
        elif isinstance(report, Failed):
            self.failures[name] = report
            self.finish(name, None)
        elif isinstance(report, Unusable):
            self.troubles.append(report.reason)
            self.done.set()
        elif isinstance(report, Ended) and report.result is not None:
            result, _ = read(report.result, [Result], self.spool)
            assert isinstance(result, Result)
            self.finish(name, result.params)
        if self.kill is not None and self.kill[0] == name and len(state.reports) == self.kill[1] and not self.killed:
            self.killed += 1
            self.restart_worker(name)

    def finish(self, name: str, params: Params | None) -> None:
        if name in self.starting:
            self.results[name] = params
            if self.starting <= self.results.keys():
                self.done.set()

    def restart_worker(self, name: str) -> None:
        """Kill a worker, and start its replacement from the journal."""
        state = self.parties[name]
        state.generation += 1
        worker, state.worker = state.worker, None

        async def restart() -> None:
            if worker is not None:
                await worker.stop()
            if not self.done.is_set() and name not in self.results:
                await self.start_worker(name)

        task = asyncio.get_running_loop().create_task(restart())
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def deliver(self, sender: str, sent: Sent) -> None:
        self.sent.append(SentMessage(sender, sent.to, sent.body.tag, self.digest(sent.body)))
        if sent.to == OBSERVER:
            kinds = [Progress, AssessedProgress]
            message, _ = read(sent.body, kinds, self.spool)
            assert isinstance(message, Progress)
            self.progress.append(message)
        else:
            self.post(sent.to, sender, sent.body)

    def post(self, to: str, sender: str, body: Body) -> Delivery:
        state = self.parties[to]
        state.n_deliveries += 1
        delivery = Delivery(state.n_deliveries, sender, body)
        state.journal.received(delivery)
        if state.worker is not None:
            state.worker.give(delivery)
        return delivery

    def digest(self, body: Body) -> str:
        frame = body.inline if body.inline is not None else self.spool.path(body.blob).read_bytes()
        return blake2b(frame, digest_size=12).hexdigest()

    @property
    def sent_counts(self) -> Counter[SentMessage]:
        """The number of times that each message was sent."""
        return Counter(self.sent)
