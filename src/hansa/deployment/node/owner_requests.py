"""The owner's requests to a node's running programs. Each is delivered as a message and matched to its reply by number."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from typing import Final, final

from hansa.core.message import decode, encode, fields_of
from hansa.core.protocol import OWNER, PredictionRequest
from hansa.core.protocol.messages import ExportRequest, ExportStatus
from hansa.deployment.guard.egress import ActiveRun
from hansa.deployment.machine.supervisor import INLINE, Supervisor
from hansa.deployment.node.held_exports import HeldExport
from hansa.deployment.store import Mailbox
from hansa.deployment.store.tables.node_runs import NodeRunTable
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import ConfigError, MessageRefused

_LISTING_PATIENCE: Final = 3.0
"""Seconds that a list of held exports waits for a service, which answers only once it has aligned its rows."""


@final
class OwnerRequests:
    """The owner's requests that await a reply.

    Args:
        name: the node's name.
        active: the active runs.
        supervisor: executes the programs.
        mailbox: stores their large messages.
        runs: the stored runs, which have the names.
    """

    def __init__(
        self, name: str, active: Mapping[str, ActiveRun], supervisor: Supervisor, mailbox: Mailbox, runs: NodeRunTable
    ) -> None:
        self._runs = runs
        self._name = name
        self._active = active
        self._supervisor = supervisor
        self._mailbox = mailbox
        self._pending: dict[tuple[str, int], asyncio.Future[bytes]] = {}  # by run and request number
        supervisor.on_answer = self._on_answer

    async def ask(self, run: str, tag: str, frame: bytes) -> bytes:
        """Deliver a request to the node's program in a run, and return the reply's frame.

        Args:
            run: the run's ID or a unique prefix of it, or the name of a service or of its model.
            tag, frame: the request, whose ``round`` field the reply echoes.

        Raises:
            ConfigError: no such run is active here, or it does not accept this request.
            MessageError: the frame is not a valid request.
        """
        matching = self._find_runs(run)
        if len(matching) != 1:
            raise ConfigError(
                f"{len(matching)} active runs on this node match the prefix or name {run!r}; see: hansa runs"
            )

        (run,) = matching
        active_run = self._active[run]
        number = fields_of(frame).get("round")
        if tag not in active_run.discloses:  # Its keys are the tags of the plan's message classes.
            raise ConfigError(f"run {run} does not accept this request; its protocol must be prediction_service")
        if type(number) is not int or len(frame) > INLINE or (run, number) in self._pending:
            raise MessageRefused(f"invalid request: it needs a unique request number and at most {INLINE:,} bytes")

        return await self._deliver(run, self._list_parties(run), number, tag, frame)

    async def review_exports(self, run: str, *, accept: bool) -> list[HeldExport]:
        """Return the exports that the services hold; see :class:`~hansa.deployment.node.held_exports.ReviewExports`.

        Raises:
            ConfigError: an acceptance matches several services.
        """
        runs = self._find_runs(run) if run or accept else list(self._active)
        services = list(filter(self._is_service, runs))
        if accept and len(services) > 1:
            raise ConfigError(f"{len(services)} services on this node match the prefix {run!r}; see: hansa pending")

        reviews = [
            self._review_export(service, party, accept) for service in services for party in self._list_parties(service)
        ]
        return [export for export in await asyncio.gather(*reviews) if export is not None]

    async def _review_export(self, run: str, party: str, accept: bool) -> HeldExport | None:
        request = ExportRequest(secrets.randbits(62), accept)
        try:
            async with asyncio.timeout(None if accept else _LISTING_PATIENCE):
                frame = await self._deliver(run, [party], request.round, request.tag, encode(request))
        except TimeoutError:
            return HeldExport(run, version="", jumps="", is_accepted=False)

        status = decode(frame, ExportStatus)
        return HeldExport(run, status.version, status.jumps, status.is_accepted) if status.jumps else None

    def _list_parties(self, run: str) -> list[str]:
        """Return this node's parties in an active run."""
        return [party for party, host in self._active[run].spec.hosts.items() if host == self._name]

    async def _deliver(self, run: str, parties: Sequence[str], number: int, tag: str, frame: bytes) -> bytes:
        """Hand a request to the programs of some parties, and wait for the first reply with its number."""
        if run not in self._active:
            raise ConfigError(f"run {run} ended before it answered")

        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._pending[run, number] = future
        try:
            for party in parties:
                self._supervisor.deliver(run, OWNER, party, Body(tag, len(frame), frame))
            return await future
        finally:
            del self._pending[run, number]

    def forget(self, run: str) -> None:
        """Fail the pending requests of a finished run."""
        for (pending_run, _), future in self._pending.items():
            if pending_run == run and not future.done():
                future.set_exception(ConfigError(f"run {run} ended before it answered"))

    def _find_runs(self, run: str) -> list[str]:
        """Return the active runs with an ID prefix, or else the service with that name."""
        return [run_id for run_id in self._active if run and run_id.startswith(run)] or self._find_newest_service(run)

    def _find_newest_service(self, name: str) -> list[str]:
        """Return, for each submitter, the active service with this name that began last. Two mean that the name is ambiguous."""
        newest = {}
        for run in filter(self._is_service, self._active):
            offer = self._runs.offer(run)
            if offer.name in (name, f"{name}-service"):
                newest[offer.submitter] = run
        return list(newest.values())

    def _is_service(self, run: str) -> bool:
        return PredictionRequest.tag in self._active[run].discloses

    def _on_answer(self, run: str, body: Body) -> None:
        """Resolve a request with a program's reply. Drop the reply if the request is no longer pending."""
        frame = self._mailbox.frame(body)
        number = fields_of(frame).get("round")
        if not isinstance(number, int):
            return

        future = self._pending.get((run, number))
        if future is not None and not future.done():
            future.set_result(frame)
