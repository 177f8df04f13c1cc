"""The node: one party's daemon. It connects to the hub, accepts or refuses runs by its policy, and executes programs.

It runs only installed or approved code, on data bound in ``node.toml``, and records each message in its audit log
before sending it. The hub can only make requests.

This module handles the lifecycle, the hub stream, certificate renewal and incoming messages; ``offers.py`` decides on
runs, ``active_runs.py`` executes them, and ``egress.py`` sends their messages.

The daemon calls :meth:`Node.start`, then :meth:`Node.run` for as long as it lives, and :meth:`Node.drain` and
:meth:`Node.close` to shut down. A *stream* is one connection to the hub, and the *link* keeps the delivery state across
streams. A *parcel* is a message on a link: a control message if it names no run, and *sealed* if another node has
encrypted it for this one.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, final

from hansa.core.message import decode
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.catalogue.publisher import Publisher
from hansa.deployment.guard.active_runs import ActiveRuns
from hansa.deployment.guard.approvals import Approvals
from hansa.deployment.guard.data_review import DataReviewer
from hansa.deployment.guard.egress import ActiveRun, NodeEgress
from hansa.deployment.guard.examination import Examiner
from hansa.deployment.guard.hub_attestation import AttestedHub
from hansa.deployment.guard.ledger import accounts
from hansa.deployment.guard.ledger.recovery import LedgerRecovery
from hansa.deployment.guard.offer_checks import select_policy
from hansa.deployment.guard.offers import Offers
from hansa.deployment.guard.policy.comparison import list_relaxed_settings
from hansa.deployment.guard.privacy_ledger import DataBudgets
from hansa.deployment.guard.sealed_channel import SealedChannel
from hansa.deployment.guard.surveys import Surveys
from hansa.deployment.identity.certificates import date
from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.csr import make_request
from hansa.deployment.identity.keys import make_tls_key
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.data_guard import DataGuard
from hansa.deployment.machine.reloading import Reload
from hansa.deployment.machine.retention import Retention
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.machine.signatures import Signatures
from hansa.deployment.machine.state_versions import StateVersions
from hansa.deployment.machine.supervisor import RunSpec, Supervisor, Workers
from hansa.deployment.machine.tracing import ProgramSpans
from hansa.deployment.node import stored_runs
from hansa.deployment.node.checkpoints import NodeCheckpoints
from hansa.deployment.node.own_comparisons import OwnComparisons
from hansa.deployment.node.owner_requests import OwnerRequests
from hansa.deployment.node.requirement_check import RequirementCheck
from hansa.deployment.node.witness import MAX_INITIAL_DELAY, REQUEST_INTERVAL, Witness
from hansa.deployment.process.background import report_failure, reporting, spawn
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.process.rate_limit import Rates
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import UNDER_WAY, Database, Journal, Mailbox, NodeRunTable, Parcel, PowerLoss
from hansa.deployment.store.loss import explain_node_loss
from hansa.deployment.store.tables.wire_protocol import has_protocol_changed, record_protocol
from hansa.deployment.transport import rpc
from hansa.deployment.transport.direct_links import PORT_FILE, DirectLinks
from hansa.deployment.transport.handshake import open_stream
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.transport.late_renewal import renew_expired
from hansa.deployment.transport.leader_discovery import find_leader
from hansa.deployment.transport.link import Link
from hansa.deployment.transport.reachability import diagnose_member
from hansa.deployment.wire import api, packets, versions
from hansa.deployment.wire.packets import (
    Absences,
    End,
    Farewell,
    LogHead,
    Offer,
    Recall,
    Refused,
    Sending,
    Standby,
    Start,
    Welcome,
)
from hansa.deployment.wire.worker_messages import Described, Ready
from hansa.errors import (
    HansaError,
    IdentityError,
    LinkError,
    MessageError,
    MessageRefused,
    OversizedMessage,
    StoreError,
    TrustError,
    Unreachable,
    VersionMismatch,
)
from hansa.migrations.home.rows import convert_rows
from hansa.migrations.home.settings import migrate_node_file
from hansa.migrations.home.upgrade import upgrade_home
from hansa.monitoring.spans import AddSpan

INITIAL_BACKOFF = 0.1
"""Seconds before the first attempt to reconnect."""
MAX_BACKOFF = 10.0
"""Longest backoff between attempts to reconnect, in seconds."""
PROBE_INTERVAL = 1.0
"""Initial interval between the probes that look for another leading hub, in seconds."""
MAX_PROBE_INTERVAL = 60.0
"""Longest interval between those probes, in seconds."""
FAILOVER_TIMEOUT = 1.0
"""Seconds within which the connected hub must respond once another hub answers a probe."""
FAREWELL_TIMEOUT: Final = 2.0
"""Seconds that a node which shuts down waits for its ``Farewell`` to be sent."""
RENEWAL_RETRY_DELAY: Final = 60.0
"""Seconds before retrying a failed certificate renewal."""
MAX_CLOCK_SKEW: Final = 60.0
"""Clock skew, in seconds, above which a warning is logged."""
MAX_AUDITED_REJECTIONS_PER_MINUTE: Final = 30
"""Maximum rejected messages audited per peer and minute; each audit write blocks on the disk."""
_STABLE_AFTER: Final = 1.0
"""Seconds after which a stream counts as stable, which resets the backoff."""
_RENEWAL_CHECK_INTERVAL: Final = 3600.0
"""Longest time between two checks of whether the certificate is due for renewal, in seconds."""


@final
class Node:
    """One party's daemon.

    Args:
        home: the node's home, with an identity created by ``hansa join``.
        settings: the contents of ``node.toml``.
        workers: execute its programs.
        log, metrics: receive its events.
        clock: returns the POSIX time.
        add_span: receives its programs' spans; None disables tracing.

    Raises:
        IdentityError: the home has no valid identity.
        StoreError: the home is in use or corrupt.
    """

    _drained: asyncio.Event | None = None  # exists during a shutdown, and is set once the stream has ended

    def __init__(
        self,
        home: Path,
        settings: NodeSettings,
        workers: Workers,
        log: Log,
        metrics: Metrics,
        clock: Callable[[], float] = time.time,
        add_span: AddSpan | None = None,
    ) -> None:
        self.settings = settings
        self.workers = workers
        self.log = log
        self.metrics = metrics
        self.clock = clock

        self.credentials = _load_credentials(home, settings, clock())
        self.name = self.credentials.identity.name
        if self.credentials.identity.kind != "node":
            raise IdentityError(
                f"{home} holds the identity of {self.credentials.identity.kind} '{self.name}', which is not a node. "
                "Join with a node invitation."
            )

        if upgrade_home(home, clock()):
            log.info("home upgraded")

        # Each step uses the parts that the earlier ones have created.
        with contextlib.ExitStack() as on_failure:
            self._open_storage(home, on_failure)
            migrate_node_file(home, self.audit, log)
            self._create_execution(workers, add_span)
            self._recover_ledger()
            self._create_links()
            self._create_run_lifecycle(home, workers)
            self._create_services(home, workers)
            on_failure.pop_all()

        # The rate limit on audited refusals, the background tasks, and the first storage failure.
        self._refusals = Rates(MAX_AUDITED_REJECTIONS_PER_MINUTE, clock, "peer")
        self._tasks: set[asyncio.Future[Any]] = set()
        self._failure: asyncio.Future[StoreError] = asyncio.get_running_loop().create_future()
        self.database.on_failure = self._fail
        self.supervisor.on_failure = self._fail

    def _open_storage(self, home: Path, on_failure: contextlib.ExitStack) -> None:
        """Open the database with its tables, the spool and the audit log. ``on_failure`` closes them if the start fails."""
        loss = explain_node_loss(home / "node.db")
        self.database = Database(home / "node.db")
        on_failure.callback(self.database.engine.close)  # which commits nothing
        self.spool = Spool(home / "spool")
        self.mailbox = Mailbox(self.database, self.spool, on_duplicate=self.metrics.duplicates.add)
        convert_rows(self.database, self.mailbox, self.clock(), machine=self.name)
        self.power_loss = PowerLoss(self.database, self.spool)
        self.journal = Journal(self.database, self.mailbox)
        self.runs = NodeRunTable(self.database, clock=self.clock)
        self.audit = AuditLog(home / "audit.log", self.clock, key=self.credentials.sealing.sign)
        on_failure.callback(self.audit.close)
        self._has_lost_database = bool(loss)
        if loss:
            self.log.error("starting with a new database", reason=loss)
            self.audit.append("database-lost")

    def _create_execution(self, workers: Workers, add_span: AddSpan | None) -> None:
        """Create the supervisor of the programs, and the parts that meter, seal and send their messages."""
        self.active: dict[str, ActiveRun] = {}
        self.sealed_channel = SealedChannel(lambda: self.credentials, self.mailbox, self.spool, self.clock)
        self.egress = NodeEgress(
            name=self.name,
            active=self.active,
            sealed_channel=self.sealed_channel,
            mailbox=self.mailbox,
            runs=self.runs,
            audit=self.audit,
            log=self.log,
            metrics=self.metrics,
            key=self.credentials.sealing.sign,
        )
        self.budgets = DataBudgets(
            self.database,
            lambda: self.settings.policy,
            self.audit,
            self.clock,
            self._get_target,
            runs=self.runs,
            update_accounts=self._update_accounts,
        )
        self.ledger_recovery = LedgerRecovery(
            self.budgets.ledger, self.runs, lambda: self.settings.policy, self.log, self.clock
        )

        limits = self.settings.limits
        self.supervisor = Supervisor(
            name=self.name,
            database=self.database,
            mailbox=self.mailbox,
            journal=self.journal,
            workers=workers,
            egress=self.egress,
            spool=self.spool,
            log=self.log,
            metrics=self.metrics,
            signatures=Signatures(lambda: self.credentials, self.sealed_channel.signing_key),
            threads=limits.threads,
            memory=limits.memory,
            cpu=limits.max_cpu_time * limits.threads,
            count=self.budgets.count,
            before_send=self.budgets.query_history.note_sending,
            spans=None if add_span is None else ProgramSpans(add_span),
        )

    def _recover_ledger(self) -> None:
        """Complete the ledger from the audit log and the stored runs, before any run is examined or continued."""
        with self.database.transaction():
            self.budgets.query_history.resolve_earlier_queries()
            self.ledger_recovery.recover(lost_database=self._has_lost_database, epoch=self.mailbox.epoch)
            self._update_accounts()

    def _update_accounts(self) -> None:
        """Give the names that are bound to the same data one privacy budget, if this node has any use for budgets."""
        ledger = self.budgets.ledger
        if self.settings.policy.max_epsilon or not ledger.expenses.is_empty():
            accounts.record_bindings(ledger, accounts.select_accounted(self.settings))
            self.settings = accounts.share_limits(self.settings, ledger.data_keys.list_names)

    def _create_links(self) -> None:
        """Create the link to the hub, and the direct links to other nodes."""
        limits = self.settings.limits
        self.link = Link(
            peer=HUB,
            database=self.database,
            mailbox=self.mailbox,
            spool=self.spool,
            ingress=self,
            largest=packets.LARGEST,
            room=limits.spool,
            whole=True,
        )
        self.attested_hub = AttestedHub(self.settings.policy.require_attestation, self.clock)
        self.connected = asyncio.Event()
        self._renewed = asyncio.Event()  # set while the stream to the hub still has the former certificate
        self.dialled = ""  # the address of the hub that is connected, or was tried last
        self.metrics.link_connected.set(0)
        self._instance = secrets.token_hex(16)
        self.direct_links = DirectLinks(
            database=self.database,
            mailbox=self.mailbox,
            spool=self.spool,
            ingress=self,
            credentials=lambda: self.credentials,
            shares_run=self._shares_run,
            runs_with=self.sealed_channel.runs_with,
            instance=self._instance,
            spool_capacity=limits.spool,
            log=self.log,
            clock=self.clock,
        )

    def _create_run_lifecycle(self, home: Path, workers: Workers) -> None:
        """Create the parts that decide on offers, and that begin and end runs."""
        examiner = Examiner(
            name=self.name,
            settings=lambda: self.settings,
            workers=workers,
            runs=self.runs,
            sealed_channel=self.sealed_channel,
            attested_hub=self.attested_hub,
            budgets=self.budgets,
        )
        data_guard = DataGuard(
            self.runs.data_versions,
            self.credentials.sealing.sign.sign,
            self.audit,
            on_new_version=self._announce_data_version,
            check_rows=self._check_changed_rows,
            state_versions=StateVersions(self.runs, self.journal),
        )
        self.supervisor.data_guard = data_guard
        reviewer = DataReviewer(
            name=self.name,
            data_guard=data_guard,
            query_history=self.budgets.query_history,
            settings=lambda: self.settings,
            workers=workers,
            runs=self.runs,
            audit=self.audit,
            log=self.log,
            home=home.resolve(),
        )
        checkpoints = NodeCheckpoints(
            home=home,
            settings=lambda: self.settings,
            runs=self.runs,
            call_hub=lambda: self.attested_hub.calling(self.credentials, self.dialled or self.credentials.addresses[0]),
            log=self.log,
        )
        self.offers = Offers(
            fetch_checkpoints=checkpoints.fetch,
            surveys=Surveys(home, self.budgets.ledger),
            require_may_start=self._require_may_start,
            name=self.name,
            settings=lambda: self.settings,
            examiner=examiner,
            reviewer=reviewer,
            runs=self.runs,
            approvals=Approvals(self.credentials.identity, self._get_approvers, self.runs, self.clock),
            egress=self.egress,
            budgets=self.budgets,
            address=lambda: self.settings.address or self.direct_links.address,
            audit=self.audit,
            log=self.log,
            clock=self.clock,
            spawn=self._spawn,
        )
        self.requirements = RequirementCheck(self.name, home.resolve(), lambda: self.settings, self.runs, self.log)
        self.offers.is_tracing = self.supervisor.spans is not None
        self.offers.check_requirements = self.requirements.write_note
        self.active_runs = ActiveRuns(
            name=self.name,
            settings=lambda: self.settings,
            active=self.active,
            runs=self.runs,
            journal=self.journal,
            supervisor=self.supervisor,
            sealed_channel=self.sealed_channel,
            direct_links=self.direct_links,
            egress=self.egress,
            budgets=self.budgets,
            audit=self.audit,
            log=self.log,
            spawn=self._spawn,
            drop=self._drop,
            on_slot_freed=self.offers.consider_next,
            clock=self.clock,
            sign=self.credentials.sealing.sign.sign,
            home=home.resolve(),
        )

    def _create_services(self, home: Path, workers: Workers) -> None:
        """Create the services that outlast a run."""
        self.owner_requests = OwnerRequests(self.name, self.active, self.supervisor, self.mailbox, self.runs)
        self.comparisons = OwnComparisons(
            name=self.name,
            home=home.resolve(),
            settings=lambda: self.settings,
            runs=self.runs,
            active_runs=self.active_runs,
            supervisor=self.supervisor,
            spawn=self._spawn,
        )
        self.witness = Witness(
            home=home,
            credentials=lambda: self.credentials,
            hub_keys=self.sealed_channel.hub_keys,
            send=self.egress.send_to_hub,
            audit=self.audit,
            log=self.log,
            clock=self.clock,
            required=lambda: self.settings.policy.require_witnesses,
        )
        self.retention = Retention(
            database=self.database,
            spool=self.spool,
            audit=self.audit,
            log=self.log,
            keep=self.settings.limits.retention,
            due=self._expired_runs,
            erase=self._erase,
            exists=lambda run: bool(self.runs.state(run)),
            clock=self.clock,
        )
        self.publisher = Publisher(
            settings=lambda: self.settings,
            workers=workers,
            database=self.database,
            mailbox=self.mailbox,
            audit=self.audit,
            log=self.log,
            connected=self.connected,
            clock=self.clock,
        )

    def _announce_data_version(self, spec: RunSpec, party: str, ready: Ready, is_change: bool) -> None:
        self.active_runs.announce_version(spec, party, ready, is_change)

    def _check_changed_rows(self, spec: RunSpec, ready: Ready) -> None:
        self.active_runs.check_changed_rows(spec, ready)

    def _require_may_start(self, offer: Offer, start: Start, described: Described) -> None:
        self.active_runs.require_may_start(offer, start, described)

    def _get_target(self, data: str) -> str:
        """Return a dataset's target column; empty if the node does not bind the dataset."""
        return self.settings.data[data].target if data in self.settings.data else ""

    def _get_approvers(self, offer: Offer) -> Mapping[str, str]:
        """Return the users who must approve an offer under the current policy, each with its public key."""
        return select_policy(self.settings, offer, self.runs.described(offer.run)).approvers

    # Lifecycle.
    def reload(self, reload: Reload[NodeSettings]) -> None:
        """Put reloaded settings in force, also for the runs that wait or are in progress."""
        previous = self.settings
        self.settings = reload.settings
        self._update_accounts()

        if reload.changed:
            relaxed = list_relaxed_settings(previous.policy, self.settings.policy)
            self.audit.append("reloaded", changed=list(reload.changed), sha256=reload.digest, relaxed=relaxed)
            if relaxed:
                self.log.warning("the policy was relaxed", settings=", ".join(relaxed))

            self.active_runs.enforce_policy()
            self.offers.reconsider(previous)

        if self.connected.is_set() and previous.policy.plan_requirements != self.settings.policy.plan_requirements:
            self._announce_requirements()

        self.publisher.refresh()
        self.requirements.launcher.refresh()

    async def start(self) -> None:
        """Recover the persisted state and resume all work in progress."""
        # A power failure may have corrupted the in-flight messages of some runs, which are therefore rewound.
        with self.database.transaction():
            for run in self.power_loss.doubtful():
                self.active_runs.rewind(run)
            self.mailbox.sweep()

        if has_protocol_changed(self.database):
            self._end_attempts_after_upgrade()

        if self.settings.listen is not None:
            await self.direct_links.listen(self.settings.listen, port_file=self.spool.folder.parent / PORT_FILE)

        for started in self.runs.all(("started",)):
            self.active_runs.begin(started.run)

        self.offers.consider_next()
        self.retention.sweep()
        self._spawn(self.publisher.run())
        self._spawn(self.requirements.launcher.run())

    def _end_attempts_after_upgrade(self) -> None:
        """End the attempts that were offered under another protocol version. The upgraded hub offers their runs again.

        That includes those that have not started, so that no run is shown, approved or begun on an outdated examination.
        """
        cause = f"this node was upgraded to Hansa {packets.SOFTWARE} during this attempt"
        for node_run in self.runs.all(UNDER_WAY):
            self.active_runs.end(End(node_run.run, self.runs.attempt(node_run.run), "stopped", cause))

        record_protocol(self.database)

    async def run(self) -> None:
        """Stay connected to the hub, reconnecting with backoff, until it rejects this node permanently.

        Raises:
            IdentityError, VersionMismatch: the hub rejects this node permanently.
            StoreError: the storage failed, and the process must restart.
        """
        backoff = INITIAL_BACKOFF
        background = [
            spawn("certificate", self._renew_periodically()),
            spawn("audit-checkpoint", self._witness_periodically()),
        ]
        try:
            while True:
                start_time = time.monotonic()
                await self._connect_to_each_hub()

                self.metrics.reconnects.add()
                if time.monotonic() - start_time > _STABLE_AFTER:
                    backoff = INITIAL_BACKOFF

                # Jitter avoids a thundering herd after a hub restart.
                await asyncio.sleep(backoff * _draw_jitter(0.5, 1.5))
                backoff = min(MAX_BACKOFF, backoff * 1.5)
        finally:
            for task in background:
                task.cancel()

    async def _connect_to_each_hub(self) -> None:
        """Dial the hubs in turn, and serve each stream that opens until it ends. Raises as :meth:`run` does."""
        for address in await self._choose_hubs():
            try:
                await self._connect(address)
            except VersionMismatch:
                raise
            except IdentityError:
                if not self.credentials.certificate.has_expired(self.clock()):
                    raise
                await self._renew_expired()
            except HansaError as error:
                if self._failure.done():
                    raise self._failure.result() from None
                await self._handle_disconnect(address, error)

    async def _choose_hubs(self) -> Sequence[str]:
        """Return the addresses to dial: the leader's if one of several hubs answers, otherwise all."""
        credentials = self.credentials
        if len(credentials.addresses) > 1:
            leader = await find_leader(credentials.addresses, credentials.authority_pem, route=credentials.route)
            if leader:
                return (leader,)
        return credentials.addresses

    async def _handle_disconnect(self, address: str, error: HansaError) -> None:
        """Log why the stream to the hub ended, and renew the certificate if its expiry is the cause.

        Raises:
            IdentityError: no hub will accept this node's certificate.
        """
        cause = error
        credentials = self.credentials
        # Only a failure at the last address is diagnosed, so that the next one, which may answer, is dialled at once.
        if isinstance(error, Unreachable) and address == credentials.addresses[-1]:
            cause = await diagnose_member(credentials, address)

        # With several hubs, the one that was diagnosed may be a standby, while the leader has rejected the certificate.
        may_be_rejected = isinstance(cause, IdentityError) or len(credentials.addresses) > 1
        if may_be_rejected and credentials.certificate.has_expired(self.clock()):
            await self._renew_expired()
            return

        self.log.warning("no link", peer=HUB, address=address, reason=str(cause))
        if isinstance(cause, IdentityError):
            credentials.certificate.require_valid(self.clock())

    async def disk_failure(self) -> StoreError:
        """Wait for a storage failure, after which the process must restart."""
        return await asyncio.shield(self._failure)

    async def drain(self, signal: str = "") -> None:
        """Tell the hub that this node is shutting down, so that rounds do not wait for it."""
        self._drained = asyncio.Event()
        if self.link.connected.is_set():
            self.link.send(Farewell("the node is shutting down"))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FAREWELL_TIMEOUT):
                    await self._drained.wait()

    async def close(self) -> None:
        """Shut down gracefully. Programs resume from their current state at the next start."""
        self.retention.close()
        self.active_runs.close()
        for task in list(self._tasks):
            task.cancel()

        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.direct_links.close()
        await self.supervisor.close()
        self.power_loss.settle()
        self.database.close()
        self.audit.close()

    async def _connect(self, address: str) -> None:
        """Serve a stream to the hub until it ends or another hub takes over.

        The hub closes a stream when its certificate expires, so a renewal replaces the stream at once.
        """
        while await self._serve_until_renewal(address):
            self.log.info("reconnecting with the renewed certificate", peer=HUB)

    async def _serve_until_renewal(self, address: str) -> bool:
        """Open one stream and serve it. Return whether it was closed because this node has a new certificate."""
        # During a shutdown, an attempt to reconnect shows that the last stream has ended, for which `drain` waits.
        if self._drained is not None:
            self._drained.set()
            await _wait_until_cancelled()

        self.dialled = address
        self._renewed.clear()
        serving = asyncio.ensure_future(self._serve_stream(address))
        replaced = asyncio.ensure_future(self._wait_for_failover(address))
        renewed = asyncio.ensure_future(self._renewed.wait())
        tasks = (serving, replaced, renewed)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if serving.done():
                serving.result()
                return False
            if renewed.done():
                return True

            replaced.result()  # raises if the wait itself has failed
            raise LinkError(f"hub {address} is unresponsive; failing over to another hub")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _wait_for_failover(self, address: str) -> None:
        """Wait for a failover: another hub answers while the one at ``address`` is paused or partitioned."""
        credentials = self.credentials
        others = [other for other in credentials.addresses if other != address]
        if not others:
            await _wait_until_cancelled()

        interval = PROBE_INTERVAL
        while True:
            await asyncio.sleep(interval)
            other_leader = await find_leader(others, credentials.authority_pem, route=credentials.route)
            if not other_leader:
                interval = PROBE_INTERVAL
            elif await self.link.answers(FAILOVER_TIMEOUT):
                interval = min(MAX_PROBE_INTERVAL, 1.25 * interval)  # both addresses may belong to the same hub
            else:
                return

    async def _serve_stream(self, address: str) -> None:
        """Open a stream to the hub at ``address``, and exchange messages until it ends."""
        async with self.attested_hub.connection(self.credentials, address) as channel:
            hub = Caller(channel, address)
            accept = partial(self._accept_welcome, hub)
            try:
                reason = await open_stream(channel, rpc.LINK, address, self._instance, self.link, accept)
            except VersionMismatch:
                await (
                    hub.greet()
                )  # the hub has worded the refusal for its own log, and this says it for the node's owner
                raise
            finally:
                self.connected.clear()
                self.active_runs.clocks.note_hub_link(is_connected=False)
                self.metrics.link_connected.set(0)
            self.log.info("link closed", peer=HUB, reason=reason or None)

    async def _accept_welcome(self, hub: Caller, welcome: Welcome) -> None:
        """Check the hub's federation, version and clock from its handshake, and mark this node as connected."""
        if welcome.federation != self.credentials.identity.federation:
            raise IdentityError(f"federation mismatch: the hub belongs to '{welcome.federation}'")

        versions.require_same_protocol(welcome, sender="the hub", receiver="this machine")

        has_new_database = self.link.greet(welcome.epoch)
        if has_new_database:
            self._on_hub_restored()
        await self._compare_ledger(hub, welcome)

        skew = welcome.time - self.clock()
        if abs(skew) > MAX_CLOCK_SKEW:
            self.log.warning("clock skew", peer=HUB, seconds=round(skew, 1))

        if any(self.settings.policy.plan_requirements):
            self._announce_requirements()

        self.connected.set()
        self.active_runs.clocks.note_hub_link(is_connected=True)
        self.publisher.refresh(resend=True)
        self.metrics.link_connected.set(1)
        self.log.info("connected", peer=HUB, software=welcome.software)

    def _announce_requirements(self) -> None:
        """Tell the hub what the policy requires of every plan. It forgets this at each handshake."""
        self.egress.send_to_hub(packets.PlanRequirements(*self.settings.policy.plan_requirements))

    async def _compare_ledger(self, hub: Caller, welcome: Welcome) -> None:
        """Find out from the hub whether this home was set back in time, and which runs its ledger then lacks."""
        for lane in welcome.lanes:
            if lane.received > self.mailbox.sent(HUB, lane.run):
                self.ledger_recovery.note_rollback(f"{self.mailbox.epoch}-{lane.run}-{lane.received}")

        def end_run(run: str) -> None:
            self._control(End(run, self.runs.attempt(run), "failed", "this home was set back to an older copy"))

        await self.ledger_recovery.compare_with_hub(hub, welcome.epoch, end_run)

    def _on_hub_restored(self) -> None:
        """End all runs in progress, because the hub was restored from a backup and has lost them."""
        self.log.warning("the hub was restored from a backup", peer=HUB)
        self.audit.append("peer-restored", peer=HUB, head=self.witness.archive_checkpoint())

        for record in self.runs.all(UNDER_WAY):
            end = End(record.run, self.runs.attempt(record.run), "failed", "the hub was restored from a backup")
            self.active_runs.end(end)

        # No run can resume from its checkpoints now, but later runs may still start from the final state of a completed one.
        for run in self.journal.runs():
            if not self.runs.is_completed(run):
                self.journal.forget(run)

        self.offers.consider_next()

    async def _renew_periodically(self) -> None:
        """Renew the certificate whenever it is due."""
        while True:
            self.metrics.certificate_end.set(self.credentials.certificate.not_after)
            until_due = max(0.0, self.credentials.renew_at() - self.clock())
            await asyncio.sleep(min(_RENEWAL_CHECK_INTERVAL, until_due))
            if not self.credentials.renew_due(self.clock()):
                continue

            try:
                await self.renew()
                continue
            except HansaError as error:
                if not self.credentials.certificate.has_expired(self.clock()):  # otherwise see `_renew_expired`
                    report_failure("certificate", "certificate not renewed", error)
            except Exception as error:
                report_failure("certificate", "certificate not renewed", error)

            await asyncio.sleep(RENEWAL_RETRY_DELAY)

    async def _renew_expired(self) -> None:
        """Renew a certificate that expired while this node or the hub was off. If no hub answers, only log that.

        Raises:
            IdentityError: the hub refuses.
        """
        expiry = date(self.credentials.certificate.not_after)
        try:
            self.credentials = await renew_expired(self.credentials, self.clock)
        except LinkError as error:
            report_failure("certificate", "expired certificate not renewed", error, expired=expiry)
            return

        self.audit.append("renewed", serial=f"{self.credentials.certificate.serial:x}", expired=expiry)
        self.log.info("expired certificate renewed", expired=expiry)

        # That renewal has kept the TLS key. This one replaces it, so that a copy from before the outage becomes useless.
        try:
            await self.renew()
        except (LinkError, TrustError) as error:  # the next regular renewal replaces it
            report_failure("certificate", "certificate not renewed", error)

    async def _witness_periodically(self) -> None:
        """Periodically request the hub's audit log checkpoint for cosigning."""
        if is_coordinator_name(self.name):  # the hub takes no cosignature from a submitter's machine
            return

        delay = MAX_INITIAL_DELAY * _draw_jitter(0.5, 1.0)  # jitter avoids a thundering herd
        while True:
            await asyncio.sleep(delay)
            await self.connected.wait()
            with reporting("audit-checkpoint", "cannot cosign the hub's audit log"):
                self.witness.ask()  # it fails on a corrupt file, which the owner can repair while the node runs
            delay = REQUEST_INTERVAL

    async def renew(self) -> None:
        """Obtain a new certificate for the same identity, and reconnect to the hub with it.

        Raises:
            HansaError: the hub rejects the request, or is unreachable.
        """
        key = make_tls_key()
        async with self.attested_hub.calling(self.credentials, self.dialled or self.credentials.addresses[0]) as hub:
            certified = await hub.ask(api.Renew(make_request(self.name, key, self.credentials.sealing)), api.Certified)

        self.credentials = self.credentials.replace_certificate(certified.certificate, key, self.clock())
        self.audit.append("renewed", serial=f"{self.credentials.certificate.serial:x}")
        self.log.info("certificate renewed", until=self.credentials.certificate.not_after)
        self._renewed.set()

    # Incoming messages.

    def admit(self, peer: str, sending: Sending) -> None:
        """Check a parcel's header: it must be for a party on this node, on its sender's link, and sealed if from a node.

        This and the next methods implement :class:`hansa.deployment.transport.link.Ingress`.
        """
        if not sending.run:
            if peer != HUB:
                raise MessageRefused("control messages are accepted only from the hub")
            return

        # Another node may have got its `Start` first. A LinkError is no refusal, so it sends the message again.
        active_run = self.active.get(sending.run)
        if active_run is None and peer != HUB and self.runs.state(sending.run) == "accepted":
            raise LinkError(f"run {sending.run} has not started on this node yet; resend the message")

        if sending.kind == packets.MODEL_FILE:
            is_expected = active_run is not None and active_run.spec.inputs.get(sending.sender) == (sending.run, "")
            if peer != HUB or not is_expected or sending.sealed or sending.inline is not None:
                raise MessageRefused("this node expects no such model file")
            return

        hosts = {} if active_run is None else active_run.spec.hosts
        if active_run is None or hosts.get(sending.receiver) != self.name or sending.sender not in hosts:
            raise MessageRefused("this node does not participate in that run, or the run has no such party")

        sender_host = hosts[sending.sender]
        if active_run.route(self.name, sender_host) != peer:
            raise MessageRefused("message received on the wrong link for its sender")

        must_be_sealed = sender_host != HUB
        if sending.sealed != must_be_sealed:
            raise MessageRefused("a message from another node must be sealed, and one from the hub must not be")

    def take(self, peer: str, parcel: Parcel) -> None:
        """Handle a control message, or unseal a run's message and deliver it to its program."""
        self.metrics.messages.add("in", parcel.body.tag)
        self.metrics.bytes.add("in", by=parcel.body.size)

        try:
            if not parcel.run:
                self._control(decode(parcel.body.inline or b"", packets.TO_NODE, packets.MAX_PACKET))
                return
            active_run = self.active.get(parcel.run)
            if active_run is None:
                raise MessageRefused("this node no longer participates in that run")
            if parcel.body.tag == packets.MODEL_FILE:
                self.supervisor.add_upload(parcel.run, parcel.sender, parcel.body)
                return
            body = self.sealed_channel.open(active_run.spec, parcel) if parcel.sealed else parcel.body
        except (TrustError, MessageError) as error:
            self._record_refusal(peer, parcel, error)
            raise
        except StoreError as error:
            self.database.abandon(error)
            raise

        self.mailbox.pin(body.blob)
        self.supervisor.deliver(parcel.run, parcel.sender, parcel.receiver, body)
        self.mailbox.unpin(body.blob)  # the file has no other reference if no program took the message

    def _record_refusal(self, peer: str, parcel: Parcel, error: HansaError) -> None:
        """Count and log a refused message, and audit it unless the peer has exceeded its rate of audited refusals."""
        self.metrics.refusals.add(type(error).__name__)
        self.log.warning("message refused", peer=peer, run=parcel.run or None, reason=str(error))

        suppressed = self._refusals.take(peer)  # None if this refusal is over the limit
        if suppressed is not None:
            extra_fields = {"left_out": suppressed} if suppressed else {}
            self.audit.append("refused", run=parcel.run, sender=parcel.sender, reason=str(error), **extra_fields)

    def refused(self, peer: str, refused: Refused) -> None:
        """Count and log the rejection of a parcel that this node sent."""
        self.metrics.refusals.add("by-the-hub")
        self.log.warning("the hub refused a message", run=refused.run or None, reason=refused.reason)

    def fail_for_space(self, run: str, cause: str) -> None:
        """Withdraw from a run because this node's spool cannot hold one of its messages."""
        remedy = f"ask the owner of {self.name} to raise [limits] spool in node.toml, then: hansa resume {run}"
        self.active_runs.withdraw(run, OversizedMessage(f"{self.name} has no space: {cause}"), remedy)

    def _control(self, message: Any) -> None:
        """Handle a control message from the hub. A ``Start`` or ``End`` of another attempt is ignored."""
        if isinstance(message, Offer):
            self.offers.add(message)
        elif isinstance(message, Start):
            if self.runs.attempt(message.run) == message.attempt and self.runs.state(message.run) == "accepted":
                self.runs.keep_start(message, self.clock())
                self.offers.standing.note_start(message.run)
                self.active_runs.begin(message.run)
        elif isinstance(message, End):
            if self.runs.attempt(message.run) == message.attempt:
                self.active_runs.end(message)
                self.mailbox.end_run(message.run)
                self.offers.consider_next()
        elif isinstance(message, Standby):
            self.offers.stand_by(message)
        elif isinstance(message, packets.RequestSurvey):
            self.offers.send_survey(message)
        elif isinstance(message, Absences):
            self.active_runs.note_absences(message)
        elif isinstance(message, packets.PauseClocks):
            if self.runs.attempt(message.run) == message.attempt:
                self.supervisor.pause_briefly(message.run)
        elif isinstance(message, packets.PauseState):
            self.active_runs.clocks.note_pause(message)
            self.offers.consider_next()
        elif isinstance(message, packets.RoundEnded):
            if self.supervisor.spans is not None and self.runs.attempt(message.run) == message.attempt:
                self.supervisor.spans.end_round(message.run, message.round)
        elif isinstance(message, Recall):
            for name in message.names:
                self.active_runs.recall(name)
        elif isinstance(message, LogHead):
            self.witness.receive(message)

    # Finished runs.

    def _expired_runs(self, until: float, limit: int) -> list[tuple[str, Mapping[str, str]]]:
        """Return up to ``limit`` runs that expired by ``until``, each with the audit log fields for its deletion."""
        entry = {"by": f"this node, as [limits] retention is {self.settings.limits.retention / 86400:g} days"}
        return [(run, entry) for run in stored_runs.list_expired(self.runs, self.name, self.clock(), until, limit)]

    def _erase(self, run: str) -> None:
        """Delete what the node stores of a finished run: its results, journal, messages and record."""
        for body in self.runs.results(run).values():
            self.mailbox.release(body.blob)
        self.journal.forget(run)
        self.mailbox.end_run(run)
        self.runs.forget(run)

    # Helpers.

    def _shares_run(self, other: str) -> bool:
        """Return whether this node shares an active run with ``other`` in which ``other`` has not been revoked."""
        shared = (run for run, active_run in self.active.items() if other in active_run.spec.hosts.values())
        return any(other not in self.runs.recalled(run) for run in shared)

    def _drop(self, run: str) -> None:
        """Remove the messages of a run."""
        self.mailbox.drop(run)
        self.link.forget(run)
        self.owner_requests.forget(run)

    def _spawn(self, task: Awaitable[Any]) -> None:
        """Run a background task, which :meth:`close` cancels."""
        task = spawn("runs", task)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Future[Any]) -> None:
        """Forget a finished background task. A storage failure in it ends the node."""
        self._tasks.discard(task)
        if task.cancelled():
            return

        error = task.exception()
        if isinstance(error, StoreError):
            self.database.abandon(error)
            self._fail(error)

    def _fail(self, error: StoreError) -> None:
        """Hand the first storage failure to :meth:`disk_failure`."""
        if not self._failure.done():
            self._failure.set_result(error)


async def _wait_until_cancelled() -> None:
    await asyncio.get_running_loop().create_future()


def _draw_jitter(low: float, high: float) -> float:
    """Return a random factor for a delay, from ``low`` up to ``high``."""
    return low + (high - low) * secrets.randbelow(1000) / 1000


def _load_credentials(home: Path, settings: NodeSettings, now: float) -> Credentials:
    """Load the credentials in ``home``. Hub addresses in the settings override those from the invitation."""
    credentials = replace(Credentials.load(home, now, even_expired=True), route=settings.route)
    if not credentials.certificate.has_expired(now):  # the node has the hub renew an expired one
        credentials.certificate.require_valid(now)

    if settings.hubs:
        return replace(credentials, addresses=tuple(str(address) for address in settings.hubs))
    return credentials
