"""The ``running`` state of a run: the hub's own programs, progress reports, failures, offline nodes and termination.

A run ends when all self-starting programs have finished, an indispensable program fails, too few parties remain, or
its time limit expires. It pauses while a node that it needs is offline; see :mod:`.lifecycle.pauses`. Rounds stop waiting
for any other after ``[limits] offline_timeout``, if they reach their quorum.

These terms decide what the loss of a party means:

- A *self-starting* program begins with the run, as a server's or a peer's does. Any other is started by a message.
- An *irreplaceable* party is one without which the plan cannot continue; see :func:`.lifecycle.causes.is_irreplaceable`.
- An *indispensable* party is irreplaceable, or is the last self-starting one. Its loss fails the run. Any other party is
  *dropped*, and the run fails only if no round can reach its quorum any more.

Dropping a party may end the run, which deletes its state. Methods therefore check again that the run is still in ``_states``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, final

import msgspec

from hansa.artifacts.round_timing import RoundClock
from hansa.core.codes import decode_code
from hansa.core.message import decode, encode
from hansa.core.party.intake import MODEL_OFFERS, OverdueNotice
from hansa.core.patterns.progress import MAX_SUMS, decode_progress, read_coalition, unpack_sums
from hansa.core.patterns.skipped_rounds import explain_untrained
from hansa.core.protocol import OWNER, Progress, Release, Withdraw
from hansa.core.terms import Terms
from hansa.deployment.hub import data_lineage
from hansa.deployment.hub.checkpoints import HubCheckpoints
from hansa.deployment.hub.lifecycle import causes
from hansa.deployment.hub.lifecycle.absences import Absentees
from hansa.deployment.hub.lifecycle.failures import Failures
from hansa.deployment.hub.lifecycle.pauses import Pauses
from hansa.deployment.hub.lifecycle.slow_parties import SlowParties
from hansa.deployment.hub.round_records import RoundRecords
from hansa.deployment.hub.round_traces import RoundTraces
from hansa.deployment.hub.run_events import Ending, RunEvents, failed, request_of, shape_of
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.data_guard import has_test_set
from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.machine.supervisor import RunSpec, Supervisor
from hansa.deployment.process.background import spawn
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.store import ACTIVE, LEFT, Mailbox, Record, Seat
from hansa.deployment.store.tables.runs import FAILED, SUCCEEDED
from hansa.deployment.wire import events
from hansa.deployment.wire.packets import MAX_PROGRESS, Finished, PauseClocks, Report, StillComputing, Trouble
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.deployment.wire.reasons import DataChanged
from hansa.deployment.wire.worker_messages import Body, Failed, Ready
from hansa.deployment.worker.data.binding import ARCHIVES, make_schema_entries, make_shape_entries
from hansa.errors import ConfigError, MessageError, MessageRefused, OversizedMessage, limit_round, nearest

LOST_AFTER: Final = 600.0
"""Seconds after which an offline peer is dropped, and a run that cannot pause fails without a node that it needs."""
MAX_UNSOLICITED: Final = 100
"""The number of messages that a party may send to the hub's programs without having received any."""
MAX_REPLIES: Final = 16
"""The number of further messages that it may send for each one that it receives."""
_MAX_ROUND: Final = (1 << 53) - 1
"""The highest round number in a report."""
ANY_MACHINE: Final = ""
"""Sentinel machine name for a run that is waiting for any of its machines to reconnect."""
MAX_METRICS: Final = 1000
"""Maximum number of distinct metrics per run; each becomes a column in its tables."""
_UNBOUNDED_ROUNDS_FOR_BYTES: Final = 10_000
_UNBOUNDED_ROUNDS_FOR_MESSAGES: Final = 100_000
"""The number of rounds that each of the two quotas assumes for a plan that sets no limit."""


def budget(rounds: int | None, parties: int) -> int:
    """Return a party's quota for control messages in one attempt of a run, in bytes.

    Each round adds a fixed amount plus 512 bytes per party.

    Args:
        rounds: the plan's number of rounds, or None if unbounded.
        parties: the number of participants.

    >>> budget(10, 4)
    4235264
    """
    bytes_per_round = min(MAX_PROGRESS, 2048 + 512 * parties)
    return 4 * MAX_PROGRESS + (rounds or _UNBOUNDED_ROUNDS_FOR_BYTES) * bytes_per_round


@dataclass(slots=True)
class _Exchange:
    """The numbers of messages that the hub's programs have sent to a party, and have received from it."""

    requests: int = 0
    replies: int = 0


