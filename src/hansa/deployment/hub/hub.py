"""The hub: a single process with a single port, to which nodes and users connect.

It manages members and runs, and relays end-to-end encrypted messages between parties. It also executes the programs
that plans place on it, usually the server's. All its state is persisted, so it can be killed at any time.

:class:`Hub` wires the services together, and itself handles membership, the nodes' connections and the routing of their
messages. The life cycle of runs is in :mod:`hansa.deployment.hub.runs`. These terms are used here:

- A *stream* is a node's open connection. Its *link* keeps the delivery state, and outlives each stream.
- A *parcel* is a queued message, and a *lane* is an ordered sequence of them. Parcels without a run are control messages.
- The *mailbox* holds the parcels until they are delivered, and the *spool* holds their large bodies as files.
- A *sealed* parcel is encrypted to its receiver, so the hub can only relay it.
- A node's *epoch* identifies its database, so it changes when the node is restored from a backup.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, final

import msgspec

from hansa.core.escaping import printable
from hansa.core.message import Message, decode, encode
from hansa.core.party.intake import MODEL_OFFERS, FinalModel, ModelOffer, ReleaseDecision, RoundModel
from hansa.core.protocol import OWNER
from hansa.deployment.audit_log.writer import AuditLog, detach
from hansa.deployment.catalogue.directory import Directory
from hansa.deployment.hub import coordinators, membership, stored_runs
from hansa.deployment.hub.cosigning import Cosigning
from hansa.deployment.hub.fleet_releases import FleetReleases
from hansa.deployment.hub.grace_period import GracePeriod
from hansa.deployment.hub.leader_election import open_database, open_spool
from hansa.deployment.hub.operator_renewal import OperatorRenewal
from hansa.deployment.hub.round_records import RoundRecords
from hansa.deployment.hub.runs import Runs
from hansa.deployment.identity.authority import Authority
from hansa.deployment.identity.certificates import Certificate, date, read, read_undated
from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.identity.csr import read_request, require_renewable
from hansa.deployment.identity.invitation import make_invitation
from hansa.deployment.identity.keys import make_tls_key
from hansa.deployment.identity.names import HUB, member_kind, party_name
from hansa.deployment.identity.oidc_users import Actor, describe_actor
from hansa.deployment.machine.data_guard import DataGuard
from hansa.deployment.machine.reloading import Reload
from hansa.deployment.machine.retention import Retention
from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.machine.signatures import Signatures
from hansa.deployment.machine.supervisor import Supervisor, Workers
from hansa.deployment.machine.tracing import ProgramSpans
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.process.rate_limit import Rates
from hansa.deployment.store import (
    CommitmentTable,
    Database,
    Journal,
    Mailbox,
    Member,
    MemberTable,
    Parcel,
    PowerLoss,
    Record,
)
from hansa.deployment.transport.link import Link
from hansa.deployment.transport.send_slots import SendSlots
from hansa.deployment.wire import api, packets, versions
from hansa.deployment.wire.catalogue import Catalogue
from hansa.deployment.wire.packets import Cosignature, Farewell, Hello, ReadHead, Refused, Sending
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import AuditError, ConfigError, IdentityError, LinkError, MessageError, MessageRefused, StoreError
from hansa.migrations.home.rows import convert_rows
from hansa.migrations.home.upgrade import upgrade_home
from hansa.monitoring.spans import AddSpan

MAX_INVITATION_LIFETIME: Final = 30 * 86400.0
"""The longest time for which an invitation can be redeemed, in seconds."""
INVITATION_GRACE: Final = 30 * 86400.0
"""Seconds after expiry during which an invitation gets a specific, logged error. Later, TLS rejects it unrecorded."""
MAX_STREAMING_RESPONSES: Final = 50
"""Maximum concurrent streaming responses (watch, fetch) per member; each holds a connection open."""
MAX_RESTORES_PER_MINUTE: Final = 6
"""Rate limit on how often per minute a node may connect with a different database."""
LIVENESS_TIMEOUT: Final = 2.0
"""Seconds that a connected node has to answer a liveness probe when another process claims its identity."""


@final
class Hub:
    """A federation's hub.

    Args:
        home: the hub's home, initialized by :func:`create`.
        settings: the hub's settings.
        workers: execute the hub's own programs.
        log, metrics: receive its events.
        clock: returns the POSIX time.
        add_span: receives the spans of rounds and of the hub's programs; None disables tracing.
        database: the database, if it is already open.

    Raises:
        IdentityError: ``home`` has no federation.
        StoreError: the home is in use or corrupt.
    """

    database: Database

    def __init__(
        self,
        home: Path,
        settings: HubSettings,
        workers: Workers,
        log: Log,
        metrics: Metrics,
        clock: Callable[[], float] = time.time,
        add_span: AddSpan | None = None,
        database: Database | None = None,
    ) -> None:
        if not has_identity(home):
            raise IdentityError(f"{home} has no federation; create one with: hansa hub --federation NAME")

        self.home = home
        self.settings = settings
        self.log = log
        self.metrics = metrics
        self.clock = clock
        self.authority = Authority.open(home / "authority")
        self.credentials = Credentials.load(home, clock(), even_expired=True)
        if database is None:
            upgrade_home(home, clock())

        self.renew()

        # Each step uses the services of those before it.
        with contextlib.ExitStack() as on_error:
            self.database = database or open_database(home, settings, self.credentials.authority_pem)
            if database is None:
                on_error.callback(self.database.close)

            self._open_storage()
            self._open_audit_log()
            self._create_member_services()
            self._create_run_services(workers, add_span)
            on_error.pop_all()

        self.address: Address | None = None
        self.draining = False
        self._links: dict[str, Link] = {}
        self._send_slots = SendSlots()
        self._hellos: dict[str, Hello] = {}  # each node's last handshake with this process, without its lanes
        self._streams: dict[str, _Stream] = {}
        self._streaming: dict[str, set[Callable[[str], None]]] = {}  # by member, a closer for each streaming response
        self._restorations = Rates(MAX_RESTORES_PER_MINUTE, clock, "member")

        # The first storage failure completes this future; see `disk_failure`.
        self._failure: asyncio.Future[StoreError] = asyncio.get_running_loop().create_future()
        self.database.on_failure = self._fail
        self.supervisor.on_failure = self._fail

    def _open_storage(self) -> None:
        """Open the spool, and the tables that several services share."""
        self.spool = open_spool(self.home, self.settings, self.database, self.credentials.sealing)
        self.mailbox = Mailbox(self.database, self.spool, on_duplicate=self.metrics.duplicates.add)
        convert_rows(self.database, self.mailbox, self.clock(), machine=HUB)
        self.power_loss = PowerLoss(self.database, self.spool)
        self.journal = Journal(self.database, self.mailbox)
        self.members = MemberTable(self.database)

    def _open_audit_log(self) -> None:
        """Open the audit log, and create the service through which the nodes cosign it."""
        path = self.home / "audit.log"
        if self.settings.store.url:
            detach(path, self.database.confirm)  # fence off a previous leader, which may only be paused
        self.audit = AuditLog(path, self.clock, key=self.credentials.sealing.sign)

        self.cosigning = Cosigning(
            home=self.home,
            audit=self.audit,
            credentials=lambda: self.credentials,
            certificate_of=self._certificate,
            send=self._send_control,
            log=self.log,
            clock=self.clock,
            witnessed=self.settings.witnesses.quorum > 0,
        )

    def _create_member_services(self) -> None:
        """Create the services that renew expired certificates, and the directory of the members' datasets."""
        lifetimes = self.settings.certificates
        self.grace_period = GracePeriod(self.members, lifetimes, self.authority.certificate_pem, self.clock)
        self.operator_renewal = OperatorRenewal(
            self.home / "operator", self.database, self.members, self._certify, self.log, self.clock
        )
        self.directory = Directory(self.database, self.members, self.mailbox, self.audit, self.connected, self.clock)

    def _create_run_services(self, workers: Workers, add_span: AddSpan | None) -> None:
        """Create the services that manage runs, execute the hub's own programs in them, and delete old ones."""
        limits = self.settings.limits
        self.round_records = RoundRecords(CommitmentTable(self.database), self.mailbox, self.audit, self._signing_key)
        self.runs = Runs(
            database=self.database,
            mailbox=self.mailbox,
            journal=self.journal,
            members=self.members,
            workers=workers,
            settings=self.settings,
            certificate=lambda: self.credentials.certificate.pem,
            connected=self.connected,
            log=self.log,
            metrics=self.metrics,
            rounds=self.round_records,
            clock=self.clock,
        )
        signatures = Signatures(lambda: self.credentials, self._signing_key)
        self.fleet_releases = FleetReleases(self.database, signatures, self.audit, self.clock)
        self.supervisor = Supervisor(
            name=HUB,
            database=self.database,
            mailbox=self.mailbox,
            journal=self.journal,
            workers=workers,
            egress=self.runs.running,
            spool=self.spool,
            log=self.log,
            metrics=self.metrics,
            signatures=signatures,
            memory=limits.memory,
            cpu=limits.max_cpu_time,
            largest=limits.max_message_size,
            spans=None if add_span is None else ProgramSpans(add_span),
        )

        # The runs and the supervisor refer to each other, so one of the two references is set afterwards.
        self.runs.running.supervisor = self.supervisor
        self.runs.running.on_model = self._take_model
        self.runs.on_end = self._run_ended
        self.supervisor.data_guard = DataGuard(
            self.runs.run_events.data_versions,
            self.credentials.sealing.sign.sign,
            self.audit,
            on_new_version=self.runs.running.record_own_version,
        )

        self.retention = Retention(
            database=self.database,
            spool=self.spool,
            audit=self.audit,
            log=self.log,
            keep=limits.retention,
            due=self._list_expired_runs,
            erase=self._erase_run,
            exists=lambda run: self.runs.table.get(run) is not None,
            clock=self.clock,
        )

    def _send_control(self, node: str, message: Message) -> None:
        """Queue a control message for a node."""
        self.mailbox.put_control(node, packets.control(message))

    def _signing_key(self, run: str, machine: str) -> bytes | None:
        """Return the signature verification key from a member's certificate."""
        pem = self._certificate(machine)
        if pem is None:
            return None
        sealing = read_undated(pem, self.credentials.authority_pem).sealing
        return None if sealing is None else sealing.sign

    def _certificate(self, name: str) -> bytes | None:
        """Return a member's PEM certificate, or None if the member is unknown or revoked."""
        member = self.members.get(name)
        return None if member is None or member.revoked is not None else member.certificate

    def reload(self, reload: Reload[HubSettings]) -> None:
        """Put reloaded settings in force for the runs that start from now on."""
        self.settings = reload.settings
        self.runs.reload(reload.settings)
        if reload.changed:
            self.audit.append("reloaded", changed=list(reload.changed), sha256=reload.digest)

    async def start(self) -> None:
        """Recover the persisted state and resume all work in progress."""
        self.operator_renewal.renew()

        # If the spool has shared copies, the previous leader may have run on another machine, with other local files.
        spool_files = None
        if self.spool.copies is not None:
            in_flight = [blob for _, blob in self.power_loss.under_way()]
            await asyncio.to_thread(self.spool.match, self.mailbox.blobs(), in_flight)
            spool_files = await asyncio.to_thread(self.spool.files)

        # Runs whose in-flight messages a power failure may have corrupted are found and rolled back in one transaction.
        with self.database.transaction():
            doubtful_runs = self.power_loss.doubtful()
            self.mailbox.sweep(files=spool_files)
            self.runs.recover(doubtful_runs)

        self.retention.sweep()

    async def disk_failure(self) -> StoreError:
        """Wait for a storage failure, after which the process must restart."""
        return await asyncio.shield(self._failure)

    async def drain(self, reason: str = "the hub is going away") -> None:
        """Stop accepting new work, and send ``Farewell`` to every node."""
        self.draining = True
        await asyncio.gather(*(self._disconnect(name, reason) for name in list(self._streams)))

    async def close(self) -> None:
        """Stop the programs at their current state, and close the files."""
        self.retention.close()
        self.runs.close()
        await self.supervisor.close()
        self.power_loss.settle()
        self.database.close()
        self.audit.close()

    def connected(self, node: str) -> bool:
        """Return whether a node's stream is open."""
        return node in self._streams

    def nodes(self) -> int:
        """Return how many nodes are connected."""
        return len(self._streams)

    def renew(self) -> None:
        """Renew the hub's own certificate if it is due."""
        now = self.clock()
        if self.credentials.renew_due(now):
            key = make_tls_key()
            pem = self.authority.issue_hub(
                key.public_key(), self.credentials.sealing.public, now, self.settings.certificates.hub
            )
            self.credentials = self.credentials.replace_certificate(pem, key, now)
            self.log.info("certificate renewed", until=self.credentials.certificate.not_after)

        self.metrics.certificate_end.set(self.credentials.certificate.not_after)

    def record(self, kind: str, who: Actor, **fields: object) -> None:
        """Append a user's action to the audit log. An action that cannot be recorded is rolled back.

        Raises:
            StoreError: the disk is full. All changes of this event loop turn are discarded, and the process must exit.
        """
        with self._recording():
            self.audit.append(kind, by=describe_actor(who), **fields)

    @contextlib.contextmanager
    def _recording(self) -> Iterator[None]:
        """Roll back this event loop turn's changes if an audit log write fails inside the block."""
        try:
            yield
        except StoreError as error:
            self.database.abandon(error)
            raise

    # Finished runs.

    def forget(self, run: str, by: str) -> None:
        """Delete a finished run: its result, its programs' saved state, its events and its files.

        Raises:
            ConfigError: the run has not ended, or is the input of one that has not.
        """
        record = self.runs.require_over(run)
        stored_runs.require_unused(self.runs.table, run)
        self.retention.forget(run, _deletion_fields(record, by))

    def _erase_run(self, run: str) -> None:
        self.runs.forget(run)
        self.fleet_releases.forget(run)

    def _take_model(self, record: Record, party: str, body: Body) -> None:
        """Keep a model of a fleet's server, and tell that ``party`` whether its final one is released."""
        offer = decode(self.mailbox.frame(body), MODEL_OFFERS)
        if isinstance(offer, ModelOffer | RoundModel):
            self.fleet_releases.take(record, offer)
            return

        assert isinstance(offer, FinalModel)
        warning = self.fleet_releases.take_final(record, offer)
        if warning is not None:
            self.runs.run_events.record(record.run, warning)

        frame = encode(ReleaseDecision(is_released=warning is None or not warning.is_held))
        self.supervisor.deliver(record.run, OWNER, party, Body(ReleaseDecision.tag, len(frame), frame))

    def _list_expired_runs(self, until: float, limit: int) -> list[tuple[str, Mapping[str, str]]]:
        """Return up to ``limit`` runs that expired by ``until``, each with the audit log fields for its deletion."""
        by = f"the hub, as [limits] retention is {self.settings.limits.retention / 86400:g} days"
        expired = stored_runs.list_expired(self.runs.table, until, limit)
        return [(record.run, _deletion_fields(record, by)) for record in expired]

    # Membership.

    def verified(self, pem: bytes) -> Certificate:
        """Parse and validate the client certificate from the TLS handshake.

        Raises:
            IdentityError: the certificate is not valid in this federation.
        """
        certificate = read(pem, self.authority.certificate_pem, self.clock())
        if certificate.identity.kind == "hub":
            raise IdentityError(
                "the hub's certificate was presented as a client certificate: another program is using it"
            )

        self.require_valid(certificate)
        return certificate

    def require_valid(self, certificate: Certificate) -> None:
        """Check that a certificate was issued here and not revoked.

        A restore from a backup loses the record of the certificates issued since. Such a certificate is accepted, and is
        recorded again as a side effect; see :func:`hansa.deployment.hub.membership.adopt`.

        Raises:
            IdentityError: it was revoked, or not issued here.
        """
        if certificate.identity.kind != "invited" and not self.members.is_valid(certificate.serial):
            membership.adopt(self.members, self.audit, certificate, self.authority.certificate_pem)

    @contextlib.contextmanager
    def streaming(self, who: Actor, close: Callable[[str], None]) -> Iterator[None]:
        """Track a streaming response, and call ``close`` if the caller's certificate expires or is revoked meanwhile.

        Raises:
            LinkError: the caller has too many streaming responses open.
        """
        name = who.identity.name
        closers = self._streaming.setdefault(name, set())
        if len(closers) >= MAX_STREAMING_RESPONSES:
            raise LinkError(f"too many streaming responses: '{name}' has {len(closers)} open; close one first")

        closers.add(close)
        expiry = self._close_on_expiry(who, close)
        try:
            yield
        finally:
            expiry.cancel()
            closers.discard(close)
            if not closers:
                self._streaming.pop(name, None)

    def _close_on_expiry(self, who: Actor, close: Callable[[str], None]) -> asyncio.TimerHandle:
        """Schedule ``close`` for the time at which the caller's certificate expires."""
        remaining = max(0.0, who.not_after - self.clock())
        reason = f"the certificate of '{who.identity.name}' has expired"
        return asyncio.get_running_loop().call_later(remaining, close, reason)

    def invite(self, request: api.Invite, by: str, *, through: str | None = None) -> api.Invited:
        """Create an invitation token for a new member.

        Raises:
            IdentityError: the name is invalid or already belongs to a member.
            ConfigError: the requested lifetime is out of range.
        """
        name = party_name(request.name)
        kind = member_kind(request.kind)
        if is_coordinator_name(name):
            raise IdentityError(f"names such as '{name}' are reserved for submitters' coordinators; choose another")

        member = self.members.get(name)
        if member is not None and self._is_current(member):
            raise IdentityError(f"'{name}' is already a member; revoke it first, or invite another name")

        seconds = request.seconds or min(self.settings.certificates.invitation, MAX_INVITATION_LIFETIME)
        if not 0 < seconds <= MAX_INVITATION_LIFETIME:
            raise ConfigError(
                f"an invitation's lifetime must be more than 0 and at most {MAX_INVITATION_LIFETIME:,.0f} seconds, "
                f"not {seconds:,g}"
            )

        now = self.clock()
        token, serial = make_invitation(
            self.authority,
            address=self.settings.addresses(self.address),
            kind=kind,
            name=name,
            now=now,
            lifetime=seconds + INVITATION_GRACE,
        )
        self.members.add_invitation(serial, name, kind, now + seconds)
        with self._recording():
            self.audit.append("invited", name=name, member=kind, by=by, through=through)

        self.log.info("invited", peer=name, kind=kind, by=by)
        return api.Invited(token, now + seconds)

    def cancel_invitation(self, request: api.CancelInvitation, by: str, *, through: str | None = None) -> None:
        """Cancel open invitations, and leave a member of the same name alone.

        Raises:
            ConfigError: there is no such invitation.
        """
        now = self.clock()
        expiries = [expires for name, _, expires in self.members.list_open_invitations(now) if name == request.name]
        matching = [expires for expires in expiries if request.expires in (None, expires)]
        if not matching:
            raise ConfigError(
                f"no such invitation of {request.name[:80]!r} is open: it was used or cancelled, or has expired"
            )

        for expires in matching:
            self.members.cancel_invitation(request.name, expires, now)
        with self._recording():
            self.audit.append("invitation-cancelled", name=request.name, by=by, through=through)

        self.log.info("invitation cancelled", peer=request.name, by=by)

    def enrol(self, invited: Certificate, asked: api.Enrol) -> api.Certified:
        """Redeem an invitation and issue the new member's certificate.

        Raises:
            IdentityError: the invitation is invalid, or the certificate request is for another name.
        """
        identity = invited.identity
        now = self.clock()
        request = read_request(asked.request)
        if request.name != identity.name:
            raise IdentityError(f"the invitation is for '{identity.name}', not for '{request.name}'")

        # The same request gets the same certificate again, because the first answer may have been lost.
        issued_pem = self.members.issued_for(invited.serial, request.fingerprint, now)
        if issued_pem is not None:
            return api.Certified(issued_pem)

        member = self.members.get(identity.name)
        if member is not None and self._is_current(member):
            raise IdentityError(f"'{identity.name}' is already a member; ask the operator to revoke it first")

        if member is not None:
            previous_keys = read_undated(member.certificate, self.authority.certificate_pem).sealing
            if previous_keys is not None and not request.sealing.same_as(previous_keys):
                self._forget_former_home(identity.name)

        assert identity.admits is not None
        pem = self._certify(request_bytes=asked.request, kind=identity.admits, name=identity.name)
        self.members.use_invitation(invited.serial, request.fingerprint, pem)
        return api.Certified(pem)

    def enrol_coordinator(self, submitter: Certificate, asked: api.EnrolCoordinator) -> api.Certified:
        """Issue a certificate for a submitter's coordinator, and forget the coordinators that no run needs any more.

        Raises:
            IdentityError: the request is not for a coordinator of this submitter.
        """
        name = coordinators.check_enrolment(self.members, submitter, asked.request)

        authority_pem = self.authority.certificate_pem
        for obsolete in coordinators.list_obsolete(self.members, self.runs.table, authority_pem, self.clock()):
            self.members.remove(obsolete)
            self.mailbox.forget_peer(obsolete)
            self._links.pop(obsolete, None)

        return api.Certified(self._certify(asked.request, "node", name))

    def _forget_former_home(self, name: str) -> None:
        """Drop the delivery state of a member that has rejoined with new keys, because its new home has none of it."""
        self.mailbox.forget_peer(name)
        self._links.pop(name, None)
        self.runs.node_lost_state(name, f"{name} rejoined from another home and lost its state")

    def renew_member(self, current: Certificate, asked: api.Renew) -> api.Certified:
        """Issue a new certificate for a member, with unchanged sealing keys.

        Raises:
            IdentityError: the request has a different name or different sealing keys.
            ConfigError: the settings limit this membership to the lifetime of one certificate.
        """
        require_renewable(current, read_request(asked.request))
        if not self.settings.certificates.renew_users:
            membership.require_unlimited(self.members, current, self.authority.certificate_pem, self.clock())

        return api.Certified(self._certify(asked.request, current.identity.kind, current.identity.name))

    def renew_expired(self, expired: Certificate, asked: api.Renew, address: str) -> api.Certified:
        """Renew a certificate that :attr:`grace_period` has admitted, and audit it with the caller's ``address``."""
        certified = self.renew_member(expired, asked)
        identity = expired.identity
        with self._recording():
            self.audit.append(
                "readmitted", name=identity.name, member=identity.kind, expired=date(expired.not_after), address=address
            )
        self.log.warning("expired certificate renewed", peer=identity.name, address=address)
        return certified

    def _is_current(self, member: Member) -> bool:
        """Return whether a member's certificate is currently valid. One whose certificate expired may be invited again."""
        not_after = read_undated(member.certificate, self.authority.certificate_pem).not_after
        return member.revoked is None and self.clock() <= not_after

    def _certify(self, request_bytes: bytes, kind: str, name: str) -> bytes:
        """Issue a member's certificate, store it, record it in the audit log, and return it as PEM."""
        lifetimes = self.settings.certificates
        seconds = lifetimes.node if kind == "node" else lifetimes.user_lifetime
        now = self.clock()
        pem = self.authority.issue_member(read_request(request_bytes), member_kind(kind), name, now, seconds)
        certificate = read(pem, self.authority.certificate_pem, now)
        self.members.add_certificate(name, kind, certificate.serial, pem, now)

        sealing = certificate.sealing.fingerprint if certificate.sealing is not None else ""
        with self._recording():
            self.audit.append("certified", name=name, member=kind, serial=f"{certificate.serial:x}", sealing=sealing)
        self.log.info("certified", peer=name, kind=kind)
        return pem

    async def revoke(self, name: str, by: str, *, through: str | None = None) -> None:
        """Revoke a member's certificates and invitations, and close its streams.

        Raises:
            ConfigError: no member has this name, or it is the only operator.
        """
        own_coordinators = [member.name for member in coordinators.list_coordinators_of(self.members, name)]
        with self._recording():
            membership.revoke(self.members, self.mailbox, self.audit, name, by, self.clock(), through=through)

        self.runs.stop_runs_of_revoked_submitters()
        self.runs.remove_revoked_nodes()
        self.log.warning("revoked", peer=name, by=by)
        self.database.commit()

        for revoked in (name, *own_coordinators):
            for close in list(self._streaming.get(revoked, ())):
                close("your certificate was revoked")
            await self._disconnect(revoked, "your certificate was revoked")

    def member_view(self, member: Member) -> api.MemberView:
        """Return the API view of a member. The caller checks authorization."""
        certificate = read_undated(member.certificate, self.authority.certificate_pem)
        sealing = certificate.sealing.fingerprint if certificate.sealing is not None else ""

        if member.revoked is not None:
            state = "revoked"
        elif self.connected(member.name):
            state = "connected"
        elif member.kind == "node":
            state = "away"
        else:
            state = "member"

        # A node of another protocol version cannot connect, so its version is shown to explain that.
        software = ""
        hello = self._hellos.get(member.name)
        if hello is not None and (state == "connected" or hello.protocol != packets.PROTOCOL):
            software = printable(hello.software, versions.MAX_SOFTWARE_CHARS)

        return api.MemberView(
            name=member.name,
            kind=member.kind,
            state=state,
            fingerprint=sealing,
            since=member.since,
            expires=certificate.not_after,
            seen=member.seen,
            software=software,
            waiting=self.mailbox.count_for(member.name),
        )

    # Persistent node streams.

    @contextlib.asynccontextmanager
    async def stream(self, node: Certificate, hello: Hello, close: Callable[[str], None]) -> AsyncIterator[Link]:
        """Register a node's single stream and yield its link. ``close`` terminates the stream with a reason.

        Raises:
            IdentityError: another live process is connected with this identity.
            VersionMismatch: the node speaks another protocol version.
        """
        name = node.identity.name
        self._hellos[name] = msgspec.structs.replace(hello, lanes=[])
        versions.require_same_protocol(hello, sender=f"node '{name}'", receiver="the hub")

        await self._close_previous_stream(name, hello.instance)
        self.require_valid(node)  # it may have been revoked during that wait

        link = self._get_link(name)
        self._check_epoch(name, link, hello.epoch)

        stream = _Stream(hello.instance, close)
        self._streams[name] = stream
        expiry = self._close_on_expiry(node, close)
        self._on_connect(name, hello.software)

        try:
            yield link
        finally:
            expiry.cancel()
            if self._streams.get(name) is stream:
                del self._streams[name]
            stream.closed.set()
            self._on_disconnect(name, shut_down=link.heard_farewell)

    async def _close_previous_stream(self, name: str, instance: str) -> None:
        """Return once the node has no stream. The previous one is closed, unless another process still answers on it."""
        while name in self._streams:  # another caller may connect during each wait
            previous = self._streams[name]
            if previous.instance != instance and await self._links[name].answers(LIVENESS_TIMEOUT):
                raise IdentityError(
                    f"'{name}' is connected from another process; two nodes must not share one identity: stop one, or if it is "
                    f"not yours, ask the operator to revoke '{name}'"
                )
            if self._streams.get(name) is previous:
                await self._disconnect(name, "the node has reconnected", at_once=True)

    def _get_link(self, name: str) -> Link:
        """Return a node's link, which its first connection creates."""
        if name not in self._links:
            self._links[name] = Link(
                peer=name,
                database=self.database,
                mailbox=self.mailbox,
                spool=self.spool,
                ingress=self,
                largest=self.settings.limits.max_message_size,
                room=self.settings.limits.spool,
                send_slots=self._send_slots,
            )
        return self._links[name]

    def _check_epoch(self, name: str, link: Link, epoch: str) -> None:
        """Detect by its new epoch that a node was restored from a backup, and has lost its state for its runs."""
        # Each restore costs a scan of the node's runs and an audit record, so the rate limit is checked before `greet`
        # stores the new epoch and resets the node's lanes.
        has_new_epoch = self.mailbox.epoch_of(name) not in ("", epoch)
        if has_new_epoch:
            self._restorations.count(name, "restored homes")

        was_reset = link.greet(epoch)
        if was_reset:
            self.log.warning("node was restored from a backup", peer=name)
            self.audit.append("peer-restored", peer=name)
            self.runs.node_lost_state(name, f"{name} was restored from a backup and lost its state")

    def _on_connect(self, name: str, software: str) -> None:
        """Record a node's new stream, and tell the runs."""
        self.members.set_seen(name, self.clock())
        self.metrics.nodes_connected.set(len(self._streams))
        self.log.info("node connected", peer=name, software=software)
        self.runs.node_connected(name)

    def _on_disconnect(self, name: str, *, shut_down: bool) -> None:
        """Record the end of a node's stream, and tell the runs. ``shut_down`` says that the node announced it."""
        self.metrics.nodes_connected.set(len(self._streams))
        self.log.info("node disconnected", peer=name)

        if not self.draining:
            with contextlib.suppress(StoreError):
                self.members.set_seen(name, self.clock())
                self.runs.node_disconnected(name, shut_down=shut_down)

    async def _disconnect(self, name: str, reason: str, at_once: bool = False) -> None:
        """Close a node's stream. Unless ``at_once``, first say farewell and give the node a moment to close it."""
        stream = self._streams.get(name)
        if stream is None:
            return

        if not at_once:
            self._links[name].send(Farewell(reason))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LIVENESS_TIMEOUT):
                    await stream.closed.wait()

        if not stream.closed.is_set():
            stream.close(reason)
            await stream.closed.wait()

    # Incoming messages.

    def admit(self, peer: str, sending: Sending) -> None:
        """Check a parcel's header: its sender must run on ``peer``, and it must be sealed unless it is for the hub.

        This and the next methods implement :class:`hansa.deployment.transport.link.Ingress`.
        """
        if not sending.run:  # A control message has no parties to check.
            return

        sender_host = self.runs.running.seat_of(sending.run, sending.sender)
        receiver_host = self.runs.running.seat_of(sending.run, sending.receiver)
        if not sending.receiver and sending.kind == packets.Committed.tag:
            receiver_host = HUB  # commitments are the only run messages addressed to the hub itself

        if not sender_host or not receiver_host:
            raise MessageRefused("the run is not running, or has no such party")

        if sender_host != peer:
            self.log.warning("spoofed sender", peer=peer, run=sending.run, party=sending.sender)
            self.metrics.refusals.add("foreign-name")
            raise MessageRefused(f"'{sending.sender}' is not hosted on this node")

        must_be_sealed = receiver_host != HUB
        if sending.sealed != must_be_sealed:
            self.metrics.refusals.add("sealing")
            raise MessageRefused("a message for another party must be sealed, and one for the hub must not")

        if receiver_host == HUB:
            self.runs.running.require_asked(sending.run, sending.sender)

    def take(self, peer: str, parcel: Parcel) -> None:
        """Pass an admitted parcel to one of the hub's services or programs, or queue it for the receiver's node."""
        self.metrics.messages.add("in", parcel.body.tag)
        self.metrics.bytes.add("in", by=parcel.body.size)
        if not parcel.run:
            self._take_control(peer, parcel)
            return
        if not parcel.receiver:  # a commitment to the sender's next message
            self.round_records.announce(parcel.run, parcel.sender, parcel.body)
            return

        receiver_host = self.runs.running.seat_of(parcel.run, parcel.receiver)
        self.runs.running.count(parcel.run, parcel.body)
        if receiver_host == HUB:
            self.round_records.check(parcel.run, parcel.sender, peer, parcel.body)
            self.runs.running.count_answer(parcel.run, parcel.sender, parcel.body.tag)
            self.supervisor.deliver(parcel.run, parcel.sender, parcel.receiver, parcel.body)
        else:
            self.metrics.messages.add("out", parcel.body.tag)
            self.metrics.bytes.add("out", by=parcel.body.size)
            self.mailbox.put(receiver_host, parcel.run, parcel.sender, parcel.receiver, parcel.body, sealed=True)

    def _take_control(self, peer: str, parcel: Parcel) -> None:
        """Pass a message on a node's control lane to the service that it is meant for."""
        try:
            message = decode(parcel.body.inline or b"", packets.TO_HUB, packets.MAX_PACKET)
            if isinstance(message, ReadHead | Cosignature):
                if not is_coordinator_name(peer):  # a submitter could otherwise create any number of cosigners
                    self.cosigning.receive(peer, message)
            elif isinstance(message, Catalogue):
                self.directory.receive(peer, message)
            elif isinstance(message, packets.PlanRequirements):
                self.runs.requirements[peer] = message
            else:
                self.runs.receive(peer, message)  # type: ignore[arg-type]
        except (MessageError, AuditError) as error:
            self.log.warning("control message rejected", peer=peer, reason=str(error))
            raise

    def refused(self, peer: str, refused: Refused) -> None:
        """Handle a node's rejection of a parcel."""
        self.metrics.refusals.add("by-a-node")
        self.log.warning("node rejected a message", peer=peer, run=refused.run or None, reason=refused.reason)
        self.runs.running.refused(refused.run, peer, refused.reason)

    def fail_for_space(self, run: str, cause: str) -> None:
        """End a run because the hub's spool cannot hold one of its messages."""
        self.log.error("no space for a message", run=run, reason=cause)
        self.runs.running.fail_for_space(run, cause)

    def _run_ended(self, run: str) -> None:
        for link in self._links.values():
            link.forget(run)

    def _fail(self, error: StoreError) -> None:
        """Hand the first storage failure to :meth:`disk_failure`."""
        if not self._failure.done():
            self._failure.set_result(error)


@final
class _Stream:
    """A node's open stream: the ID of the process that holds it, and a callback that closes it."""

    def __init__(self, instance: str, close: Callable[[str], None]) -> None:
        self.instance = instance
        self.close = close
        self.closed = asyncio.Event()


def _deletion_fields(record: Record, by: str) -> Mapping[str, str]:
    """Return the audit log fields for the deletion of a run."""
    return {"name": record.name, "owner": " ".join(record.owner), "status": record.status, "by": by}
