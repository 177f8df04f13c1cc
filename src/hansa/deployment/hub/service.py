"""The hub's gRPC service: five methods, each of which first authenticates and authorizes the caller.

The *caller* is the holder of the TLS certificate. The *actor* (``who``) is the identity whose rights apply: the caller
itself, or the logged-in user for whom an operator's console calls; see :mod:`.authentication`.

``Call`` carries every request that has a single response, and ``Service._answer`` dispatches on its class. ``Submit``
uploads a plan with files, ``Watch`` and ``Fetch`` stream a run's events and files, and ``Link`` is a node's persistent
connection. ``Call`` returns an error as a response, whereas the four streaming methods abort the RPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator
from hashlib import sha256
from typing import Final, final

import grpc
import grpc.aio

from hansa.core.codes import Code, encode_code
from hansa.core.message import Message, decode, encode
from hansa.core.party.intake import ModelOffer
from hansa.core.plurals import format_count
from hansa.crypto.attestation import bound_data
from hansa.deployment.guard.policy.attestation import evidence_from
from hansa.deployment.hub import membership
from hansa.deployment.hub.authentication import Authenticator, Context, Interrupter, describe_internal_error
from hansa.deployment.hub.authorization import Resource, allow, may, refuse
from hansa.deployment.hub.event_stream import stream_events
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.model_upload import ModelUpload
from hansa.deployment.hub.pagination import page
from hansa.deployment.hub.reports.summaries import Summaries
from hansa.deployment.hub.result_access import Access, list_results
from hansa.deployment.hub.run_folders import RunFolders
from hansa.deployment.identity.certificates import Certificate
from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.identity.oidc_users import Actor, describe_actor
from hansa.deployment.process.address import Address
from hansa.deployment.process.background import spawn
from hansa.deployment.process.listeners import require_free
from hansa.deployment.process.rate_limit import Rates
from hansa.deployment.store import Record
from hansa.deployment.store.tables.health_reports import HealthTable
from hansa.deployment.transport import rpc
from hansa.deployment.transport.handshake import lanes_received, read_hello, welcome
from hansa.deployment.transport.idle_connections import IdleConnections
from hansa.deployment.transport.tunnel import FILES_PER_TUNNEL, serve_tunnel
from hansa.deployment.wire import api, events, packets
from hansa.deployment.wire.catalogue import ListNodes
from hansa.deployment.wire.charges import ReadHistory
from hansa.deployment.wire.fleet_releases import (
    UPLOAD_NAME,
    FindServed,
    NextModel,
    ReadModelBlob,
    ReleaseFile,
    ReleaseRound,
)
from hansa.deployment.wire.health import HealthList, ListHealth, ReportHealth
from hansa.deployment.wire.releases import DecideRelease, ListHeld, ReleaseLog
from hansa.deployment.wire.results import ListResults
from hansa.deployment.wire.summaries import SummarizeRuns
from hansa.errors import ConfigError, HansaError, IdentityError, LinkError, NotAuthorized

MAX_ATTESTATIONS_PER_MINUTE: Final = 30
"""Rate limit on attestation requests per node and minute; each spawns a process."""
MAX_RENEWALS_PER_MINUTE: Final = 10
"""Rate limit on certificate renewals per member and minute. An honest member renews days apart."""
MAX_COORDINATORS_PER_MINUTE: Final = 60
"""Rate limit on coordinators' certificates per submitter and minute. Each submission of a driver needs one."""
MAX_HEALTH_REPORTS_PER_MINUTE: Final = 10
"""Rate limit on health reports per node and minute; each is written to the disk."""
MAX_DECISIONS_PER_MINUTE: Final = 120
"""Rate limit on decisions about held results per node and minute; each is written to the disk."""
MAX_FETCHES_PER_MINUTE: Final = 60
"""Rate limit on fetches per member and minute, counted separately per console. Each blocks the hub on an audit write."""


