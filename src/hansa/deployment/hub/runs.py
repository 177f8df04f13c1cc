"""The run state machine on the hub, from submission to a terminal state.

::

    queued -> joining -> running -> completed

    any of the first three -> failed (with cause, party and hint) or stopped
    failed or stopped      -> queued, by `resume`

This module handles the queue, user requests and termination. ``run_admission.py`` and ``run_supervision.py`` implement
the two states that occupy machines. Every transition updates a row and adds an event in the same transaction as its
cause, so after a crash a run resumes from its last event. Both states are bounded in time: ``joining`` by the join
window, and ``running`` by the plan's deadlines, the hub's time limit and a timeout on required machines being offline.

A run's *owner* is the pair (kind, name) of the member that submitted it. Each resumption begins a new *attempt*. A *seat*
is an invited party with its machine's answer, and the *journal* stores the progress of the hub's own programs.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import final

from msgspec.structs import replace

from hansa.config.extras import require_model_libraries
from hansa.config.toml import tables_of
from hansa.core.codes import Code, encode_code
from hansa.core.message import encode
from hansa.deployment.hub.checkpoints import HubCheckpoints
from hansa.deployment.hub.coordinators import list_coordinators_of
from hansa.deployment.hub.lifecycle.slots import awaits_approval, select_competitors
from hansa.deployment.hub.model_upload import ModelUpload
from hansa.deployment.hub.node_history import NodeHistory
from hansa.deployment.hub.owner_reasons import Member, restrict_reasons
from hansa.deployment.hub.placement import place, require_enough
from hansa.deployment.hub.published_variants import (
    find_okamoto_uchiyama_variant,
    find_published_variant,
    find_quorum_variant,
)
from hansa.deployment.hub.result_holds import ResultHolds
from hansa.deployment.hub.resuming.hints import explain_refused_resume
from hansa.deployment.hub.resuming.next_attempt import choose_parties
from hansa.deployment.hub.round_records import RoundRecords
from hansa.deployment.hub.run_admission import Joining
from hansa.deployment.hub.run_events import Ending, RunEvents, failed, request_of
from hansa.deployment.hub.run_supervision import Running
from hansa.deployment.hub.run_suspension import Suspension
from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.machine.supervisor import Workers
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.store import ACTIVE, TERMINAL, Database, Journal, Mailbox, MemberTable, Record, Seat
from hansa.deployment.store.tables.runs import LEFT
from hansa.deployment.store.tables.wire_protocol import has_protocol_changed, record_protocol
from hansa.deployment.wire import events, packets
from hansa.deployment.wire.api import Participant, RunView, Submit
from hansa.deployment.wire.packets import Answer, End, Finished, Report, Trouble
from hansa.deployment.wire.reasons import Awaited, Left
from hansa.deployment.wire.waiting import describe_wait, find_waits, name_party
from hansa.deployment.wire.worker_messages import Body, Described
from hansa.errors import ConfigError, MessageRefused, NotAuthorized
from hansa.plan.resolved import NON_DEFAULT


@final
class Runs:
    """All runs of one hub.

    Args:
        database, mailbox, journal, members: store the state.
        workers: parse plans.
        settings: the hub's limits.
        certificate: returns the hub's current PEM certificate.
        connected: returns whether a node is connected.
        log, metrics: receive the events.
        rounds: writes the per-round audit records.
        clock: returns the POSIX time.
    """

    def __init__(
        self,
        database: Database,
        mailbox: Mailbox,
        journal: Journal,
        members: MemberTable,
        workers: Workers,
        settings: HubSettings,
        certificate: Callable[[], bytes],
        connected: Callable[[str], bool],
        log: Log,
        metrics: Metrics,
        rounds: RoundRecords,
        clock: Callable[[], float],
    ) -> None:
        self.run_events = RunEvents(database, mailbox, log, clock)
        self.table = self.run_events.table
        self.checkpoints = HubCheckpoints(self.table, journal, mailbox.spool)
        self.holds = ResultHolds(self.run_events)
        self.requirements: dict[str, packets.PlanRequirements] = {}  # announced by each node since its last handshake
        self._known_nodes: set[str] = set()  # those that have connected to this process
        self.running = Running(
            self.run_events,
            mailbox,
            settings,
            connected,
            metrics,
            rounds,
            self._end,
            checkpoints=self.checkpoints,
        )
        self.node_history = NodeHistory(database, mailbox, self.table)
        self.joining = Joining(
            run_events=self.run_events,
            journal=journal,
            mailbox=mailbox,
            members=members,
            limits=settings.limits,
            certificate=certificate,
            connected=connected,
            rehearse=self.running.rehearse,
            begin=self.running.begin,
            end=self._end,
            on_wait=self._begin_next,
            node_history=self.node_history,
        )
        self._suspension = Suspension(
            run_events=self.run_events,
            absentees=self.running.absentees,
            pauses=self.running.pauses,
            joining=self.joining,
            hub_slots=settings.limits.max_concurrent_runs,
        )
        self.running.absentees.on_pause = self._begin_next
        self._database = database
        self._mailbox = mailbox
        self._journal = journal
        self._members = members
        self._workers = workers
        self._max_active = settings.limits.max_concurrent_runs
        self._max_per_owner = settings.limits.max_runs_per_submitter
        self._policy = settings.policy
        self._connected = connected
        self._metrics = metrics
        self._submitting: Counter[tuple[str, str]] = Counter()  # by owner, the submissions that are not runs yet
        self._submit_locks: dict[tuple[str, str], asyncio.Lock] = {}
        self._announced_waits: dict[str, str] = {}  # by run, the last text that said whom it waits for

        # Hooks, which are set from outside. The hub's links forget a run's messages in `on_end`, after every attempt.
        self.on_end: Callable[[str], None] | None = None
        # Notifications use these two: `on_finish` when a run ends, unless the hub resumes it by itself, and
        # `on_pending`, with the run and the node, when a node has asked its owner for an approval.
        self.on_finish: Callable[[str], None] = lambda _: None
        self.on_pending: Callable[[str, str], None] = lambda *_: None

    def reload(self, settings: HubSettings) -> None:
        """Use a reloaded code allowlist and test sets."""
        self._policy = settings.policy
        self.running.settings = settings

    # User requests.

    async def submit(self, owner: tuple[str, str], request: Submit, files: ModelUpload | None = None) -> str:
        """Queue a run and return its ID. ``files`` receives the model files that the plan names.

        Raises:
            ConfigError: the plan or request is invalid, the hub would have to run code that its policy does not list, or
                the owner has reached the run limit. Nothing is stored.
            NotAuthorized: the owner was revoked during the submission.
            LinkError: a file upload was incomplete.
        """
        # While it waits for its plan and files, a submission already counts towards the owner's limit.
        self._require_capacity(owner)
        self._submitting[owner] += 1

        uploads: dict[str, Body] = {}
        reused: dict[str, Body] = {}
        bundle = b""
        try:
            # Plans are parsed in a subprocess, one at a time per owner, so that no owner can delay the others.
            async with self._submit_locks.setdefault(owner, asyncio.Lock()):
                plan = await self._workers.describe(request.plan, self._policy.allowlist)
                request = replace(request, data=request.data or plan.population or plan.name)
                request, plan, changes = await self._meet_requirements(owner, request, plan)

            if plan.files or plan.bundle or plan.checkpoints:
                if files is None:
                    raise ConfigError(
                        "the plan has a checkpoint, an input model file or a code bundle, which must be uploaded with it; submit it with: hansa submit"
                    )
                self._place(owner, plan, request, lineage={})  # validate before accepting a large upload
                digests = {digest for _, digest in plan.checkpoints}
                for digest, archive in self.checkpoints.prepare_upload(owner, digests):
                    if digest not in reused and await files.is_intact(digest, archive):
                        reused[digest] = archive
                bundle, uploads = await files.receive(plan.bundle, plan.files, checkpoints=digests - set(reused))
        finally:
            self._submitting[owner] -= 1

        # Nothing is awaited from here on, so the checks still hold when the run is stored.
        try:
            kind, name = owner
            member = self._members.get(name)
            if member is not None and member.revoked is not None:
                raise NotAuthorized(f"{kind} '{name}' was revoked while its plan was read")

            self.checkpoints.require_held(reused.values())
            lineage = {} if files is None else files.read_lineage(uploads)
            event = events.Queued("submitted", by=f"{kind} {name}")
            run = self._add(owner, plan, request, event, uploads=uploads | reused, lineage=lineage, bundle=bundle)
            for change in changes:
                self.run_events.record(run, change)
            return run
        finally:
            if files is not None:
                files.release(uploads)

    async def _meet_requirements(
        self, owner: tuple[str, str], request: Submit, plan: Described
    ) -> tuple[Submit, Described, list[events.EventCode]]:
        """Return a submission that is adapted to what its nodes require of every plan, and an event for each change."""
        changes: list[events.EventCode] = []
        if not self.requirements:
            return request, plan, changes

        hosts = place(plan, request, self._list_nodes(owner)).hosts
        announced = {node: self.requirements[node] for node in hosts.values() if node in self.requirements}

        async def describe(text: str) -> Described:
            return await self._workers.describe(text, self._policy.allowlist)

        requiring = sorted(node for node in announced if announced[node].published_only)
        data_owners = sum(host != HUB and not is_coordinator_name(host) for host in hosts.values())
        variant = None
        if requiring and all(self._admits_okamoto_uchiyama(host) for host in hosts.values() if host != HUB):
            variant = await find_okamoto_uchiyama_variant(request.plan, plan, data_owners, describe)

        if variant is not None:
            request, plan = replace(request, plan=variant.text), variant.plan
            changes.append(events.SchemeSelected())
        elif requiring and (variant := await find_published_variant(request.plan, plan, data_owners, describe)):
            request, plan = replace(request, plan=variant.text), variant.plan
            changes.append(events.PublishedSelected(tuple(requiring)))

        # A run that can start without the nodes that refuse its quorum keeps its plan, and so its digest.
        clients = {party for party, host in hosts.items() if party == host}
        refusing = {node for node in announced if announced[node].several_parties}
        can_start = len(clients - refusing) >= (request.least or len(clients))
        variant = None if can_start else await find_quorum_variant(request.plan, plan, clients, describe)
        if variant is not None:
            request, plan = replace(request, plan=variant.text), variant.plan
            changes.append(events.QuorumRaised())

        return request, plan, changes

    def _admits_okamoto_uchiyama(self, node: str) -> bool:
        """Return whether a node is known to admit that scheme."""
        required = self.requirements.get(node)
        if required is None:
            return node in self._known_nodes
        return not required.refuses_okamoto_uchiyama

    def _list_nodes(self, owner: tuple[str, str]) -> list[str]:
        """Return the nodes that a run of this owner may invite."""
        _, submitter = owner
        members = [*self._members.all(), *list_coordinators_of(self._members, submitter)]
        return [member.name for member in members if member.kind == "node" and member.revoked is None]

    def _place(
        self, owner: tuple[str, str], plan: Described, request: Submit, lineage: Mapping[str, str]
    ) -> tuple[Described, dict[str, str]]:
        """Return the plan with its parties and inputs resolved, and the machine of each party.

        ``lineage`` has the ancestors that each input model file records.

        Raises:
            ConfigError: the plan cannot run as requested.
        """
        placed = place(plan, request, self._list_nodes(owner))
        plan = replace(plan, cast=placed.roles, inputs=self._resolve_inputs(owner, plan))

        parents = {}
        for run in plan.earlier.values():
            parent = self.table.get(run)
            if parent is not None:
                parents[run] = (parent.described, request_of(parent).data)
        plan = plan.with_lineage(request.data, parents, lineage)

        if HUB in placed.hosts.values():
            # Input model files and pinned checkpoints need no entry in the hub's allowlist, because the data owners approve them.
            self._policy.require_listed(plan.unpinned_references)

        clients = [party for party in placed.hosts if plan.is_one_of_several(party)]
        require_enough(plan, request, clients)
        return plan, placed.hosts

    def _add(
        self,
        owner: tuple[str, str],
        plan: Described,
        request: Submit,
        event: events.Queued,
        *,
        uploads: Mapping[str, Body],
        lineage: Mapping[str, str],
        bundle: bytes,
    ) -> str:
        """Validate a run, store it with its parties and files, queue it, and return its ID."""
        plan, hosts = self._place(owner, plan, request, lineage)
        self._require_capacity(owner)  # the owner may have submitted others meanwhile

        # Otherwise the hub would fail only after all owners have approved the run.
        has_server = any(host == HUB and plan.roles[plan.role_of(party)].starts for party, host in hosts.items())
        if has_server and not plan.inputs and not plan.bundle:
            require_model_libraries(plan.plan, "the hub")

        run = secrets.token_hex(8)
        name = request.name or plan.name or run
        self.joining.require_sendable(name, owner, plan, request, hosts, bundle)

        now = self.run_events.clock()
        self.table.add(run, name, owner, plan, encode(request), now)
        if bundle:
            self.run_events.bundles.add(run, bundle)

        for party, host in hosts.items():
            self.table.add_seat(run, party, host)

        with self._mailbox.brought_by(" ".join(owner)):
            for input_name, file in uploads.items():
                self._journal.give(run, input_name, file)

        self.run_events.record(run, event, time=now)
        self._begin_next()
        return run

    def _resolve_inputs(self, owner: tuple[str, str], plan: Described) -> dict[str, str]:
        """Return a plan's inputs, with each earlier run as its ID. A name refers to the owner's newest completed run of that name.

        Raises:
            ConfigError: no completed run matches an input, or its result has not been released.
        """
        inputs = plan.files  # a new dict, with the inputs that are model files
        for name, reference in plan.earlier.items():
            completed = [record for record in self.table.all(("completed",)) if record.owner == owner]
            runs = [record.run for record in completed if reference in (record.run, record.name)]
            if not runs:
                raise ConfigError(
                    f"[inputs] {name}: you have no completed run named {reference!r}; see: hansa runs --all"
                )

            newest = runs[-1]
            if self.holds.hides(newest):
                code = self.holds.explain(newest, owner)
                error = ConfigError(f"[inputs] {name}: {code}")
                error.code = code
                raise error
            inputs[name] = newest

        return inputs

    def stop(self, run: str, who: str) -> None:
        """Stop a run at a user's request.

        Raises:
            ConfigError: it has ended already.
        """
        record = self.run_events.get(run)
        if record.status in TERMINAL:
            raise ConfigError(f"run {run} has already {record.status}")
        self._end(run, Ending("stopped", f"stopped by {who}", "", f"resume it with: hansa resume {run}"))

    def resume(self, run: str, who: str, *, parties: Sequence[str] = (), min_parties: int | None = None) -> str:
        """Requeue a stopped or failed run, and return the ID of the run that continues.

        The run resumes from its programs' saved states. If a machine has lost its state, the run restarts from scratch under
        a new ID, because other machines may hold later states and attempts than this hub knows of. So does a query whose
        parties change; see :func:`.resuming.next_attempt.choose_parties` for ``parties`` and ``min_parties``.

        Raises:
            ConfigError: the run is in progress or completed, its owner has too many runs, it cannot continue with these
                parties, or it must restart and its request is no longer valid.
        """
        record = self.run_events.get(run)
        if record.status not in ("stopped", "failed"):
            raise ConfigError(f"run {run} is {record.status}; only a run that was stopped or failed can be resumed")

        # A node computes a run's digest from the plan with every setting, so it would refuse this one.
        if NON_DEFAULT not in tables_of(record.described.plan):
            raise ConfigError(
                f"run {run} cannot be resumed, because it was stored without all its settings; submit its plan again"
            )

        self._require_capacity(record.owner)
        seats = self.table.seats(run)
        previous = None if record.anew else self.run_events.attempts.last(run)  # `node_lost_state` sets `anew`
        request, restarts = choose_parties(
            record, seats, previous, self._list_nodes(record.owner), parties=parties, min_parties=min_parties
        )
        if restarts or record.anew:
            return self._restart(record, request, who)

        if request != request_of(record):
            self._change_parties(record, request)
        self.table.clear_answers(run)
        self.table.set(
            run,
            status="queued",
            cause="",
            party="",
            remedy="",
            ended=None,
            attempt=record.attempt + 1,
            created=self.run_events.clock(),
        )
        self.run_events.record(run, events.Queued("resumed", by=who))
        self._begin_next()

        return run

    def _change_parties(self, record: Record, request: Submit) -> None:
        """Replace a run's request, and its seats by those of the request's parties.

        Raises:
            ConfigError: the parties cannot be placed. Nothing is changed.
        """
        run = record.run
        placed = place(record.described, request, self._list_nodes(record.owner))
        plan = replace(record.described, cast=record.described.cast | placed.roles)  # the report names former parties
        bundle = self.run_events.bundles.read(run)
        self.joining.require_sendable(record.name, record.owner, plan, request, placed.hosts, bundle)

        self.table.set(run, request=encode(request), described=encode(plan))
        self.table.remove_seats(run)
        for party, host in placed.hosts.items():
            self.table.add_seat(run, party, host)

    def _restart(self, record: Record, request: Submit, who: str) -> str:
        """Submit a run again under a new ID, with the same files, and return that ID."""
        uploads = self.checkpoints.list_archives(record)
        for name in record.described.files:
            stored = self._journal.given(record.run, name)
            if stored is not None:
                _, uploads[name] = stored

        new_run = self._add(
            record.owner,
            record.described,
            request,
            events.Queued("restarted", by=who, earlier_run=record.run),
            uploads=uploads,
            lineage=record.described.file_lineage,
            bundle=self.run_events.bundles.read(record.run),
        )
        self.table.set(record.run, remedy=f"it was restarted as run {new_run}")
        return new_run

    def require_over(self, run: str) -> Record:
        """Return a run that has ended.

        Raises:
            ConfigError: it has not.
        """
        record = self.run_events.get(run)
        if record.status not in TERMINAL:
            raise ConfigError(
                f"run {run} is {record.status}, and only a run that has ended can be forgotten; end it with: hansa stop {run}"
            )

        return record

    def forget(self, run: str) -> None:
        """Delete all state of a finished run, except the ``End`` messages still queued for offline nodes."""
        self._journal.forget(run)
        self.checkpoints.remove_unpacked()
        self._mailbox.end_run(run)
        self.run_events.forget(run)
        self._update_gauges()

    def view(self, record: Record, reader: Member | None = None) -> RunView:
        """Return the API view of a run, with the owners' reasons that ``reader`` may read. The caller checks authorization."""
        plan = record.described
        _, owner_name = record.owner
        seats = tuple(self._view_seat(record, seat) for seat in self.table.seats(record.run))

        view = RunView(
            run=record.run,
            name=record.name,
            owner=owner_name,
            status=record.status,
            cause=record.cause,
            party=record.party,
            remedy=record.remedy,
            round=record.round,
            rounds=plan.summary.terms.last,
            created=self.table.find_submission_time(record),
            started=record.started,
            ended=record.ended,
            digest=plan.summary.digest,
            participants=seats,
            holds=self.run_events.holds.of(record.run),
        )
        return restrict_reasons(view, record.owner, reader)

    def count_unapproved(self) -> int:
        """Return the number of runs that wait for the owner of a node."""
        joining = self.table.all(("joining",))
        return sum(any(awaits_approval(seat) for seat in self.table.seats(record.run)) for record in joining)

    def _view_seat(self, record: Record, seat: Seat) -> Participant:
        """Return the API view of an invited party."""
        connected = seat.host == HUB or self._connected(seat.host)

        code: Code | None = None
        if seat.finished == LEFT:
            member = self._members.get(seat.host)
            revoked = None if member is None else member.revoked
            code = Left(was_revoked=revoked is not None and revoked <= (record.ended or revoked))
        elif seat.host in self.running.pauses.get(record.run).awaited:
            code = Awaited()
        if code is not None:
            return Participant(seat.party, seat.host, seat.answer, str(code), connected, encode_code(code))

        # It no longer matters that a node was on standby, or that its owner could have approved the run.
        was_on_standby = record.ended and seat.answer == "accepted"
        is_too_late = record.status != "joining" and awaits_approval(seat)
        if was_on_standby or is_too_late:
            return Participant(seat.party, seat.host, seat.answer, "", connected)
        return Participant(seat.party, seat.host, seat.answer, seat.reason, connected, encode_code(seat.code))

    def _require_capacity(self, owner: tuple[str, str]) -> None:
        """Check that an owner may queue another run.

        Raises:
            ConfigError: the owner has reached the hub's limit on unfinished runs.
        """
        n_unfinished = self.table.count_unfinished(owner) + self._submitting[owner]
        if n_unfinished >= self._max_per_owner:
            kind, name = owner
            raise ConfigError(
                f"{kind} '{name}' has {n_unfinished} unfinished runs, and the hub's limit is {self._max_per_owner}: "
                "wait for one to end, stop one (hansa stop RUN), or ask the hub's operator to raise [limits] "
                "max_runs_per_submitter"
            )

    # Messages from nodes.

    def receive(self, node: str, message: Answer | Report | Trouble | Finished | packets.StillComputing) -> None:
        """Apply a node's message to its run.

        Raises:
            MessageRefused: the node may not send this.
        """
        record = self.table.get(message.run)
        node_parties = {seat.party for seat in self.table.seats(message.run) if seat.host == node}
        if record is None or not node_parties:
            raise MessageRefused("this run does not exist, or this node hosts none of its parties")
        if not isinstance(message, Answer) and message.party not in node_parties:
            raise MessageRefused(f"'{message.party}' is not hosted on this node")

        # The run or the attempt may have ended while the message was in flight. A report names no attempt.
        is_other_attempt = not isinstance(message, Report) and message.attempt != record.attempt
        if record.status not in ACTIVE or is_other_attempt:
            return

        if isinstance(message, Answer):
            self._receive_answer(record, node, message)
        elif self.running.seat_of(message.run, message.party):  # ignore excluded parties
            self.running.receive(record, message)

    def _receive_answer(self, record: Record, node: str, answer: Answer) -> None:
        """Apply a node's answer to an offer. If the run is still joining afterwards, announce what it waits for."""
        self.joining.receive(record, node, answer)

        record = self.run_events.get(record.run)  # the answer may have started or ended the run
        if record.status != "joining":
            return

        self._announce_wait(record)
        if any(seat.host == node and awaits_approval(seat) for seat in self.table.seats(record.run)):
            self.on_pending(record.run, node)

    def _announce_wait(self, record: Record) -> None:
        """Record whom a joining run waits for, once every connected node has answered and whenever that changes."""
        view = self.view(record)
        reasons = {wait.reason for wait in find_waits(view)}
        awaits_first_answer = "checking" in reasons
        awaits_only_offline = reasons <= {"offline"}  # offline nodes were announced with the offers
        if awaits_first_answer or awaits_only_offline:
            return

        text = describe_wait(view)
        if text != self._announced_waits.get(record.run):
            self._announced_waits[record.run] = text
            self.run_events.record(record.run, events.Waiting(tuple(sorted(reasons)), text))

    def node_connected(self, node: str) -> None:
        """Continue the runs that were waiting for a node. If its policy requires anything of plans, it says so next."""
        self._known_nodes.add(node)
        self.requirements.pop(node, None)

        self.running.node_connected(node)
        self._reconsider(node)

    def node_disconnected(self, node: str, *, shut_down: bool = False) -> None:
        """Start the timeouts for a node that lost its connection, or that ``shut_down`` in order."""
        self.running.node_disconnected(node, shut_down=shut_down)
        self._reconsider(node)

    def _reconsider(self, node: str) -> None:
        """Decide again on the joining runs that involve a node, and give any slot that this frees to a queued run."""
        self.joining.reconsider(node)
        self._begin_next()

    def node_lost_state(self, node: str, cause: str) -> None:
        """Record that a node has lost its state for unfinished runs. Active runs continue without it, or fail."""
        for record in self.table.all(("queued", *ACTIVE, "stopped", "failed")):
            if all(seat.host != node for seat in self.table.seats(record.run)):
                continue
            if record.status == "queued" and record.attempt == 1:
                continue  # no party was asked yet

            self.table.set(record.run, anew=1)  # `resume` must now restart the run from scratch
            if record.status == "queued":
                remedy = f"restart it with: hansa resume {record.run}"
                self._end(record.run, failed("state-lost", f"{cause}, so the run cannot resume", node, remedy))
            else:
                self._remove_node(record, node, cause)

    def _remove_node(self, record: Record, node: str, cause: str) -> None:
        """Have an active run do without a node, as if it had lost its state. The run continues or fails."""
        if record.status == "joining":
            self.joining.node_lost_state(record, node, cause)
        elif record.status == "running":
            self.running.node_lost_state(record, node, cause)

    def remove_revoked_nodes(self) -> None:
        """Remove revoked nodes from the active runs, which then continue or fail."""
        members = [*self._members.all(), *self._members.list_coordinators()]
        revoked = [member.name for member in members if member.kind == "node" and member.revoked is not None]
        for run in [record.run for record in self.table.all(ACTIVE)]:
            for node in [seat.host for seat in self.table.seats(run) if seat.host in revoked]:
                record = self.run_events.get(run)
                if record.status == "joining":
                    self.joining.node_lost_state(record, node, "it was revoked")
                elif record.status == "running":
                    self.running.revoked(record, node)

    def stop_runs_of_revoked_submitters(self) -> None:
        """Stop the runs whose submitters were revoked since they submitted them; an operator may resume them."""
        unfinished = [record for status in ("queued", *ACTIVE) for record in self.table.all((status,))]
        for record in unfinished:  # queued runs first, or ending an active run would start them
            _, submitter = record.owner
            member = self._members.get(submitter)
            if member is not None and member.revoked is not None and member.revoked >= record.queued:
                cause = f"its submitter, {' '.join(record.owner)}, was revoked"
                remedy = f"an operator can resume it with: hansa resume {record.run}"
                self._end(record.run, Ending("stopped", cause, "", remedy))

    # Scheduling and termination.

    def recover(self, doubtful: Sequence[str] = ()) -> None:
        """Resume all runs that were active when the hub last stopped.

        Args:
            doubtful: runs that may have lost messages in a power failure. They start a new attempt from their saved state.
        """
        self.stop_runs_of_revoked_submitters()  # a hub's owner can revoke a member while the hub is down

        # Restarting a run starts queued ones too, so all others are recovered first.
        restarts: dict[str, Ending] = {}
        was_upgraded = has_protocol_changed(self._database)
        for record in self.table.all(ACTIVE):
            ending = _find_forced_ending(record, doubtful, was_upgraded=was_upgraded)
            if ending is not None:
                restarts[record.run] = ending
                continue

            self.run_events.log.info("run recovered", run=record.run, status=record.status)
            if record.status == "joining":
                self.joining.recover(record)
            else:
                self.running.begin(record)

        self.remove_revoked_nodes()
        for run, ending in restarts.items():
            self._begin_new_attempt(run, ending)

        record_protocol(self._database)
        self._begin_next()

    def _begin_new_attempt(self, run: str, ending: Ending) -> None:
        """End a run's attempt and resume the run. If it cannot be resumed, that end is final."""
        self._end(run, ending, final=False)
        try:
            self.resume(run, "the hub")
        except ConfigError as error:
            self.table.set(run, remedy=f"automatic resume failed: {error}")
            self.on_finish(run)

    def close(self) -> None:
        """Cancel all timers and dry runs."""
        self.run_events.close()
        self.joining.close()
        self.running.close()

    def _begin_next(self) -> None:
        """Start queued runs up to the concurrency limit, preferring the owner with the fewest active runs.

        A run that waits for a person does not count, and one that is paused gives way.
        """
        self._suspension.wake_ready_runs()
        while True:
            # Sending offers can start or end runs, so the table is read again each time.
            queued = [record for record in self.table.all(("queued",)) if not self._suspension.must_yield(record)]
            if not queued:
                break

            occupying = self._suspension.list_occupying()
            startable = [run for run in queued if len(select_competitors(run, occupying)) < self._max_active]
            if not startable:
                break

            runs_by_owner = Counter(record.owner for record in occupying)
            next_run = min(startable, key=lambda record: (runs_by_owner[record.owner], record.queued))
            self.joining.send_offers(next_run)

        if self._suspension.free_slots():
            self._begin_next()
        self._update_gauges()

    def _update_gauges(self) -> None:
        counts = self.table.count_by_status()
        for status in (*ACTIVE, *TERMINAL, "queued"):
            self._metrics.runs.set(counts.get(status, 0), status)

    def _end(self, run: str, ending: Ending, *, final: bool = True) -> None:
        """Move a run from any state to a terminal one. The end is not ``final`` if the hub resumes the run at once."""
        record = self.run_events.get(run)
        self.run_events.unschedule(run)
        self.running.end(run, is_completed=ending.status == "completed")
        self.joining.end(run)
        self._announced_waits.pop(run, None)

        remedy = ending.remedy
        if ending.status == "completed":
            self._journal.complete(run)
        else:
            self._journal.rewind(run)
            remedy = explain_refused_resume(record, self.run_events, self._list_nodes(record.owner)) or remedy

        self.table.set(
            run,
            status=ending.status,
            cause=ending.cause,
            party=ending.party,
            remedy=remedy,
            ended=self.run_events.clock(),
        )

        self._record_end(record, ending)
        if final:
            self.on_finish(run)

        # Discard the run's undelivered messages, and tell the nodes.
        self._mailbox.drop(run)
        if self.on_end is not None:
            self.on_end(run)
        self._mailbox.end_run(run)
        self._notify_nodes(record, ending)

        # Hand on the run's slot. `record` has the status from before the end.
        if record.status == "running":
            self.joining.reconsider()
        self._begin_next()

    def _record_end(self, record: Record, ending: Ending) -> None:
        """Record a run's last events: the privacy guarantees if it completed, and how it ended."""
        statement = record.described.statement
        if ending.status == "completed" and statement is not None:
            for line in statement.summarize():
                self.run_events.record(record.run, events.Guarantee(line))

        ended = events.Ended(ending.status, ending.cause, name_party(self.view(record), ending.party), ending.round)
        self.run_events.record(record.run, ended, party=ending.party)
        if ending.status == "failed":
            self._metrics.failures.add(ending.kind)
        elif ending.status == "completed":
            self.holds.announce_wait(record.run)

    def _notify_nodes(self, record: Record, ending: Ending) -> None:
        """Tell every invited node that the run has ended, in place of any offer or start that it has not received."""
        # The cause may quote many parties, and an oversized control message is rejected.
        end = End(record.run, record.attempt, ending.status, packets.sentence(ending.cause))
        for machine in dict.fromkeys(seat.host for seat in self.table.seats(record.run)):
            if machine != HUB:
                self.run_events.withdraw(machine, record.run)
                self.run_events.send(machine, end)


def _find_forced_ending(record: Record, doubtful: Sequence[str], *, was_upgraded: bool) -> Ending | None:
    """Return the end of an attempt that cannot continue after the hub's restart, or None."""
    remedy = "it resumes automatically from its last checkpoint"
    if record.run in doubtful:
        return failed(
            "power-lost", "a power failure or a damaged file on the hub's machine lost in-flight messages", "", remedy
        )
    if was_upgraded:
        return Ending("stopped", f"the hub was upgraded to Hansa {packets.SOFTWARE} during this attempt", "", remedy)
    return None
