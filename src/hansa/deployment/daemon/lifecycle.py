"""What both daemons do between their start and their end: ready files, health endpoints, traces and tasks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final, final

from hansa.core.platforms import replacing
from hansa.deployment.operations.notifications.notifier import is_node, sample_gauges
from hansa.deployment.process.address import Address
from hansa.deployment.process.background import spawn
from hansa.deployment.process.disk import reason
from hansa.deployment.process.http_server import HttpServer
from hansa.deployment.process.logs import Log
from hansa.deployment.process.tcp_proxy import Relay
from hansa.errors import StoreError
from hansa.monitoring.app import App
from hansa.monitoring.spans import AddSpan, SpanExporter

if TYPE_CHECKING:  # a node loads no hub
    from hansa.deployment.hub.hub import Hub
    from hansa.deployment.node.node import Node

SHUTDOWN_TIMEOUT: Final = 20.0
"""Timeout for a graceful shutdown, in seconds."""


@final
@dataclass(frozen=True)
class Started:
    """A daemon that has started.

    Args:
        federation: the federation's name.
        name: "hub", or the node's name.
        address: for a hub, its listening address with the bound port; for a node, the hub that it connected to.
        health: the address of the health and metrics endpoints; empty if they are disabled.
        gateway: the URL at which a gateway serves devices; empty for any other daemon.
    """

    federation: str
    name: str
    address: str
    health: str
    gateway: str = field(default="", kw_only=True)


OnStart = Callable[[Started], None]
"""A function that is called once a daemon has started."""


@contextlib.contextmanager
def export_traces(address: str, service: str) -> Iterator[AddSpan | None]:
    """Export spans to the trace collector at ``address``, if any, for the duration of the context."""
    if not address:
        yield None
        return

    exporter = SpanExporter(address, service)
    try:
        yield exporter.add
    finally:
        exporter.close()


async def run_until_either(work: Awaitable[None], failure: Awaitable[None], *background: Awaitable[None]) -> None:
    """Run all arguments concurrently until ``work`` or ``failure`` finishes, and then cancel the rest.

    A ``background`` task may return without ending the others, but an exception from any task ends them all and propagates.
    """
    work_task = asyncio.ensure_future(work)
    failure_task = asyncio.ensure_future(failure)
    tasks = [work_task, failure_task, *(spawn("other", awaitable) for awaitable in background)]
    try:
        while not (work_task.done() or failure_task.done()):
            done, _ = await asyncio.wait([task for task in tasks if not task.done()], return_when="FIRST_COMPLETED")
            for task in done:
                task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def raise_result(failure: Awaitable[StoreError]) -> None:
    """Wait for a storage failure, and raise it."""
    raise await failure


@contextlib.asynccontextmanager
async def serve_health(
    address: Address | None,
    explain_unready: Callable[[], list[str]],
    scrape: Callable[[], str],
    log: Log,
    relay: Relay | None = None,
) -> AsyncIterator[str]:
    """Serve health and metrics at ``address``, if any, for the duration of the context. Yield the bound address."""
    if address is None:
        yield ""
        return
    async with HttpServer(str(address), App(explain_unready, scrape), log=log, relay=relay) as server:
        yield server.address


def scrape_metrics(machine: Hub | Node) -> str:
    """Return a machine's metrics as text, after updating the gauges that are sampled at scrape time."""
    metrics = machine.metrics
    sample_gauges(machine)
    metrics.workers.set(machine.supervisor.programs())
    metrics.waiting.set(machine.mailbox.count())
    metrics.spool_bytes.set(machine.mailbox.count_message_bytes())
    metrics.spool_limit.set(machine.settings.limits.spool)

    if is_node(machine):
        for data in machine.settings.data:
            limit = machine.settings.policy.limit_of(data)
            if limit is not None:
                metrics.privacy_spent.set(machine.budgets.spent(data) / limit, data)

    return metrics.text()


def write_address(path: Path, text: str) -> None:
    """Write an address to a file, atomically, so that a process that waits for the file never reads a part of it."""
    try:
        with replacing(path, unique=True) as temporary:
            temporary.write_text(f"{text}\n", encoding="ascii")
    except OSError as error:
        raise StoreError(f"{path} cannot be written: {reason(error)}") from None


def remove_ready_file(path: Path | None) -> None:
    """Remove the ready file of an earlier start."""
    if path is not None:
        with contextlib.suppress(FileNotFoundError):
            path.unlink()