@final
class Service:
    """The hub's gRPC service."""

    def __init__(self, hub: Hub, connections: IdleConnections) -> None:
        self._hub = hub
        self._connections = connections
        self._auth = Authenticator(hub, connections)
        self._folders = RunFolders(hub)
        self._summaries = Summaries(hub.runs.table, hub.clock)

        # Rate limits.
        limits = hub.settings.limits
        self._enrolments = Rates(limits.enrolments_per_minute, hub.clock)
        self._streams = Rates(limits.connections_per_minute, hub.clock)
        self._renewals = Rates(MAX_RENEWALS_PER_MINUTE, hub.clock, "member")
        self._coordinators = Rates(MAX_COORDINATORS_PER_MINUTE, hub.clock, "member")
        self._attestations = Rates(MAX_ATTESTATIONS_PER_MINUTE, hub.clock, "member")
        self._health_reports = Rates(MAX_HEALTH_REPORTS_PER_MINUTE, hub.clock, "member")
        self._decisions = Rates(MAX_DECISIONS_PER_MINUTE, hub.clock, "member")
        self._fetches = Rates(MAX_FETCHES_PER_MINUTE, hub.clock, "member")

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handlers of the five methods, which exchange raw byte frames."""
        return grpc.method_handlers_generic_handler(
            rpc.SERVICE,
            {
                "Call": grpc.unary_unary_rpc_method_handler(self.call),
                "Submit": grpc.stream_unary_rpc_method_handler(self.submit),
                "Watch": grpc.unary_stream_rpc_method_handler(self.watch),
                "Fetch": grpc.unary_stream_rpc_method_handler(self.fetch),
                "Link": grpc.stream_stream_rpc_method_handler(self.link),
            },
        )

    async def call(self, frame: bytes, context: Context) -> bytes:
        """Handle a unary request. Errors are returned as ``Problem`` responses."""
        caller = None
        try:
            caller = self._auth.find_expired_caller(context)
            if caller is not None:
                answer: Message = self._renew_expired(caller, frame, context)
            else:
                caller = self._auth.authenticate(context)
                answer = await self._answer_member(caller, frame, context)

            # Make the effect durable before acknowledging it.
            self._hub.database.commit()
        except HansaError as error:
            self._auth.record_refusal(caller, context, error)
            kind, _, description = rpc.error_text(error).partition(": ")
            code = error.code if isinstance(error.code, Code) else None
            answer = api.Problem(kind, description, encode_code(code))
        except Exception as error:
            self._hub.log.failed("internal error in RPC", error, peer=None if caller is None else caller.identity.name)
            answer = api.Problem("LinkError", describe_internal_error(error))

        return encode(answer)

    async def _answer_member(self, caller: Certificate, frame: bytes, context: Context) -> Message:
        """Decode the request of an authenticated caller, find out for whom it acts, and answer it."""
        request = decode(frame, api.REQUESTS, packets.MAX_PACKET)

        who = self._auth.find_actor(caller, context)
        if who is not caller and not isinstance(request, api.DELEGABLE):
            refuse(caller.identity.kind, caller.identity.name, "represent", "member")

        return await self._answer(caller, who, request, self._connections.address_of(context))

    def _renew_expired(self, expired: Certificate, frame: bytes, context: Context) -> api.Certified:
        """Answer a caller whose certificate is in its grace period, and who may ask for nothing but a renewal."""
        request = decode(frame, api.REQUESTS, packets.MAX_PACKET)
        if not isinstance(request, api.Renew):
            raise IdentityError(f"the certificate of {expired.identity} has expired, and must be renewed first")

        self._renewals.count(expired.identity.name, "renewals")
        return self._hub.renew_expired(expired, request, self._connections.address_of(context))

    async def submit(self, _: object, context: Context) -> bytes:
        """Handle the submission of a plan whose input model files follow in chunks, or the release of a model file."""
        who = await self._auth.authenticate_or_abort(context)
        read = rpc.reader(context.read)
        limits = self._hub.settings.limits
        async with self._auth.abort_on_error(who, context), self._auth.while_valid(who):
            request = decode(await read() or b"", (api.Submit, ReleaseFile), packets.MAX_PACKET)
            owner = f"{who.identity.kind} {who.identity.name}"

            # The response's initial metadata, which states the size limit, is the signal to send the files.
            size_limit = (rpc.LARGEST, str(limits.max_message_size))
            files = ModelUpload(
                request_files=lambda wanted: context.send_initial_metadata(
                    (size_limit, (rpc.WANTED, ",".join(wanted)))
                ),
                read=read,
                spool=self._hub.spool,
                mailbox=self._hub.mailbox,
                owner=owner,
                max_file_bytes=limits.max_message_size,
                spool_bytes=limits.spool,
            )
            if isinstance(request, ReleaseFile):
                answer = await self._release_file(who, request, files)
            else:
                assert isinstance(request, api.Submit)
                answer = await self._submit_run(who, request, files)
            self._hub.database.commit()

            return encode(answer)

        return b""  # the caller has gone

    async def _submit_run(
        self, who: Certificate, request: api.Submit, files: ModelUpload | None = None
    ) -> api.Submitted:
        """Authorize a submission, queue its run, and record it in the audit log."""
        kind = who.identity.kind
        name = who.identity.name
        allow(kind, name, "submit", Resource("run", (kind, name)))
        membership.record_visit(self._hub.members, who, self._hub.clock())
        run = await self._hub.runs.submit((kind, name), request, files)
        self._hub.record("submitted", who, run=run, name=request.name)

        return api.Submitted(run)

    async def _release_file(self, who: Certificate, request: ReleaseFile, upload: ModelUpload) -> api.Submitted:
        """Receive an operator's model for devices, and release it."""
        allow(who.identity.kind, who.identity.name, "release", Resource("run"))

        _, files = await upload.receive("", {UPLOAD_NAME: request.digest})
        try:
            offer = decode(self._hub.mailbox.frame(files[UPLOAD_NAME]), ModelOffer)
        finally:
            upload.release(files)

        return api.Submitted(self._hub.fleet_releases.release_file(request.name, offer, describe_actor(who)))

    async def watch(self, frame: bytes, context: Context) -> None:
        """Stream a run's events as they occur."""
        async with self._auth.authenticated_stream(context) as (_, who):
            request = decode(frame, api.ReadEvents, packets.MAX_PACKET)
            record = self._get_authorized_run(who, request.run, "watch")

            # The other kinds of event are the run's logs, which may quote a party's errors.
            may_see_logs = may(who.identity.kind, who.identity.name, "see", Resource("logs", record.owner))
            async for event in stream_events(self._hub.runs, request, who.identity):
                if may_see_logs or event.kind in ("status", "round"):
                    await context.write(encode(event))

    async def fetch(self, frame: bytes, context: Context) -> None:
        """Stream a run's files in sequence."""
        async with self._auth.authenticated_stream(context) as (caller, who):
            request = decode(frame, api.Fetch, packets.MAX_PACKET)

            record = self._get_authorized_run(who, request.run, "fetch", "metrics")
            access = Access.of(who.identity.kind, who.identity.name, self._to_resource(record, "model"))
            with_model = request.model and access.result
            holds = self._hub.runs.holds
            if holds.hides(record.run, who.identity):
                if with_model and record.status == "completed":
                    raise NotAuthorized.from_code(holds.explain(record.run, (who.identity.kind, who.identity.name)))
                with_model = False

            self._fetches.count(f"{caller.identity.name} {who.identity.name}", "fetches")
            self._hub.record("fetched", who, run=record.run, model=with_model, through=_name_console(caller, who))

            with_report = rpc.NO_REPORT not in list(context.invocation_metadata() or ())
            export = self._folders.export(record, who.identity, access, with_models=with_model, with_report=with_report)
            async with export as paths:
                for path in paths:
                    with path.open("rb") as file:
                        async for part in rpc.file_parts(path.name, file):
                            await context.write(part)

    async def link(self, _: object, context: Context) -> None:
        """Serve a node's persistent bidirectional stream."""
        hub = self._hub
        node = await self._auth.authenticate_or_abort(context)
        kind = node.identity.kind
        name = node.identity.name

        async with self._auth.abort_on_error(node, context):
            allow(kind, name, "link", Resource("link", (kind, name)))
            if hub.draining:
                raise LinkError("the hub is shutting down; retry later")
            if not hub.connected(name) and hub.nodes() >= hub.settings.limits.connections:
                raise LinkError(f"the hub has {format_count(hub.nodes(), 'node')} connected, which is its limit")
            self._streams.count(self._connections.address_of(context), "streams")

            hello = await read_hello(rpc.reader(context.read))
            interrupter = Interrupter()
            async with hub.stream(node, hello, interrupter.close) as link:
                try:
                    answer = welcome(hub.authority.federation, hub.clock(), link)
                    await context.write(encode(answer))
                    received = lanes_received(hello, link)
                    await link.serve(rpc.reader(context.read), context.write, received)
                except asyncio.CancelledError:
                    if not interrupter.reason:
                        raise  # the node disconnected
                    raise LinkError(interrupter.reason) from None

    # Unary requests.

    async def _answer(self, caller: Certificate, who: Actor, request: Message, address: str) -> Message:
        """Authorize a request and carry it out. ``address`` is the caller's network address."""
        through = _name_console(caller, who)
        match request:
            case api.Submit():
                return await self._submit_run(caller, request)
            case api.Greet() | api.Attest() | api.Enrol() | api.Renew():
                return await self._answer_about_identity(caller, who, request, address)
            case api.EnrolCoordinator():
                return self._enrol_coordinator(caller, request)
            case api.ListRuns() | ListResults() | SummarizeRuns():
                return await self._read_runs(who, request)
            case api.ReadCheckpoint():
                node = who.identity
                allow(node.kind, node.name, "link", Resource("link", (node.kind, node.name)))
                record = self._get_authorized_run(who, request.run, "see")
                return await self._hub.runs.checkpoints.read(record, node.name, request)
            case ReadHistory():
                kind, name = who.identity.kind, who.identity.name
                allow(kind, name, "link", Resource("link", (kind, name)))
                return self._hub.runs.node_history.read(name, request)
            case ListHeld() | DecideRelease() | ReleaseLog():
                return self._answer_about_holds(who, request)
            case api.StopRun() | api.ReleaseParty() | api.ResumeRun() | api.ForgetRun():
                return self._control_run(who, request, through)
            case api.Invite() | api.CancelInvitation() | api.Revoke() | api.RecordBackup():
                return await self._administer(who, request, through)
            case ListNodes() | api.ListMembers() | api.ListCredentials():
                return self._read_members(who, request)
            case ReportHealth() | ListHealth():
                return self._answer_about_health(who, request)
            case ReleaseRound() | FindServed() | NextModel() | ReadModelBlob():
                return await self._answer_about_fleets(who, request)
        raise ConfigError(f"{type(request).__name__} is not a unary request")

    def _enrol_coordinator(self, caller: Certificate, request: api.EnrolCoordinator) -> api.Certified:
        """Certify a coordinator for a member who may submit runs."""
        kind = caller.identity.kind
        name = caller.identity.name
        allow(kind, name, "submit", Resource("run", (kind, name)))

        self._coordinators.count(name, "coordinators")
        return self._hub.enrol_coordinator(caller, request)

    def _answer_about_holds(self, who: Actor, request: ListHeld | DecideRelease | ReleaseLog) -> Message:
        """List the results that wait for a node's owner, or apply that owner's decision on a result or a log."""
        kind = who.identity.kind
        name = who.identity.name
        allow(kind, name, "link", Resource("link", (kind, name)))

        holds = self._hub.runs.holds
        if isinstance(request, ListHeld):
            return holds.list_held(name, request)

        self._decisions.count(name, "decisions on results")
        if isinstance(request, ReleaseLog):
            run = self._get_authorized_run(who, request.run, "see").run
            self._hub.record("log-released", who, run=run, sha256=sha256(request.text.encode()).hexdigest())
            self._hub.runs.run_events.record(run, events.LogReleased(run, request.text), party=name)
            return api.Done()

        result = holds.decide(name, request)
        outcome = "result-released" if request.release else "result-withheld"
        self._hub.record(outcome, who, run=result.run, sha256=result.digest)
        return api.Done()

    async def _answer_about_fleets(
        self, who: Actor, request: ReleaseRound | FindServed | NextModel | ReadModelBlob
    ) -> Message:
        """Release a model for an operator, or give a node a release. Any node may be a gateway, and releases are public."""
        kind = who.identity.kind
        name = who.identity.name
        releases = self._hub.fleet_releases

        if isinstance(request, FindServed):
            allow(kind, name, "submit", Resource("run", (kind, name)))
            return releases.list_served(request.population)

        if isinstance(request, ReleaseRound):
            allow(kind, name, "release", Resource("run"))
            if request.run:
                releases.release(request.run, describe_actor(who), round=request.round)
            return releases.list_scored_models()

        allow(kind, name, "link", Resource("link", (kind, name)))
        if isinstance(request, NextModel):
            return await releases.wait_for_next(request.after, request.seconds)
        return releases.read_blob(request.sha256, request.part)

    def _answer_about_health(self, who: Actor, request: ReportHealth | ListHealth) -> Message:
        """Store a node's health report, or list the reports of all nodes."""
        kind = who.identity.kind
        name = who.identity.name
        reports = HealthTable(self._hub.database)

        if isinstance(request, ListHealth):
            allow(kind, name, "see", Resource("member"))
            return HealthList(reports.all())

        allow(kind, name, "link", Resource("link", (kind, name)))
        self._health_reports.count(name, "health reports")
        if not is_coordinator_name(name):  # no operator looks after a submitter's machine
            reports.put(name, request, self._hub.clock())
        return api.Done()

    async def _answer_about_identity(
        self, caller: Certificate, who: Actor, request: api.Greet | api.Attest | api.Enrol | api.Renew, address: str
    ) -> Message:
        """Answer a greeting, prove the hub's own identity by attestation, or issue the caller a certificate."""
        hub = self._hub
        kind = who.identity.kind
        name = who.identity.name

        match request:
            case api.Greet():
                return api.Greeting(
                    federation=who.identity.federation,
                    software=packets.SOFTWARE,
                    protocol=packets.PROTOCOL,
                    oldest=packets.PROTOCOL,
                    time=hub.clock(),
                    name=name,
                    kind=kind,
                )
            case api.Attest():
                allow(kind, name, "link", Resource("link", (kind, name)))
                self._attestations.count(name, "attestation requests")

                digest = ""
                if request.run:
                    digest = self._get_authorized_run(who, request.run, "see").described.summary.digest
                report_data = bound_data(request.nonce, hub.credentials.certificate.tls, digest)
                return await evidence_from(hub.settings.attestation.program, report_data)
            case api.Enrol():
                self._enrolments.count(address, "enrolments")
                allow(kind, name, "enrol", Resource("invitation", (kind, name)))
                return hub.enrol(caller, request)
            case api.Renew():
                allow(kind, name, "renew", Resource("member", (kind, name)))
                self._renewals.count(name, "renewals")
                return hub.renew_member(caller, request)

    async def _read_runs(self, who: Actor, request: api.ListRuns | ListResults | SummarizeRuns) -> Message:
        """List or summarize the runs, or list one run's results, as far as ``who`` may see them."""
        kind = who.identity.kind
        name = who.identity.name

        match request:
            case api.ListRuns():
                return page(self._hub.runs, kind, name, request)
            case ListResults():
                record = self._get_authorized_run(who, request.run, "see")
                access = Access.of(kind, name, self._to_resource(record, "model"))
                return list_results(record, self._hub.runs.table.seats(record.run), access)
            case SummarizeRuns():
                return await self._summaries.answer(
                    request,
                    may_see=lambda run: may(kind, name, "see", self._to_resource(run, "metrics")),
                    is_hidden=lambda run: self._hub.runs.holds.hides(run, who.identity),
                )

    def _control_run(
        self, who: Actor, request: api.StopRun | api.ReleaseParty | api.ResumeRun | api.ForgetRun, through: str | None
    ) -> Message:
        """Carry out a command on a run. ``through`` names the operator whose console sent it, for the audit log."""
        hub = self._hub
        member = f"{who.identity.kind} {who.identity.name}"

        match request:
            case api.StopRun():
                record = self._get_authorized_run(who, request.run, "stop")
                hub.runs.stop(record.run, describe_actor(who))
                hub.record("stopped", who, run=request.run, through=through)
                return api.Done()
            case api.ReleaseParty():
                record = self._get_authorized_run(who, request.run, "release")
                hub.runs.running.release(record, request.party, member)
                hub.record("released", who, run=request.run, name=request.party)
                return api.Done()
            case api.ResumeRun():
                record = self._get_authorized_run(who, request.run, "resume")
                parties = request.parties if isinstance(request, api.ResumeWithParties) else ()
                min_parties = request.min_parties if isinstance(request, api.ResumeWithParties) else None
                resumed_run = hub.runs.resume(record.run, describe_actor(who), parties=parties, min_parties=min_parties)
                hub.record(
                    "resumed",
                    who,
                    run=request.run,
                    going=resumed_run,
                    through=through,
                    parties=list(parties) or None,
                    min_parties=min_parties,
                )
                return api.Submitted(resumed_run)
            case api.ForgetRun():
                record = self._get_authorized_run(who, request.run, "forget")
                hub.forget(record.run, member)
                return api.Done()

    async def _administer(
        self,
        who: Actor,
        request: api.Invite | api.CancelInvitation | api.Revoke | api.RecordBackup,
        through: str | None,
    ) -> Message:
        """Change the members or invitations, or record a backup. ``through`` is as for :meth:`_control_run`."""
        kind = who.identity.kind
        name = who.identity.name

        match request:
            case api.Invite():
                allow(kind, name, "invite", Resource("invitation"))
                return self._hub.invite(request, describe_actor(who, with_kind=False), through=through)
            case api.CancelInvitation():
                allow(kind, name, "revoke", Resource("invitation"))
                self._hub.cancel_invitation(request, describe_actor(who, with_kind=False), through=through)
                return api.Done()
            case api.Revoke():
                allow(kind, name, "revoke", Resource("member"))
                await self._hub.revoke(request.name, describe_actor(who, with_kind=False), through=through)
                return api.Done()
            case api.RecordBackup():
                allow(kind, name, "record", Resource("audit"))
                self._hub.record("backed-up", who)
                return api.Done()

    def _read_members(self, who: Actor, request: ListNodes | api.ListMembers | api.ListCredentials) -> Message:
        """List the nodes' catalogue entries, the members, or their credentials."""
        hub = self._hub
        kind = who.identity.kind
        name = who.identity.name

        match request:
            case ListNodes():
                owner = (kind, name) if kind == "node" else None  # a node may see only its own entry
                allow(kind, name, "see", Resource("catalogue", owner))
                return hub.directory.list_nodes(kind, name, request)
            case api.ListMembers():
                allow(kind, name, "see", Resource("member"))
                return api.MemberList(tuple(hub.member_view(member) for member in hub.members.all()))
            case api.ListCredentials():
                allow(kind, name, "see", Resource("invitation"))
                return membership.list_credentials(hub.members, hub.authority.certificate_pem, hub.clock())

    # Authorization.

    def _get_authorized_run(self, who: Actor, run: str, verb: str, thing: str = "run") -> Record:
        """Return a run if ``who`` may ``verb`` its ``thing``: the run itself, or an output such as its metrics.

        A missing run raises the same error as a forbidden one, so that the error does not reveal which runs exist.

        Raises:
            NotAuthorized: the run does not exist, or permission is denied.
        """
        record = self._hub.runs.table.get(run)
        if record is None:
            refuse(who.identity.kind, who.identity.name, verb, thing)
        allow(who.identity.kind, who.identity.name, verb, self._to_resource(record, thing))
        return record

    def _to_resource(self, record: Record, thing: str = "run") -> Resource:
        """Return the authorization object for a run or its outputs. Only nodes that accepted the run are party to its outputs."""
        seats = self._hub.runs.table.seats(record.run)
        if thing == "run":
            parties = frozenset(seat.host for seat in seats)
        else:
            parties = frozenset(seat.host for seat in seats if seat.answer == "accepted")

        # A node that has left a resumed run must still see the result that it holds.
        parties |= frozenset(self._hub.runs.holds.list_holders(record.run))
        return Resource(thing, record.owner, parties)


