"""The ``joining`` state of a run: the hub sends offers, compares the parties' data, and starts or fails the run.

Each invited party has a *seat*, which records its machine's answer to the offer: none yet (empty), "accepted", "refused",
or "pending" while the node is busy or awaits its owner's approval. A run passes through these steps:

1. :meth:`Joining.send_offers` opens the *join window*, a timeout that keeps an unresponsive party from blocking the run.
2. :meth:`Joining.receive` stores each answer. ``_decide_if_ready`` then checks whether the outcome is known: all have
   decided, or so many have refused that the run must fail (``_give_up``).
3. ``_decide`` closes the window, and starts or fails the run. If the run cannot start without a pending node, it waits up
   to ``[limits] approval_timeout``, and decides again on each further answer.
4. The parties' schemas are merged; see :mod:`.schema_agreement`.
5. If the plan has a private setup, ``_request_surveys`` calls up the nodes for their surveys, and the hub decides again.
6. If the plan has input model files, a *dry run* checks them before ``_start`` tells the parties.

A node that accepts *holds* one of its run slots. While the run waits for a person, such nodes are put *on standby* to
free the slot, and are later *called up* to accept again; see :mod:`.lifecycle.slots`.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final, final

from msgspec.structs import replace

from hansa.core.codes import encode_code
from hansa.core.message import encode
from hansa.data.signature.from_schema import explain_undisclosed
from hansa.deployment.guard.policy import submitter_name
from hansa.deployment.hub import data_lineage, schema_agreement
from hansa.deployment.hub.lifecycle.causes import explain_missing
from hansa.deployment.hub.lifecycle.slots import (
    Pool,
    find_busy,
    find_held,
    find_pools,
    is_called_up,
    is_held,
    is_on_standby,
    needs_person,
    select_competitors,
)
from hansa.deployment.hub.node_history import NodeHistory
from hansa.deployment.hub.placement import list_file_receivers, resolve_dataset
from hansa.deployment.hub.result_holds import ResultHolds
from hansa.deployment.hub.resuming import history
from hansa.deployment.hub.rosters import MachineRoster, RosterBuilder
from hansa.deployment.hub.run_events import Ending, RunEvents, failed, request_of, shape_of
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.settings import HubLimits
from hansa.deployment.process.address import Address
from hansa.deployment.process.background import spawn
from hansa.deployment.store import Journal, Mailbox, MemberTable, Record, Seat
from hansa.deployment.store.tables.data_versions import ReportedData
from hansa.deployment.wire import events
from hansa.deployment.wire.api import Submit
from hansa.deployment.wire.packets import (
    MAX_PACKET,
    MODEL_FILE,
    Answer,
    End,
    Offer,
    RequestSurvey,
    Standby,
    Start,
    sentence,
)
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.deployment.wire.reasons import (
    CalledUp,
    DataMismatch,
    DataUnusable,
    OnStandby,
    Rejected,
    StateOutdated,
    is_occupied,
)
from hansa.deployment.wire.request_checks import MAX_NAME_LENGTH
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError, MessageRefused

MAX_OFFER_BYTES: Final = MAX_PACKET - (1 << 18)
"""Maximum offer size in bytes: one packet, minus headroom for certificates that grow on renewal."""
REFUSAL_GRACE: Final = 10.0
"""Seconds that a run which can no longer start waits for connected nodes to answer, so its cause lists all refusals."""
MAX_ANSWERS: Final = 100
"""Maximum answers per machine and attempt. A node may report "busy" or "pending" before it decides."""


@final
class Joining:
    """Manages the runs in the ``joining`` state.

    Args:
        run_events: state and events of all runs.
        journal: the journal of the hub's own programs.
        members: the source of the certificates sent to the parties.
        limits: the hub's timeouts and its number of run slots.
        certificate: returns the hub's current PEM certificate.
        connected: returns whether a node is connected.
        rehearse: dry-runs the start with the given parties, and returns its failure or None.
        begin: called when a run starts, after its parties have been notified.
        end: called when a run cannot start.
        on_wait: called when a run may have begun to wait for a person, and so freed its slot at the hub.
        node_history: records what each run costs its nodes.
        mailbox: queues the model files for a server on a node.
    """

    def __init__(
        self,
        run_events: RunEvents,
        journal: Journal,
        members: MemberTable,
        limits: HubLimits,
        certificate: Callable[[], bytes],
        connected: Callable[[str], bool],
        rehearse: Callable[[Record, Collection[Seat]], Awaitable[Ending | None]],
        begin: Callable[[Record], None],
        end: Callable[[str, Ending], None],
        *,
        on_wait: Callable[[], None],
        node_history: NodeHistory,
        mailbox: Mailbox,
    ) -> None:
        self._mailbox = mailbox
        self._node_history = node_history
        self._run_events = run_events
        self._table = run_events.table
        self._journal = journal
        self._members = members
        self._limits = limits
        self._certificate = certificate
        self._connected = connected
        self._rehearse = rehearse
        self._begin = begin
        self._end = end
        self._on_wait = on_wait
        self._answer_counts: dict[tuple[str, str], int] = {}  # by run and node
        self._closed_windows: set[str] = set()  # the runs whose join window has closed
        self._dry_runs: dict[str, asyncio.Future[Ending | None]] = {}

    def require_sendable(
        self,
        name: str,
        owner: tuple[str, str],
        plan: Described,
        request: Submit,
        hosts: Mapping[str, str],
        bundle: bytes = b"",
    ) -> None:
        """Check that every machine's offer fits in one packet; an oversized offer would block its lane permanently.

        Raises:
            ConfigError: an offer is too large, or a name is too long.
        """
        if max(len(name), len(request.data)) > MAX_NAME_LENGTH:
            raise ConfigError(f"run and dataset names must be at most {MAX_NAME_LENGTH} characters")

        offer = _make_common_offer("0" * 16, 1, name, owner, plan, request)  # a placeholder ID of the real size
        rosters = RosterBuilder(plan, hosts)
        certificates = self._certificates(hosts)
        for machine in rosters.representatives():
            machine_offer = replace(offer, data=resolve_dataset(machine, plan, request, hosts))
            machine_offer = _restrict_offer(machine_offer, plan, hosts, rosters.build(machine), certificates)
            size = len(encode(machine_offer)) + len(bundle)
            if machine != HUB and size > MAX_OFFER_BYTES:
                raise ConfigError(
                    f"offer too large: {size} bytes, limit {MAX_OFFER_BYTES}; invite fewer sites, or shorten the plan"
                )

    def end(self, run: str) -> None:
        """Discard the admission state of a run that has ended."""
        self._answer_counts = {
            (other_run, node): count for (other_run, node), count in self._answer_counts.items() if other_run != run
        }
        self._closed_windows.discard(run)

        dry_run = self._dry_runs.pop(run, None)
        if dry_run is not None:
            dry_run.cancel()

    def close(self) -> None:
        """Cancel all dry runs."""
        dry_runs = self._dry_runs
        self._dry_runs = {}
        for dry_run in dry_runs.values():
            dry_run.cancel()

    def send_offers(self, record: Record) -> None:
        """Move a queued run to ``joining``, send an offer to its parties' machines, and open the join window."""
        run = record.run
        hosts = {seat.party: seat.host for seat in self._table.seats(run)}

        self._table.set(run, status="joining", started=self._run_events.clock())
        self._journal.rewind(run)
        self._run_events.record(run, events.Inviting())

        window = self._window(record)
        self._offer_to_machines(record, record.described, hosts, window)

        machines = dict.fromkeys(hosts.values())
        offline = tuple(machine for machine in machines if machine != HUB and not self._connected(machine))
        if offline:
            self._run_events.record(run, events.AwaitingOffline(offline, window))

        self._run_events.schedule(run, window, self._decide)
        self._decide_if_ready(run)

    def _offer_to_machines(self, record: Record, plan: Described, hosts: Mapping[str, str], window: float) -> None:
        """Send each node its own offer. The hub answers at once for itself, and for nodes that are revoked."""
        run = record.run
        request = request_of(record)
        offer = _make_common_offer(run, record.attempt, record.name, record.owner, plan, request)
        offer = replace(offer, seconds=window, inputs=plan.earlier)
        rosters = RosterBuilder(plan, hosts)
        certificates = self._certificates(hosts)
        lineage = plan.file_lineage
        bundle = self._run_events.bundles.read(run)

        for machine in dict.fromkeys(hosts.values()):
            member = self._members.get(machine)
            if machine == HUB:
                self._table.set_answer(run, HUB, "accepted", "")
            elif member is None or member.revoked is not None:
                self._table.set_answer(run, machine, "refused", "it was revoked")
            else:
                machine_offer = replace(offer, data=resolve_dataset(machine, plan, request, hosts))
                peer_certificates = {name: pem for name, pem in certificates.items() if name != machine}
                machine_offer = _restrict_offer(machine_offer, plan, hosts, rosters.build(machine), peer_certificates)
                own_bundle = bundle if _runs_bundle(plan, hosts, machine) else b""
                self._run_events.send(machine, _extend_offer(machine_offer, lineage, own_bundle))

    def _refuse_for(self, record: Record, node: str, reason: str) -> None:
        """Record a refusal on behalf of a node."""
        self._table.set_answer(record.run, node, "refused", reason)
        self._run_events.record(record.run, events.Answered(node, "refused", reason), party=node)

    def recover(self, record: Record) -> None:
        """Resume a run's join window after a hub restart."""
        now = self._run_events.clock()
        elapsed = now - (record.started or now)
        if elapsed < 0:  # the clock was set back: restart the window
            self._table.set(record.run, started=now)
            elapsed = 0.0

        if self._is_infeasible(record, self._table.seats(record.run)):
            self._run_events.schedule(record.run, 0.0, self._give_up)
        else:
            remaining = max(0.0, self._window(record) - elapsed)
            self._run_events.schedule(record.run, remaining, self._decide)

    def receive(self, record: Record, node: str, answer: Answer) -> None:
        """Apply a node's answer to an offer. The run may have started already.

        Raises:
            MessageRefused: the verdict is invalid, or the node has answered too often.
        """
        if answer.verdict not in ("accepted", "refused", "pending"):
            raise MessageRefused(f"invalid verdict {answer.verdict!r}")

        n_answers = self._answer_counts.get((record.run, node), 0) + 1
        self._answer_counts[record.run, node] = n_answers
        if n_answers > MAX_ANSWERS:
            raise MessageRefused("too many answers to this offer")

        seat = next(seat for seat in self._table.seats(record.run) if seat.host == node)
        if record.status != "joining":
            accepted_too_late = answer.verdict == "accepted" and seat.answer != "accepted"
            if accepted_too_late and record.status == "running":
                self._send_left_out(record, node)
            return

        if seat.answer == "refused" or is_held(seat):
            return  # a decision is final, except on standby

        if answer.verdict == "accepted" and data_lineage.is_state_outdated(record, node, answer.data_version):
            code = StateOutdated()
            answer = replace(answer, verdict="refused", reason=str(code), detail=encode_code(code))

        self._store_answer(record, seat, answer)
        self._decide_if_ready(record.run)
        self._on_wait()

    def _store_answer(self, record: Record, seat: Seat, answer: Answer) -> None:
        """Store a node's answer and add it to the run's events. ``seat`` still holds the node's previous answer."""
        node = seat.host
        try:
            address = str(Address.of(answer.address)) if answer.address else ""
        except ConfigError:
            address = ""  # a machine without a usable address cannot be dialled

        if answer.verdict == "accepted":
            self._table.set_answer(record.run, node, "accepted", "", address, answer.shape)
            report = ReportedData(answer.data_version, answer.schema, answer.holds_result, traces=answer.traces)
            self._run_events.data_versions.keep_report(record.run, node, report)
        else:
            self._table.set_answer(
                record.run, node, answer.verdict, answer.reason, address, answer.shape, code=answer.code
            )

        if isinstance(answer.code, DataUnusable) and answer.verdict == "refused":
            self._node_history.record_refusal(record, node, answer.code.dataset)

        is_renewed_acceptance = seat.answer == answer.verdict == "accepted"
        if not is_renewed_acceptance:
            occupied = answer.verdict == "pending" and is_occupied(answer.code)
            self._run_events.record(
                record.run, events.Answered(node, answer.verdict, answer.reason, occupied), party=node
            )
        if isinstance(answer.code, Rejected) and answer.verdict == "refused":
            self._run_events.record_reason(record.run, node, answer.code.reason)

    def node_lost_state(self, record: Record, node: str, cause: str) -> None:
        """Treat a node that has lost its offer, or cannot accept it, as having refused."""
        self._refuse_for(record, node, cause)
        self._decide_if_ready(record.run)

    def reconsider(self, node: str = "") -> None:
        """Decide again on the joining runs, after a run has ended or ``node`` has connected or disconnected."""
        for run in [record.run for record in self._table.all(("joining",))]:
            # A first answer triggers a decision by itself, and may still be in flight after a restart of the hub.
            if node and not self._has_willing_answer(run, node):
                continue
            if self._run_events.get(run).status == "joining":  # deciding on an earlier run may have changed this one
                self._decide_if_ready(run)

    def _has_willing_answer(self, run: str, node: str) -> bool:
        """Return whether a node has accepted a run, or has answered that its decision is pending."""
        return any(seat.host == node and seat.answer in ("accepted", "pending") for seat in self._table.seats(run))

    def waits_for_person(self, record: Record) -> bool:
        """Return whether a joining run cannot start before an owner approves it, or brings a node back online."""
        seats = self._table.seats(record.run)
        blocked = {seat.party for seat in seats if needs_person(seat, self._connected)}
        if not blocked:
            return False
        if record.run not in self._closed_windows:
            return True  # while its window is open, a run waits for all parties

        unblocked = [seat for seat in seats if seat.answer in ("accepted", "pending") and seat.party not in blocked]
        return not self._suffices(record, unblocked)

    def _suffices(self, record: Record, seats: Collection[Seat]) -> bool:
        """Return whether a run may start with these of its parties."""
        plan = record.described
        parties = {seat.party for seat in seats}
        invited = {seat.party for seat in self._table.seats(record.run)}

        # Every single-party role is required, such as the server. Of the clients, `min_parties` are, or else all.
        clients = {party for party in invited if plan.is_one_of_several(party)}
        singletons = invited - clients
        min_clients = request_of(record).least or len(clients)
        return singletons <= parties and len(parties & clients) >= min_clients

    def _share_slots(self, record: Record) -> None:
        """Put a run's nodes on standby while it waits for a person, call them up afterwards, and break deadlocks."""
        seats = self._table.seats(record.run)
        if self.waits_for_person(record):
            self._set_standby(record, find_held(seats), waiting=True)
            return

        ready = {seat.host for seat in seats if is_on_standby(seat) and self._connected(seat.host)}
        self._set_standby(record, ready, waiting=False)
        if find_busy(seats):
            self._break_deadlocks()

    def _break_deadlocks(self) -> None:
        """Make each run that waits for a busy node give up the nodes for which an older run waits (wound-wait)."""
        wanted_by_older = set[Pool]()
        oldest_first = sorted(self._table.all(("joining",)), key=lambda record: record.started or 0.0)
        for record in oldest_first:
            seats = self._table.seats(record.run)
            busy = find_busy(seats)
            if not busy or self.waits_for_person(record):
                continue

            # A node that is put on standby and called up at once queues this run behind the older one.
            held = find_pools(record, find_held(seats))
            contested = {pool.node for pool in held & wanted_by_older}
            self._set_standby(record, contested, waiting=True)
            self._set_standby(record, contested, waiting=False)
            wanted_by_older |= find_pools(record, busy)

    def needs_slot_of(self, record: Record, holder: Record) -> bool:
        """Return whether a queued or joining run waits for a slot that the running run ``holder`` could give it."""
        shares_hub_pool = bool(select_competitors(record, [holder]))
        if record.status == "queued":
            return shares_hub_pool
        if self.waits_for_person(record):
            return False
        if shares_hub_pool and not self._has_hub_slot(record):
            return True

        wanted = find_pools(record, find_busy(self._table.seats(record.run)))
        held = find_pools(holder, find_held(self._table.seats(holder.run)))
        return bool(wanted & held)

    def _has_hub_slot(self, record: Record) -> bool:
        running = select_competitors(record, self._table.all(("running",)))
        n_holders = sum(not self._table.get_pause(other.run).is_suspended for other in running)
        return n_holders < self._limits.max_concurrent_runs

    def _set_standby(self, record: Record, nodes: Collection[str], *, waiting: bool) -> None:
        """Put nodes on standby if ``waiting``, and otherwise call them up. Their count of answers starts again."""
        code = OnStandby() if waiting else CalledUp()
        for node in nodes:
            self._table.set_reason(record.run, node, str(code), code=code)
            self._answer_counts.pop((record.run, node), None)
            self._run_events.send(node, Standby(record.run, record.attempt, waiting))

    def _decide_if_ready(self, run: str) -> None:
        """Start or fail the run as soon as the answers determine the outcome."""
        record = self._run_events.get(run)
        seats = self._table.seats(run)
        expired = record.started is not None and self._run_events.clock() >= record.started + self._window(record)
        all_decided = all(seat.answer in ("accepted", "refused") for seat in seats)
        awaits_first_answer = any(not seat.answer and self._connected(seat.host) for seat in seats)

        if expired or run in self._closed_windows or all_decided:
            self._decide(run)
        elif not self._is_infeasible(record, seats):
            self._share_slots(record)
        elif awaits_first_answer:
            self._run_events.schedule(run, REFUSAL_GRACE, self._give_up)
        else:
            self._give_up(run)

    def _is_infeasible(self, record: Record, seats: list[Seat]) -> bool:
        """Return whether the refusals so far prevent the run from starting, whatever the remaining answers are."""
        refused = [seat for seat in seats if seat.answer == "refused"]
        if not refused:
            return False

        plan = record.described
        if not all(plan.is_one_of_several(seat.party) for seat in refused):
            return True  # a single-party role has refused

        n_clients = sum(plan.is_one_of_several(seat.party) for seat in seats)
        min_clients = request_of(record).least or n_clients
        return n_clients - len(refused) < min_clients

    def _decide(self, run: str) -> None:
        """Start the run, wait for approvals, or fail it, once the window has closed or all parties have answered."""
        record = self._table.get(run)
        if record is None or record.status != "joining":
            return

        now = self._run_events.clock()
        self._closed_windows.add(run)
        if not self._list_called_up(run):  # otherwise a further answer follows, and the comparison is costly
            self._exclude_mismatched(record)

        # Fail if there would be too few parties even if every pending node accepted.
        seats = self._table.seats(run)
        possible = [seat for seat in seats if seat.answer in ("accepted", "pending")]
        if not self._suffices(record, possible):
            missing = [seat for seat in seats if seat.answer in ("", "refused")]
            self._end(run, explain_missing(record, seats, missing))
            return

        # Sharing the slots may put nodes on standby or call them up, so the seats are read again.
        self._share_slots(record)
        seats = self._table.seats(run)
        held = [seat for seat in seats if is_held(seat)]
        seconds_left = self._measure_approval_time(record, now)

        if self._suffices(record, held) and not self._list_called_up(run):
            self._start_if_possible(record, held)
        elif seconds_left > 0:
            self._run_events.schedule(run, seconds_left, self._decide)
        else:
            unwilling = [seat for seat in seats if not self._is_willing(seat)]
            self._end(run, explain_missing(record, seats, unwilling))

    def _measure_approval_time(self, record: Record, now: float) -> float:
        """Return the seconds for which a run may still wait for pending nodes. A clock that was set back restarts the wait."""
        start_time = record.started or now
        if start_time > now:
            start_time = now
            self._table.set(record.run, started=now)
        return start_time + max(self._limits.approval_timeout, self._window(record)) - now

    def _start_if_possible(self, record: Record, seats: list[Seat]) -> None:
        """Start a run that has enough parties, unless it must wait for a slot at the hub or for its dry run."""
        # A run that waited for a person gave up its slot at the hub; the end of another run triggers a new decision.
        if not self._has_hub_slot(record):
            return

        faults = schema_agreement.list_faults(record, seats)  # the agreed shape replaces each party's own
        agreed_seats = self._agree_on_schema(record, seats)
        if agreed_seats is None:
            return
        seats = agreed_seats

        has_input_files = bool(record.described.files)
        if has_input_files and not self._ensure_dry_run(record, seats):
            return  # `_on_dry_run_done` decides again

        for fault in faults:
            self._run_events.record(record.run, events.SitesDiffer(sentence(fault)))
        if self._compare_meanings(record, seats):
            self._start(record, seats)

    def _compare_meanings(self, record: Record, seats: list[Seat]) -> bool:
        """Tell the submitter where the sites seem to mean different things. Return False if that has ended the run."""
        if self._run_events.data_versions.get_schema(record.run) is None:
            return True

        cause, findings = schema_agreement.compare_meanings(self._run_events, record, seats)
        for finding in findings:
            self._run_events.record(record.run, events.SitesDiffer(sentence(finding)))
        if cause:
            self._end(record.run, _explain_other_classes(cause))
        return not cause

    def _request_surveys(self, record: Record, seats: list[Seat], nodes: Collection[str]) -> None:
        """Ask ``nodes`` for their surveys, unless the run could not start with ``seats`` afterwards, and decide again.

        A survey costs privacy budget for good, so this comes after all that can prevent the start and needs no survey.
        """
        run = record.run
        cause, _ = schema_agreement.compare_meanings(self._run_events, record, seats)
        if cause:
            self._end(run, _explain_other_classes(cause))
            return

        offline = {host for host in find_held(seats) if not self._connected(host)}
        if offline:
            self._set_standby(record, offline, waiting=True)
            self._decide(run)
            return

        starts = self._build_starts(record, seats)
        for node in nodes:
            self._table.set_reason(run, node, str(CalledUp()), code=CalledUp())
            self._node_history.record_survey(record, node, seats)
            self._run_events.send(node, RequestSurvey(run, record.attempt, starts[node].roles, starts[node].others))

        self._extend_wait(run)
        self._decide(run)

    def _extend_wait(self, run: str) -> None:
        """Leave a run at least one join window, so that it does not expire while its surveys are on their way."""
        record = self._run_events.get(run)
        shortfall = self._window(record) - self._measure_approval_time(record, self._run_events.clock())
        if shortfall > 0 and record.started is not None:
            self._table.set(run, started=record.started + shortfall)

    def _is_willing(self, seat: Seat) -> bool:
        """Return whether a seat's machine holds a slot for the run, or is on standby and could be called up."""
        return is_held(seat) or (is_on_standby(seat) and self._connected(seat.host))

    def _list_called_up(self, run: str) -> list[Seat]:
        """Return the seats whose nodes are about to renew their acceptance."""
        return [seat for seat in self._table.seats(run) if is_called_up(seat) and self._connected(seat.host)]

    def _give_up(self, run: str) -> None:
        """Fail a run that can no longer start, without waiting for the remaining answers."""
        record = self._run_events.get(run)
        seats = self._table.seats(run)
        for seat in seats:
            if not seat.answer:
                self._table.set_answer(record.run, seat.host, "", "the run ended before it answered")

        self._end(run, explain_missing(record, seats, [seat for seat in seats if seat.answer == "refused"]))

    def _exclude_mismatched(self, record: Record) -> None:
        """Exclude the parties whose data cannot share a model with that of the others."""
        accepted = [seat for seat in self._table.seats(record.run) if seat.answer == "accepted"]
        self._exclude(record, accepted, self._compare_data(record, accepted).mismatches)

    def _compare_data(self, record: Record, seats: list[Seat], *, is_final: bool = False) -> schema_agreement.Outcome:
        upload = self._journal.given(record.run, "model") if "model" in record.described.files else None
        model_path = None if upload is None else self._mailbox.locate(upload[1].blob)
        return schema_agreement.compare_data(self._run_events, record, seats, model_path, is_final=is_final)

    def _exclude(self, record: Record, seats: Collection[Seat], mismatches: Mapping[str, str]) -> None:
        for seat in seats:
            if seat.host in mismatches:
                reason = sentence(mismatches[seat.host])
                self._table.set_answer(record.run, seat.host, "refused", reason, code=DataMismatch(reason))
                self._run_events.record(record.run, events.Excluded(seat.host, reason), party=seat.party)

    def _agree_on_schema(self, record: Record, seats: list[Seat]) -> list[Seat] | None:
        """Store the schema of a run that is about to start, and return its seats with the shape that the schema gives.

        Returns None if the run cannot start with these parties, or not yet, and has then decided on it again or ended it.
        """
        outcome = self._compare_data(record, seats, is_final=True)
        if outcome.mismatches:  # a party that tipped the earlier comparison has accepted, but does not take part
            self._exclude(record, seats, outcome.mismatches)
            self._decide(record.run)
            return None

        if outcome.setup_failure:
            remedy = "only the setup's share of the privacy budget was spent; submit the plan as a new run"
            self._end(record.run, failed("joining", sentence(outcome.setup_failure), "", remedy))
            return None

        # A privacy budget is spent for good, so it must not buy a model that its submitter cannot use.
        if outcome.schema is not None and outcome.is_withheld and record.described.dp_unit:
            obstacle = explain_undisclosed(outcome.schema)
            if obstacle:
                cause = f"the model would not predict from a raw table, because {obstacle}"
                self._end(
                    record.run, failed("joining", cause, "", "no privacy budget was spent; submit the plan again")
                )
                return None

        if outcome.unsurveyed:
            self._request_surveys(record, seats, outcome.unsurveyed)
            return None

        self._run_events.data_versions.keep_schema(record.run, outcome.schema)
        if outcome.shape is None:
            return seats
        return [seat if seat.shape is None else dataclasses.replace(seat, shape=outcome.shape) for seat in seats]

    def _ensure_dry_run(self, record: Record, seats: list[Seat]) -> bool:
        """Start the dry run with the input model if needed, and return whether it has finished. Its end triggers a decision.

        Whether the model fits depends on the parties' data shapes, so this is the earliest possible check, and no party has
        started yet.
        """
        if record.run not in self._dry_runs:
            dry_run = spawn("runs", self._rehearse(record, seats))
            self._dry_runs[record.run] = dry_run
            dry_run.add_done_callback(lambda done: self._on_dry_run_done(record.run, done))
        return self._dry_runs[record.run].done()

    def _on_dry_run_done(self, run: str, dry_run: asyncio.Future[Ending | None]) -> None:
        """Fail the run if its dry run failed; otherwise decide again."""
        if self._dry_runs.get(run) is not dry_run:
            return  # the run was stopped, or the hub is shutting down

        # Ignore a local exception here: it recurs in the real run and fails it there.
        ending = None if dry_run.exception() else dry_run.result()
        if ending is None:
            self._decide(run)
        else:
            self._end(run, ending)

    def _start(self, record: Record, seats: list[Seat]) -> None:
        """Start the run with these parties, and notify every invited machine."""
        run = record.run
        plan = record.described
        seats = sorted(seats, key=lambda seat: plan.is_one_of_several(seat.party))  # single-party roles come first

        # The accepted seats of a running run are its parties, so an acceptance without a held slot is withdrawn.
        late = [seat for seat in self._table.seats(run) if not is_held(seat) and seat.answer != "refused"]
        for seat in late:
            if is_called_up(seat):  # it must not pay for a survey that comes too late
                self._run_events.withdraw(seat.host, run)
            if seat.answer == "accepted":
                self._table.set_answer(run, seat.host, "", "it was offline when the run started")

        for seat in seats:
            if seat.shape is not None:
                self._table.set_shape(run, seat.host, seat.shape)

        schema = self._run_events.data_versions.get_schema(run)
        for notice in schema_agreement.list_notices(schema, shape_of(plan, seats)):
            self._run_events.record(run, notice)

        n_data_owners = sum(plan.roles[plan.role_of(seat.party)].owns for seat in seats)
        self._table.set(run, status="running", started=self._run_events.clock(), pause=None)
        n_gateways = sum(plan.roles[plan.role_of(seat.party)].serves_devices for seat in seats)
        self._run_events.record(run, events.Started(n_data_owners, n_gateways))
        if late:
            self._run_events.record(run, events.StartedWithout(run, tuple(seat.host for seat in late)))

        self._record_attempt(record, seats)

        self._node_history.record_start(record, seats)
        data_lineage.record_accepted_versions(self._run_events, run)
        ResultHolds(self._run_events).begin_attempt(run)

        starts = {node: replace(start, schema=schema) for node, start in self._build_starts(record, seats).items()}
        for machine in dict.fromkeys(seat.host for seat in self._table.seats(run)):
            if machine in starts:
                self._run_events.send(machine, starts[machine])
            elif machine != HUB:
                self._send_left_out(record, machine)

        self._send_model_files(record, seats)
        self._begin(self._run_events.get(run))

    def _send_model_files(self, record: Record, seats: list[Seat]) -> None:
        """Pass the uploaded model files to the node that runs the server, if it is not on the hub."""
        hosts = {seat.party: seat.host for seat in seats}
        for node in list_file_receivers(record.described, hosts):
            for name in record.described.files:
                stored = self._journal.given(record.run, name)
                assert stored is not None  # it is kept until the run completes
                _, file = stored
                self._mailbox.put(node, record.run, sender=name, receiver="", body=replace(file, tag=MODEL_FILE))

    def _record_attempt(self, record: Record, seats: list[Seat]) -> None:
        """Store the parties of an attempt that starts, and add an event if the attempt before had others."""
        attempt = history.describe_attempt(record, seats)
        change = history.find_change(self._run_events.attempts.last(record.run), attempt)
        self._run_events.attempts.add(record.run, attempt)
        if change is not None:
            self._run_events.record(record.run, change)

    def _build_starts(self, record: Record, seats: list[Seat]) -> dict[str, Start]:
        """Return the ``Start`` message for each node that takes part."""
        plan = record.described
        hosts = {seat.party: seat.host for seat in seats}
        addresses = {seat.host: seat.address for seat in seats if seat.address}
        epochs = {machine: self._run_events.epoch(machine) for machine in set(hosts.values()) - {HUB}}
        rosters = RosterBuilder(plan, hosts)
        shape = shape_of(plan, seats)

        starts = {}
        for machine in epochs:
            roster = rosters.build(machine)
            starts[machine] = Start(
                run=record.run,
                attempt=record.attempt,
                roles=plan.by_role(roster.parties),
                addresses={name: addresses[name] for name in roster.machines | {machine} if name in addresses},
                shape=shape,
                epochs={name: epochs[name] for name in roster.machines - {HUB}},
                others=dict(roster.others),
            )

        # Both ends must use the same route, so if any address list is too large, relay everything through the hub.
        if any(len(encode(start)) > MAX_OFFER_BYTES // 2 for start in starts.values()):
            return {machine: replace(start, addresses={}) for machine, start in starts.items()}
        return starts

    def _send_left_out(self, record: Record, machine: str) -> None:
        """Tell a machine that the run has started without it."""
        cause = f"the run started without this site; {events.explain_late_join(record.run)}"
        self._run_events.send(machine, End(record.run, record.attempt, "left out", cause))

    def _window(self, record: Record) -> float:
        """Return the length of a run's join window, in seconds."""
        return request_of(record).seconds or self._limits.join_timeout

    def _certificates(self, hosts: Mapping[str, str]) -> dict[str, str]:
        """Return the PEM certificates of a run's machines and of the hub."""
        members = [self._members.get(name) for name in dict.fromkeys(hosts.values())]
        certificates = {member.name: member.certificate.decode() for member in members if member is not None}
        return {**certificates, HUB: self._certificate().decode()}


def _explain_other_classes(cause: str) -> Ending:
    """Return the end of a run whose sites seem to code the outcome differently."""
    remedy = "the owner edits the dataset's table in node.toml, keeping any person column; then submit again"
    return failed("joining", sentence(cause), "", remedy)


def _extend_offer(offer: Offer, lineage: dict[str, str], bundle: bytes) -> Offer:
    """Return the offer with the code bundle, and with the lineage of the plan's model files.

    The lineage is omitted if the offer would be too large. The node then treats the files' origin as unknown.
    """
    extended = replace(offer, lineage=lineage, bundle=bundle)
    if len(encode(extended)) <= MAX_OFFER_BYTES:
        return extended
    return replace(extended, lineage={})


def _runs_bundle(plan: Described, hosts: Mapping[str, str], machine: str) -> bool:
    """Return whether a machine needs the plan's bundle. One that holds only the driver goes to the coordinator alone."""
    if plan.summary.safeguards.bundles_driver_only:
        return hosts[DRIVER_ROLE] == machine
    return True


def _make_common_offer(
    run: str, attempt: int, name: str, owner: tuple[str, str], plan: Described, request: Submit
) -> Offer:
    """Return the part of an offer that is the same for every machine; :func:`_restrict_offer` adds the rest."""
    return Offer(
        run=run,
        attempt=attempt,
        name=name,
        plan=plan.plan,
        digest=plan.summary.digest,
        submitter=submitter_name(*owner),
        data=request.data,
        roles={},
        hosts={},
        certificates={},
        seconds=0.0,
    )


def _restrict_offer(
    offer: Offer, plan: Described, hosts: Mapping[str, str], roster: MachineRoster, certificates: Mapping[str, str]
) -> Offer:
    """Return the offer for one machine, restricted to its roster and the matching certificates."""
    return replace(
        offer,
        roles=plan.by_role(roster.parties),
        hosts={party: hosts[party] for party in roster.parties},
        certificates={name: certificates[name] for name in roster.machines | {HUB} if name in certificates},
        others=dict(roster.others),
    )