@dataclass
class _RunState:
    """What the hub keeps in memory about a running run. :meth:`Running.begin` rebuilds it after a restart.

    Args:
        seats: the parties that take part, as they were when the state was built.
        tags: the tags of the plan's message classes.
        round_start: when the current round began, in POSIX seconds.
        left: the parties that were revoked or have lost their state.
        failed: those, and the parties whose programs have failed permanently.
        round_clock: times the parties' replies; None if cohorts are secret, because the times would reveal them.
        message_names: the name of each message class, by tag.
        slow_parties: decides whether the run waits for a party that is still computing.
        traces: ends each round's trace.
        metric_names: the metrics that were reported so far.
    """

    seats: dict[str, Seat]
    tags: frozenset[str]
    round_start: float
    left: set[str]
    failed: set[str]
    round_clock: RoundClock | None
    message_names: dict[str, str]
    slow_parties: SlowParties
    traces: RoundTraces
    metric_names: set[str] = field(default_factory=set)


@final
class Running:
    """Manages the runs in the ``running`` state, and serves as the egress of the hub's own programs.

    Args:
        run_events: state and events of all runs.
        mailbox: queues the messages that the hub's programs send.
        settings: the hub's limits and data bindings.
        connected: returns whether a node is connected.
        metrics: the hub's metrics.
        rounds: writes the per-round audit records.
        end: called when a run ends.
    """

    def __init__(
        self,
        run_events: RunEvents,
        mailbox: Mailbox,
        settings: HubSettings,
        connected: Callable[[str], bool],
        metrics: Metrics,
        rounds: RoundRecords,
        end: Callable[[str, Ending], None],
        *,
        checkpoints: HubCheckpoints,
    ) -> None:
        self._checkpoints = checkpoints
        self._run_events = run_events
        self._table = run_events.table
        self._mailbox = mailbox
        self.settings = settings
        self._connected = connected
        self._metrics = metrics
        self._rounds = rounds
        self._end = end
        self._states: dict[str, _RunState] = {}
        # By run and party: the number of its control messages and their bytes.
        self._quota_used: dict[tuple[str, str], tuple[int, int]] = {}
        self._exchanges: defaultdict[tuple[str, str], _Exchange] = defaultdict(_Exchange)  # by run and party
        # By run and the awaited machine.
        self._reconnect_timers: dict[tuple[str, str], asyncio.TimerHandle] = {}
        self.pauses = Pauses(
            run_events=run_events,
            get_limits=lambda: self.settings.limits,
            connected=connected,
            get_supervisor=lambda: self.supervisor,
            end=end,
        )
        self.absentees = Absentees(
            run_events=run_events,
            grace=settings.limits.offline_timeout,
            connected=connected,
            get_supervisor=lambda: self.supervisor,
            pauses=self.pauses,
        )
        self.absentees.on_offline = self._complete_without_offline
        self._failures = Failures(run_events, end)
        self._cleanups: set[asyncio.Future[list[None]]] = set()
        self.supervisor: Supervisor | None = None
        self.on_model: Callable[[Record, str, Body], None] = lambda *_: None

    def begin(self, record: Record) -> None:
        """Load a run's in-memory state, and start the hub's own programs."""
        run = record.run
        plan = record.described
        now = self._run_events.clock()
        seats = {seat.party: seat for seat in self._list_accepted(run)}
        disclosures = () if plan.statement is None else plan.statement.disclosures
        assert self.supervisor is not None
        state = _RunState(
            seats=seats,
            tags=frozenset(plan.classes),
            round_start=now,
            left={party for party, seat in seats.items() if seat.finished == LEFT},
            failed={party for party, seat in seats.items() if seat.finished in (FAILED, LEFT)},
            round_clock=None if plan.summary.secret else RoundClock(now),
            message_names={disclosure.tag: disclosure.message for disclosure in disclosures},
            slow_parties=SlowParties(record),
            traces=RoundTraces(record, self._run_events, self.supervisor.spans),
        )
        self._states[run] = state
        for party, used in self._table.sent_since(run, record.started or 0.0).items():
            self._quota_used[run, party] = used  # a hub restart must not reset the quota

        spec = self._build_spec(record, seats)
        self.supervisor.begin(spec)

        self.absentees.begin(run)
        for machine in set(spec.hosts.values()):
            if not self._connected(machine):
                self._await_reconnect(run, machine)

        elapsed = max(0.0, now - (record.started or now))  # a clock may be set back
        running_time = max(0.0, elapsed - self.pauses.measure_paused_time(run))
        time_limit = plan.summary.terms.extend_time_limit(self.settings.limits.max_run_time)
        self._schedule_time_limit(run, time_limit - running_time)
        self._failures.recover(record, [party for party in state.failed if self._is_indispensable(run, party)])

    def _build_spec(self, record: Record, seats: Mapping[str, Seat]) -> RunSpec:
        """Build the supervisor's specification of a run with these participants."""
        plan = record.described
        hosts = {party: seat.host for party, seat in seats.items()}
        binding = self.settings.data.get(request_of(record).data)
        data = {} if binding is None else binding.plain(plan.codebook) | self._make_data_checks(record, seats)
        if plan.summary.server_needs_schema:
            data |= make_schema_entries(self._run_events.data_versions.get_schema(record.run))

        if archives := self._checkpoints.list_archives(record):
            data[ARCHIVES] = {digest: archive.blob for digest, archive in archives.items()}

        # An input is an earlier run with its plan, unless that was deleted, or a file that was uploaded with this run.
        inputs = {}
        for name, run in plan.earlier.items():
            earlier = self._table.get(run)
            if earlier is not None:
                inputs[name] = (run, earlier.described.plan)
        for name in plan.files:
            inputs[name] = (record.run, "")

        return RunSpec(
            run=record.run,
            attempt=record.attempt,
            plan=plan.plan,
            roles=plan.by_role(hosts),
            starting=frozenset(name for name, role in plan.roles.items() if role.starts),
            hosts=hosts,
            data=data,
            shape=shape_of(plan, seats.values()),
            vouched=plan.vouched,
            inputs=inputs,
            code=self.settings.policy.allowlist,
            withdraws=Withdraw.tag in plan.classes,
            secret=plan.summary.secret,
        )

    def _make_data_checks(self, record: Record, seats: Mapping[str, Seat]) -> dict[str, Any]:
        """Return the entries with which a worker aligns the hub's test set to the parties' data, and verifies its version."""
        assert self.supervisor is not None
        guard = self.supervisor.data_guard
        if guard is None or not has_test_set(record.described):
            return {}

        name = request_of(record).data
        entries = guard.make_entries(record.run, name, self.settings.data[name])
        entries |= make_schema_entries(self._run_events.data_versions.get_schema(record.run))

        # Unlike the shape in `Start`, a seat's own has the digest that ignores the case of names.
        shape = next((seat.shape for seat in seats.values() if seat.shape is not None), None)
        return entries | make_shape_entries(shape)

    def record_own_version(self, spec: RunSpec, party: str, ready: Ready, is_change: bool) -> None:
        """Add the version of the hub's own data to a run's lineage."""
        data_lineage.record_versions(self._run_events, spec.run, {HUB: str(ready.data_version)})

    async def rehearse(self, record: Record, seats: Collection[Seat]) -> Ending | None:
        """Dry-run the start of the hub's programs before any party is started. Return the failure, or None on success."""
        assert self.supervisor is not None
        spec = self._build_spec(record, {seat.party: seat for seat in seats})
        for party, host in spec.hosts.items():
            if host == HUB and spec.role_of(party) in spec.starting:
                failure = await self.supervisor.rehearse(spec, party)
                if failure is not None:
                    return failed(causes.label_failure(failure.kind), failure.what, party, failure.remedy)

        return None

    def end(self, run: str, *, is_completed: bool = False) -> None:
        """Stop the hub's programs for a finished run, and cancel its reconnection timeouts."""
        if run in self._states:
            self._states[run].traces.end_attempt(is_completed=is_completed)

        assert self.supervisor is not None
        cleanup = spawn("runs", self.supervisor.end(run))
        self._cleanups.add(cleanup)
        cleanup.add_done_callback(self._cleanups.discard)

        self._states.pop(run, None)
        self._failures.forget(run)
        self.absentees.forget(run)
        for key in _list_keys(self._reconnect_timers, run):
            self._reconnect_timers.pop(key).cancel()
        for key in _list_keys(self._quota_used, run):
            del self._quota_used[key]
        for key in _list_keys(self._exchanges, run):
            del self._exchanges[key]

    def close(self) -> None:
        """Cancel all reconnection timeouts."""
        self.absentees.close()
        for timer in self._reconnect_timers.values():
            timer.cancel()

    def seat_of(self, run: str, party: str) -> str:
        """Return a party's machine, or an empty string if the party is unknown or has left, or the run is not running."""
        state = self._states.get(run)
        if state is None or party not in state.seats or party in state.left:
            return ""
        return state.seats[party].host

    def _get_seats(self, run: str) -> Mapping[str, Seat]:
        """Return the parties that take part in a run; empty if it is not running."""
        return self._states[run].seats if run in self._states else {}

    def _list_accepted(self, run: str) -> list[Seat]:
        """Return the parties that take part in a run from the table, which knows whether each has finished."""
        return [seat for seat in self._table.seats(run) if seat.answer == "accepted"]

    # Nodes that connect and disconnect.

    def node_connected(self, node: str) -> None:
        """Cancel the reconnection timeouts of a node that has reconnected."""
        for run, awaited in list(self._reconnect_timers):
            hosts = (seat.host for seat in self._states[run].seats.values())
            if awaited == node or (awaited == ANY_MACHINE and node in hosts):
                self._reconnect_timers.pop((run, awaited)).cancel()
        self.absentees.connect(node)

    def node_disconnected(self, node: str, *, shut_down: bool = False) -> None:
        """Start reconnection timeouts in the runs that depend on a node."""
        for run in self._states:
            self._await_reconnect(run, node)
        self.absentees.disconnect(node, shut_down=shut_down)

    def _has_live_node(self, run: str) -> bool:
        """Return whether any connected node hosts a party of the run that has neither failed nor left."""
        state = self._states[run]
        hosts = (seat.host for seat in state.seats.values() if seat.party not in state.failed)
        return any(host != HUB and self._connected(host) for host in hosts)

    def _await_any_node(self, run: str) -> None:
        """Start a timeout for a run that cannot pause, if none of its nodes is connected."""
        if self._run_events.get(run).described.can_pause:
            return
        if (run, ANY_MACHINE) in self._reconnect_timers or self._has_live_node(run):
            return

        seconds = _find_patience(self._run_events.get(run).described.summary.terms)
        timer = asyncio.get_running_loop().call_later(seconds, self._on_all_offline, run, seconds)
        self._reconnect_timers[run, ANY_MACHINE] = timer

    def _await_reconnect(self, run: str, node: str) -> None:
        """Start a timeout for an offline node, if it hosts a self-starting or irreplaceable party of the run."""
        self._await_any_node(run)
        if node == HUB:
            return

        plan = self._run_events.get(run).described
        parties = [seat.party for seat in self._states[run].seats.values() if seat.host == node]
        is_self_starting = any(self._is_self_starting(run, party) for party in parties)
        if not is_self_starting and not any(causes.is_irreplaceable(plan, party) for party in parties):
            return

        # Parties that wait for this one have the plan's timeout, which may be longer.
        seconds = LOST_AFTER
        if plan.driver and DRIVER_ROLE in parties:
            seconds = self.settings.limits.coordinator_timeout
        elif causes.needs_everyone(plan) or not is_self_starting:
            seconds = _find_patience(plan.summary.terms)

        previous_timer = self._reconnect_timers.pop((run, node), None)
        if previous_timer is not None:
            previous_timer.cancel()
        timer = asyncio.get_running_loop().call_later(seconds, self._on_reconnect_timeout, run, node, seconds)
        self._reconnect_timers[run, node] = timer

    def _on_all_offline(self, run: str, seconds: float) -> None:
        """Fail a run whose nodes have all been offline for ``seconds``."""
        self._reconnect_timers.pop((run, ANY_MACHINE), None)
        if not self._has_live_node(run):
            cause = f"no site has been available for {seconds:g} s"
            self._end(run, failed("away", cause, "", f"reconnect the nodes, then: hansa resume {run}"))

    def _on_reconnect_timeout(self, run: str, node: str, seconds: float) -> None:
        self._reconnect_timers.pop((run, node), None)
        record = self._table.get(run)
        if record is None or record.status != "running" or self._connected(node):
            return

        cause = f"{node} has been offline for {seconds:g} s"
        if record.described.driver and self.seat_of(run, DRIVER_ROLE) == node:
            remedy = f"continue it with: hansa resume {run}"
            self._end(run, Ending("stopped", f"its coordinator {cause}", "", remedy))
            return

        if node in self.pauses.get(run).awaited:  # the pause has its own limit, but may end without this node
            self._await_reconnect(run, node)
            return

        self._continue_without(run, node, "away", cause, f"reconnect it, then: hansa resume {run}")

    def node_lost_state(self, record: Record, node: str, cause: str) -> None:
        """Continue without a node that has lost its state for a run, or fail the run."""
        remedy = f"restart it with: hansa resume {record.run}"
        self._continue_without(record.run, node, "state-lost", cause, remedy, permanent=True)

    def revoked(self, record: Record, node: str) -> None:
        """Continue without a revoked node, or fail the run."""
        parties = [seat.party for seat in self._table.seats(record.run) if seat.host == node]
        if any(causes.is_irreplaceable(record.described, party) for party in parties):
            remedy = "submit the plan again, with another node in its place"
        else:
            remedy = f"continue without it: hansa resume {record.run}"

        self._continue_without(record.run, node, "revoked", f"{node} was revoked", remedy, permanent=True)

    def _continue_without(
        self, run: str, node: str, kind: str, cause: str, remedy: str, permanent: bool = False
    ) -> None:
        """Continue without a node's self-starting programs, or fail the run if one of its parties is indispensable.

        Args:
            run, node: the run, and the node that it has lost.
            kind, cause, remedy: describe the loss, as in :class:`Ending`.
            permanent: whether all of the node's parties leave the run for good, as after a revocation. Otherwise the node is
                only offline, and its other parties may return.
        """
        seats = [seat for seat in self._list_accepted(run) if seat.host == node and not seat.finished]
        for seat in seats:
            if self._is_indispensable(run, seat.party):
                self._end(run, failed(kind, f"{cause}, and the run cannot continue without it", seat.party, remedy))
                return

        for seat in seats:
            if run not in self._states:
                return  # the loss of the previous party has ended the run

            failure = failed(kind, cause, seat.party, remedy)
            if permanent:
                self._states[run].left.add(seat.party)
                self._drop(run, failure, LEFT, add_event=True)
            elif self._is_self_starting(run, seat.party):
                self._drop(run, failure, FAILED, add_event=True)

    def _drop(self, run: str, failure: Ending, outcome: int, *, add_event: bool = False) -> None:
        """Continue without a party that has failed or left, or fail the run if no round can reach its quorum any more.

        Args:
            run: the run's ID.
            failure: names the party and the cause, and is the run's end if it fails now.
            outcome: ``FAILED`` or ``LEFT``, for the party's seat.
            add_event: whether the loss becomes an event. It precedes the end of a run that was waiting only for this party.
        """
        party = failure.party
        state = self._states[run]
        self._table.set_finished(run, party, outcome)
        state.failed.add(party)
        self._failures.note(run, failure, permanent=True)
        if run not in self._states:
            return  # the run was failing, and only waited for this root cause

        plan = self._run_events.get(run).described
        shortfall = causes.explain_shortfall(plan, list(state.seats.values()), state.failed)
        if shortfall:
            self._end(run, replace(failure, cause=f"{failure.cause}, and {shortfall}"))
            return

        if add_event:
            self._run_events.record(run, events.PartyDropped(failure.cause), party=party)

        self.absentees.announce(run)
        self._await_any_node(run)
        if self._is_self_starting(run, party):
            self._finish(run, party, outcome)
        if self.pauses.get(run).since is not None:  # it may now need an offline node, or no longer wait for this one
            self.absentees.on_pause()

    # Messages from programs on nodes.

    def receive(self, record: Record, message: Report | Trouble | Finished | StillComputing) -> None:
        """Apply a control message from a party on a node.

        Raises:
            MessageRefused: the party may not send this message, or has exceeded its quota.
        """
        if isinstance(message, StillComputing):  # it stores almost nothing, and so has no quota
            self._wait_for_party(message.run, message.party, message.seconds)
            return

        if not isinstance(message, Trouble) and not self._is_self_starting(message.run, message.party):
            raise MessageRefused(f"'{message.party}' is not a self-starting party and may not send this message")

        self._charge_quota(record, message.party, len(encode(message)))
        if isinstance(message, Report):
            self._record_report(record.run, message.party, message.progress)
        elif isinstance(message, Trouble):
            self._apply_trouble(message)
        else:
            self._finish(record.run, message.party, SUCCEEDED)

    def _wait_for_party(self, run: str, party: str, seconds: float) -> None:
        """Stop the clocks of a run with a default deadline, because a party is still computing."""
        state = self._states[run]
        nodes = {seat.host for seat in state.seats.values()} - {HUB}

        record = self._run_events.get(run)
        if record.described.owns_data(party) and state.slow_parties.should_announce(party, seconds, record.round):
            self._run_events.record(run, events.AwaitingSlowParty(party, seconds), party=party)

        if state.slow_parties.should_pause(seconds):
            assert self.supervisor is not None
            self.supervisor.pause_briefly(run)
            for node in filter(self._connected, nodes):
                self._run_events.send(node, PauseClocks(run, record.attempt))

    def refused(self, run: str, node: str, reason: str) -> None:
        """Record that a node rejected a message. Rejections are subject to the same quota as its programs' messages."""
        if any(seat.host == node for seat in self._get_seats(run).values()):
            with contextlib.suppress(MessageRefused):
                self._charge_quota(self._run_events.get(run), node, len(reason))
                rejected = events.MessageRejected(reason)
                self._table.add_event(self._run_events.clock(), run, rejected.kind, str(rejected), node, code=rejected)

    def fail_for_space(self, run: str, cause: str) -> None:
        """Fail a running run, because the hub's spool cannot hold one of its messages."""
        remedy = f"ask the hub's operator to raise [limits] spool in hub.toml, then: hansa resume {run}"
        self._end(run, failed(OversizedMessage.__name__, f"the hub has no space: {cause}", remedy=remedy))

    def _charge_quota(self, record: Record, party: str, size: int) -> None:
        """Charge a message to a party's quota.

        Raises:
            MessageRefused: the party has exceeded its message or byte quota.
        """
        rounds = record.described.summary.terms.rounds
        max_messages = 1000 + 4 * (rounds or _UNBOUNDED_ROUNDS_FOR_MESSAGES)
        max_bytes = budget(rounds, len(self._get_seats(record.run)))

        n_messages, n_bytes = self._quota_used.get((record.run, party), (0, 0))
        if n_messages + 1 > max_messages or n_bytes + size > max_bytes:
            raise MessageRefused(f"'{party}' has exceeded its control message quota for this run")
        self._quota_used[record.run, party] = (n_messages + 1, n_bytes + size)

    def count(self, run: str, body: Body) -> None:
        """Add a message to the run's traffic statistics. Sealed messages and unknown classes are counted without a tag."""
        is_known = run in self._states and body.tag in self._states[run].tags
        self._table.count_message(run, body.tag if is_known else "", body.size)

    def require_asked(self, run: str, party: str) -> None:
        """Check that a party may send another message to the hub's programs, which normally request every message.

        Raises:
            MessageRefused: the party has sent far more messages than were requested.
        """
        exchange = self._exchanges.get((run, party))
        if exchange is not None and exchange.replies >= MAX_UNSOLICITED + MAX_REPLIES * exchange.requests:
            raise MessageRefused(
                f"too many unsolicited messages: '{party}' has sent {exchange.replies} in this run for {exchange.requests} requests"
            )

    def release(self, record: Record, party: str, who: str) -> None:
        """Instruct a run's server to release a party from quarantine.

        Raises:
            ConfigError: the run is not running, has no quarantine or no such party, or its server is on a node.
        """
        run = record.run
        plan = record.described
        seats = self._get_seats(record.run)
        if record.status != "running":
            raise ConfigError(f"run {run} is {record.status}; parties can be released only while it is running")
        if Release.tag not in plan.classes:
            raise ConfigError(f"the plan of run {run} has no quarantine")
        if party not in seats:
            raise ConfigError(f"run {run} has no party {party!r}; {nearest(party, seats)}")

        hub_parties = [seat.party for seat in seats.values() if seat.host == HUB]
        if not hub_parties:
            raise ConfigError(
                f"the server of run {run} is on a node, which the hub cannot instruct; stop the run, and list the "
                "party in the quarantine stage's released setting"
            )

        frame = encode(Release(party))
        assert self.supervisor is not None
        self.supervisor.deliver(run, OWNER, hub_parties[0], Body(Release.tag, len(frame), frame))
        self._run_events.record(run, events.Released(party, by=who), party=party)

    def count_answer(self, run: str, party: str, tag: str) -> None:
        """Count a party's message to the hub's own programs."""
        self._exchanges[run, party].replies += 1

        state = self._states.get(run)
        if state is not None and state.round_clock is not None:
            name = state.message_names.get(tag, "other messages")
            state.round_clock.answered(party, self._run_events.clock(), f"wait for {name}")

    # The egress of the hub's own programs.

    def send(self, spec: RunSpec, sender: str, receiver: str, body: Body) -> None:
        """Send a message to a party on a node."""
        self._metrics.messages.add("out", body.tag)
        self._metrics.bytes.add("out", by=body.size)
        self.count(spec.run, body)

        self._exchanges[spec.run, receiver].requests += 1
        state = self._states.get(spec.run)
        if state is not None and state.round_clock is not None:
            state.round_clock.asked(receiver, self._run_events.clock())

        self._mailbox.put(spec.hosts[receiver], spec.run, sender, receiver, body)

    def report(self, spec: RunSpec, party: str, body: Body) -> None:
        """Record a progress report from one of the hub's own programs, or pass on a fleet's model."""
        record = self._table.get(spec.run)
        if record is not None and spec.run in self._states:
            if any(body.tag == kind.tag for kind in MODEL_OFFERS):
                self.on_model(record, party, body)
                return

            frame = self._mailbox.frame(body)
            if body.tag == OverdueNotice.tag and record.described.summary.terms.has_devices:
                self._run_events.record(spec.run, events.RoundOverdue(decode(frame, OverdueNotice).summary))
                return

            try:
                self._charge_quota(record, party, len(frame))
                self._record_report(spec.run, party, frame)
            except MessageError as error:  # the report includes metrics supplied by other parties
                self._run_events.log.warning("report rejected", run=spec.run, party=party, reason=str(error))

    def finished(self, spec: RunSpec, party: str, result: Body) -> None:
        """Store the result of one of the hub's own programs."""
        record = self._table.get(spec.run)
        if record is not None and record.status == "running":
            if self._explain_untrained(spec.run) is None:
                self._table.keep_result(spec.run, result)
                self._rounds.write_result(spec.run, party, result)
            self._finish(spec.run, party, SUCCEEDED)

    def warn_owner(self, spec: RunSpec, warnings: Sequence[str]) -> None:
        """Do nothing, since the hub has no training data to compare."""

    def model_seen(self, spec: RunSpec, digest: str) -> None:
        """Do nothing, since the hub's owner approves no evaluation."""

    def computing(self, spec: RunSpec, party: str, seconds: float) -> None:
        """Let the other parties wait for one of the hub's own programs."""
        if spec.run in self._states:
            self._wait_for_party(spec.run, party, seconds)

    def trouble(self, spec: RunSpec, party: str, failed: Failed, fatal: bool) -> None:
        """Handle a failure of one of the hub's own programs."""
        record = self._table.get(spec.run)
        if record is not None and record.status in ACTIVE:
            if failed.private and self._run_events.holds.of(spec.run):
                cause = "see the hub's log: the message may quote a result that waits for release"
                failed = msgspec.structs.replace(failed, what=cause, remedy="", detail=b"")

            # Attribute the failure to the program's party, so that a crashed server worker is named as the cause.
            self._apply_trouble(
                Trouble(
                    run=spec.run,
                    attempt=spec.attempt,
                    party=party,
                    kind=failed.kind,
                    cause=failed.what,
                    round=failed.round,
                    remedy=failed.remedy,
                    fatal=fatal,
                    detail=failed.detail,
                )
            )

    # State transitions.

    def _record_report(self, run: str, party: str, frame: bytes) -> None:
        """Record a party's progress report.

        Raises:
            MessageError: the report is malformed, or invalid for this run.
        """
        state = self._states[run]
        is_at_hub = self.seat_of(run, party) == HUB
        progress = decode_progress(frame, MAX_PROGRESS)
        _admit_report(state, progress, is_at_hub=is_at_hub)

        # Only for a server on the hub does the hub see when the parties were asked, and when they replied.
        timing = None
        if is_at_hub and state.round_clock is not None:
            timing = msgspec.json.encode(state.round_clock.end(self._run_events.clock()))

        record = self._run_events.get(run)
        is_new_round = record.round is None or progress.round > record.round  # several peers may report the same one
        self._run_events.record_round(run, party, progress, frame, timing)
        if is_new_round or read_coalition(progress.metrics, progress.invited):  # coalitions all belong to round 0
            parties = [name for name, seat in state.seats.items() if seat.host != HUB]
            self._rounds.write(record, parties, progress, party)
        self._table.set(run, round=progress.round)
        self._failures.end_round(run)

        self._observe_round(state, progress.round)

    def _observe_round(self, state: _RunState, round: int) -> None:
        """Add the time since the last report to the hub's metrics and, for a new round, to its trace."""
        now = self._run_events.clock()
        round_start = min(now, state.round_start)  # a clock may be set back
        state.round_start = now
        self._metrics.rounds.add()
        self._metrics.round_seconds.observe(now - round_start)
        state.traces.end_round(round)

    def _apply_trouble(self, trouble: Trouble) -> None:
        """Record a program's failure, and end the run or drop the party if the failure is final."""
        run = trouble.run
        party = trouble.party
        change = decode_code(trouble.detail, [DataChanged])
        if change is not None and not trouble.fatal:  # the party continues on other rows
            data_lineage.record_versions(self._run_events, run, {self.seat_of(run, party): change.version})
            return

        round = limit_round(trouble.round, self._run_events.get(run).round)
        trouble = msgspec.structs.replace(trouble, round=round)
        raised = events.ProgramRaised(trouble.kind, trouble.cause, trouble.remedy)
        self._run_events.record(run, raised, party=party, round=trouble.round)
        if trouble.kind in causes.TRANSIENT_ERRORS and not trouble.fatal:
            return

        # An invited program may succeed in the next round, but nothing proceeds without a dealer, arbiter or second server.
        is_irreplaceable = causes.is_irreplaceable(self._run_events.get(run).described, party)
        is_final = trouble.fatal or (is_irreplaceable and trouble.kind not in causes.SECONDARY_ERRORS)
        if is_final and self._is_indispensable(run, party):
            self._table.set_finished(run, party, FAILED)
            self._failures.fail(trouble, self._states[run].seats.keys())
        elif is_final:
            self._drop(run, causes.to_ending(trouble), FAILED)
        else:
            self._failures.note(run, causes.to_ending(trouble), permanent=False)

    def _finish(self, run: str, party: str, outcome: int) -> None:
        """Mark a self-starting party as finished, and end the run once all of them are."""
        self._table.set_finished(run, party, outcome)
        starting = self._list_starting(run)
        if self._failures.is_failing(run):
            return

        if not all(seat.finished for seat in starting):
            self._complete_without_offline(run)
        elif any(seat.finished == SUCCEEDED for seat in starting):
            self._end(run, self._explain_untrained(run) or Ending("completed"))
        else:
            self._end(run, failed("program", "every site's program failed", party, f"see: hansa logs {run}"))

    def _explain_untrained(self, run: str) -> Ending | None:
        """Return the end of a run that has skipped every round of all its attempts; None for any other run."""
        error = explain_untrained(self._read_reports(run))
        if error is None:
            return None
        return failed(type(error).__name__, error.what, remedy=error.remedy)

    def _read_reports(self, run: str) -> Iterator[Progress]:
        """Yield a run's reports, oldest first. The pages are small, since the first round is usually all that is needed."""
        after = 0
        while page := self._table.events(run, after, limit=16, kind="round"):
            yield from (decode_progress(event.progress) for event in page if event.progress)
            after = page[-1].number

    def _complete_without_offline(self, run: str) -> None:
        """Complete a decentralized run once all its peers have finished, except those that are offline."""
        starting = self._list_starting(run)
        if not any(seat.finished == SUCCEEDED for seat in starting):
            return

        unfinished = [seat.party for seat in starting if not seat.finished]
        offline = self.absentees.get_offline(run)
        if not set(unfinished) <= set(offline):
            return

        for party in unfinished:
            self._table.set_finished(run, party, FAILED)
            self._run_events.record(run, events.NoFinalModel(party), party=party)
        self._end(run, Ending("completed"))

    def _schedule_time_limit(self, run: str, seconds: float) -> None:
        """Fail a run after this much further running time, which leaves out its pauses."""
        paused_before = self.pauses.measure_paused_time(run)

        def check(run: str) -> None:
            paused_meanwhile = self.pauses.measure_paused_time(run) - paused_before
            if paused_meanwhile > 0:
                self._schedule_time_limit(run, paused_meanwhile)
            else:
                self._time_out(run)

        self._run_events.schedule(run, max(1.0, seconds), check)

    def _time_out(self, run: str) -> None:
        """Fail a run that has reached the hub's time limit."""
        cause = f"timeout: the run exceeded the hub's limit of {self.settings.limits.max_run_time:g} s"
        remedy = f"raise [limits] max_run_time in hub.toml, then: hansa resume {run}"
        self._end(run, failed("time-limit", cause, "", remedy))

    def _list_starting(self, run: str) -> list[Seat]:
        return [seat for seat in self._list_accepted(run) if self._is_self_starting(run, seat.party)]

    def _is_self_starting(self, run: str, party: str) -> bool:
        """Return whether a party's program is self-starting, as a server's or a peer's is, and not invited by a message."""
        plan = self._run_events.get(run).described
        return plan.roles[plan.role_of(party)].starts

    def _is_indispensable(self, run: str, party: str) -> bool:
        """Return whether the party is irreplaceable, or the last self-starting party that has neither failed nor left."""
        if causes.is_irreplaceable(self._run_events.get(run).described, party):
            return True
        if not self._is_self_starting(run, party):
            return False

        others = [seat for seat in self._list_starting(run) if seat.party != party]
        return all(seat.finished in (FAILED, LEFT) for seat in others)