def _name_console(caller: Certificate, who: Actor) -> str | None:
    """Return the operator whose console acts for ``who``, for the audit record; None if ``who`` called directly."""
    return None if who is caller else f"{caller.identity.kind} {caller.identity.name}"


@contextlib.asynccontextmanager
async def serving(hub: Hub, address: Address) -> AsyncIterator[Address]:
    """Serve on ``address`` and the tunnel's, for the duration of the context. Yield the address with the bound port.

    Raises:
        ConfigError: the address cannot be bound.
    """
    tunnel = hub.settings.tunnel
    files_each = 1 if tunnel.listen is None else FILES_PER_TUNNEL
    max_connections = rpc.reserve_connections(hub.settings.limits.connections, files_each=files_each)
    server = grpc.aio.server(options=rpc.server_options(max_connections))
    connections = IdleConnections(max_connections)
    server.add_generic_rpc_handlers((Service(hub, connections).handlers(),))

    hub.grace_period.refresh()
    port = await _bind(server, address, hub)
    await server.start()
    watcher = spawn("connections", connections.watch(port))
    refresher = spawn("certificate", hub.grace_period.keep_current())
    hub.address = Address(address.host, port)

    async with contextlib.AsyncExitStack() as stack:  # tunnels close last, so that they carry the goodbyes
        try:
            await stack.enter_async_context(
                serve_tunnel(tunnel, hub.address, connections.origins, max_connections, hub.log)
            )
            yield hub.address
        finally:
            watcher.cancel()
            refresher.cancel()
            await hub.drain()
            await server.stop(1.0)


async def _bind(server: grpc.aio.Server, address: Address, hub: Hub) -> int:
    """Bind the server's address, and return its port."""
    credentials = rpc.server_credentials(lambda: hub.credentials, get_anchors=lambda: hub.grace_period.anchors)
    with contextlib.suppress(RuntimeError):
        port = server.add_secure_port(str(address), credentials)
        if port != 0:
            return port

    # gRPC does not say why it failed, so bind the address again to find out.
    reason = os.strerror(errno.EADDRINUSE)
    try:
        await asyncio.to_thread(require_free, address)
    except ConfigError as error:
        reason = str(error)
    raise ConfigError(
        f"the hub cannot listen on {address}: {reason}; stop the process that uses it, or choose another local address"
    )