def _find_patience(terms: Terms) -> float:
    """Return the seconds for which a run waits for a node that it needs.

    That is at least as long as the plan's own timeouts. A service waits throughout its period, because to end it would cost
    a new approval, and each of its answers says who is missing.
    """
    return max(LOST_AFTER, terms.timeout or 0.0, terms.period or 0.0)


def _list_keys(by_run_and_name: Mapping[tuple[str, str], object], run: str) -> list[tuple[str, str]]:
    """Return the keys that belong to a run."""
    return [(key_run, name) for key_run, name in by_run_and_name if key_run == run]


def _admit_report(state: _RunState, progress: Progress, *, is_at_hub: bool) -> None:
    """Check a progress report, and add its metrics to those of the run.

    Raises:
        MessageRefused: its round is out of range, a node reports on an unknown party, or there are too many metrics.
    """
    if not 0 <= progress.round <= _MAX_ROUND:
        raise MessageRefused(f"the run has no round {progress.round}")

    unknown_parties = progress.parties.keys() - state.seats.keys()
    if unknown_parties and not is_at_hub:
        raise MessageRefused(f"metrics reported for '{min(unknown_parties)[:100]}', which is not a party of the run")

    metrics, _ = unpack_sums(progress.metrics)
    if len(progress.metrics) - len(metrics) > MAX_SUMS:
        raise MessageRefused(f"a report has more than {MAX_SUMS} sufficient statistics")

    metric_names = state.metric_names.union(metrics, *progress.parties.values())
    if len(metric_names) > MAX_METRICS:
        raise MessageRefused(f"the run would have more than {MAX_METRICS} different metrics")
    state.metric_names = metric_names
