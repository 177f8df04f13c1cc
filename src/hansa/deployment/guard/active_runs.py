"""Lifecycle of a node's active runs: start, resume after a restart, and end.

The node stores three records of a run: the hub's ``offer``, its own worker's description of the offered plan
(``described``), and the hub's ``start``, which lists the parties that take part after all. :meth:`ActiveRuns.begin` works
from these records alone, so it serves both a new run and one that continues after a restart. An active run occupies one
of the node's *slots*, which limit how many run at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from functools import partial
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import Any, final

from hansa.core.protocol import Withdraw
from hansa.core.terms import RENEWED_SERVICE
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.bundles import admission
from hansa.deployment.guard import driver_runs
from hansa.deployment.guard.data_floors import require_floors
from hansa.deployment.guard.egress import ActiveRun, NodeEgress
from hansa.deployment.guard.offer_checks import (
    find_data_owner,
    require_allowed,
    require_as_offered,
    require_bundle_allowed,
    require_listed_peers,
    select_policy,
)
from hansa.deployment.guard.policy import importable
from hansa.deployment.guard.policy.definition_checks import follows_plan_source
from hansa.deployment.guard.privacy_ledger import DataBudgets
from hansa.deployment.guard.release.checks import needs_hold, require_announced, require_holdable
from hansa.deployment.guard.run_clocks import RunClocks
from hansa.deployment.guard.sealed_channel import SealedChannel
from hansa.deployment.guard.submitted_code import explain_refused_code, refuses_code
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.data_guard import DATA_CHANGED, has_test_set
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.machine.supervisor import RunSpec, Supervisor
from hansa.deployment.process.logs import Log
from hansa.deployment.store import Journal, NodeRunTable
from hansa.deployment.transport.direct_links import DirectLinks
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import Absences, End, Offer, Start, Trouble
from hansa.deployment.wire.reasons import DataChanged
from hansa.deployment.wire.worker_messages import Described, Failed, Ready
from hansa.deployment.worker.data import output_checks
from hansa.deployment.worker.data.binding import (
    ENCODING_ONLY,
    SPLIT_SECRET,
    make_schema_entries,
    make_shape_entries,
    make_signature_entries,
)
from hansa.errors import HansaError, PolicyRefused, StoreError


@final
class ActiveRuns:
    """Starts and ends the runs of one node.

    Args:
        name: the node's name.
        settings: returns the node's current settings.
        active: the active runs. This class writes the mapping; others only read it.
        runs, journal: the stored offers and answers, and the programs' progress.
        supervisor: executes the programs.
        sealed_channel, direct_links: the peers' keys, and direct streams to them.
        egress: sends messages to the hub.
        budgets: the privacy budgets of the node's datasets.
        audit, log: receive the events.
        spawn: runs an awaitable as a background task.
        drop: deletes a run's queued messages.
        on_slot_freed: called when a run releases its slot without the hub having ended it.
        clock: returns the POSIX time.
        sign: signs deterministically with the node's key.
        home: the node's home.
    """

    def __init__(
        self,
        name: str,
        settings: Callable[[], NodeSettings],
        active: MutableMapping[str, ActiveRun],
        runs: NodeRunTable,
        journal: Journal,
        supervisor: Supervisor,
        sealed_channel: SealedChannel,
        direct_links: DirectLinks,
        egress: NodeEgress,
        budgets: DataBudgets,
        audit: AuditLog,
        log: Log,
        spawn: Callable[[Awaitable[Any]], None],
        drop: Callable[[str], None],
        on_slot_freed: Callable[[], None],
        clock: Callable[[], float],
        sign: Callable[[bytes], bytes],
        home: Path,
    ) -> None:
        self._home = home
        self._clock = clock
        self._sign = sign
        self._name = name
        self._settings = settings
        self._active = active
        self._runs = runs
        self._journal = journal
        self._supervisor = supervisor
        self._sealed_channel = sealed_channel
        self._direct_links = direct_links
        self._egress = egress
        self._budgets = budgets
        self._audit = audit
        self._log = log
        self._spawn = spawn
        self._drop = drop
        self._on_slot_freed = on_slot_freed
        self.clocks = RunClocks(runs, supervisor, lambda: settings().limits, clock, self._time_out)

        # The notifier replaces this callback, which is called when an active run ends.
        self.on_finish: Callable[[End], None] = lambda _: None

        # A gateway sets this callback. It gets a run and its attempt, in a thread, once their workers have stopped.
        self.after_workers: Callable[[str, int], None] | None = None

    def serialize_binding(self, offer: Offer, codebook: Mapping[str, Any]) -> dict[str, Any]:
        """Return a dataset's binding for a worker, with the programs and the secret that keys its split under DP.

        The secret derives from a signature that never leaves the node, so the split is the same in every run.
        """
        binding = self._settings().data.get(offer.data)
        if binding is None:
            return {}

        secret = sha256(self._sign(b"hansa.split-secret/1")).hexdigest()
        entries = make_signature_entries(self._home, offer.run, offer.inputs)
        policy = select_policy(self._settings(), offer, self._runs.described(offer.run))

        return {
            **binding.plain(codebook),
            **entries,
            **output_checks.make_entries(policy.output_checker),
            output_checks.ASKS_OWNER: policy.approval == "manual",
            SPLIT_SECRET: secret,
            ENCODING_ONLY: not follows_plan_source(policy),
            **admission.make_entries(self._settings().bundles, offer, self._settings().programs),
        }

    def begin(self, run: str) -> None:
        """Start this node's programs for a run that it accepted and the hub has started."""
        offer = self._runs.offer(run)
        start = self._runs.start(run)
        described = self._runs.described(run)
        if start is None or described is None:
            return

        try:
            self._admit(offer, start, described)
        except HansaError as error:
            self._sealed_channel.forget(run)
            self._runs.set_state(run, "ended", packets.sentence(str(error)))
            self._decline(offer, error)
            self._on_slot_freed()
            return

        spec = self._build_spec(offer, start, described)
        self._active[run] = ActiveRun(spec, start.addresses, described.classes)
        self._supervisor.begin(spec)
        self.clocks.begin(run, described)

        revoked = self._runs.recalled(run)
        for party, host in spec.hosts.items():
            if host in revoked:
                self._supervisor.excuse(run, party)  # the programs continue without it

        self._connect_to_peers(offer, start)

    def _admit(self, offer: Offer, start: Start, described: Described) -> None:
        """Check a run as it starts, fix the keys of its sealed messages, and charge its privacy budget.

        Raises:
            HansaError: this node cannot take part after all.
        """
        self.require_may_start(offer, start, described)
        self._sealed_channel.pin(offer.run, offer.certificates, self._runs.recalled(offer.run))
        self._sealed_channel.bind(offer.run, start.epochs, plan=offer.digest)

        # The charge comes last, so that a run which this node declines costs it nothing.
        if find_data_owner(offer, described, self._name):
            self._budgets.begin(offer, start, described.summary)

    def require_may_start(self, offer: Offer, start: Start, described: Described) -> None:
        """Raise a ``HansaError`` unless an accepted run may start with these parties, under the current settings."""
        require_as_offered(start, offer, self._name)
        # The policy is checked again, because the run may start with fewer parties than were offered.
        self._check_policy(offer, start, described)

    def _check_policy(self, offer: Offer, start: Start, described: Described) -> None:
        """Raise a ``HansaError`` if the current settings do not allow a started run."""
        # The run may have been accepted on Linux, before the home was moved.
        if refuses_code(self._name) and (reason := explain_refused_code(described)):
            raise PolicyRefused(reason)

        settings = self._settings()
        require_allowed(settings.policy, offer, described, start, self._name)
        require_bundle_allowed(settings, offer, described)
        admission.require_sandbox(settings.bundles, offer)
        require_listed_peers(settings.policy, offer, described, self._name, self._sealed_channel.read_fingerprints)

        policy = select_policy(settings, offer, described)
        if needs_hold(policy, offer, described, self._name):
            require_holdable(policy, offer, described)
            require_announced(policy, is_announced=bool(self._runs.holds.of(offer.run)))

    def rebuild_spec(self, run: str) -> RunSpec:
        """Return a finished run's spec, with the binding and the allowed code of the node's current settings.

        Raises:
            StoreError: the node has forgotten the run.
        """
        start = self._runs.start(run)
        described = self._runs.described(run)
        if start is None or described is None:
            raise StoreError(f"this node no longer has the run {run}")
        return self._build_spec(self._runs.offer(run), start, described)

    def _build_spec(self, offer: Offer, start: Start, described: Described) -> RunSpec:
        """Return what the supervisor needs to execute this node's programs in a run."""
        parties = set(chain.from_iterable(start.roles.values()))
        data = self.serialize_binding(offer, described.codebook) | self._make_data_checks(offer, start, described)
        if described.summary.server_needs_schema:
            data |= make_schema_entries(start.schema)
        if driver_runs.coordinates(offer, described, self._name):
            data |= admission.make_entries(self._settings().bundles, offer, self._settings().programs)
            data |= driver_runs.make_entries(self._home, offer.run, self._name)

        inputs = self._find_input_runs(offer)
        if any(described.roles[role].starts for role in described.roles_at(self._name, offer.hosts)):
            inputs |= dict.fromkeys(described.files, (offer.run, ""))
        if described.summary.terms.period:
            inputs |= self._find_renewed_service(offer)

        return RunSpec(
            run=offer.run,
            attempt=offer.attempt,
            plan=described.plan,
            roles=start.roles,
            starting=frozenset(name for name, role in described.roles.items() if role.starts),
            hosts={party: host for party, host in offer.hosts.items() if party in parties},
            data=data,
            shape=start.shape,
            vouched=described.vouched,
            inputs=inputs,
            code=importable(select_policy(self._settings(), offer, described)),
            withdraws=Withdraw.tag in described.classes,
            counted=find_data_owner(offer, described, self._name) if self._budgets.counts(offer.run) else "",
            secret=described.summary.secret,
            measure_age=partial(self._measure_age, offer.run) if described.summary.terms.period else None,
        )

    def _measure_age(self, run: str) -> float:
        """Return the seconds since a run's last attempt began on this node."""
        began = self._runs.began(run)
        return 0.0 if began is None else self._clock() - began

    def _make_data_checks(self, offer: Offer, start: Start, described: Described) -> dict[str, Any]:
        """Return the entries with which a worker verifies the data's version, and encodes it as the run does."""
        binding = self._settings().data.get(offer.data)
        guard = self._supervisor.data_guard
        if binding is None or guard is None:
            return {}

        entries = make_schema_entries(start.schema)
        shape = self._runs.shape(offer.run)
        if shape is not None:  # a party on this node owns the data
            columns = described.data_use.columns if described.data_use else ()
            return entries | guard.make_entries(offer.run, offer.data, binding, shape=shape, columns=columns)
        if not has_test_set(described):
            return {}
        return entries | guard.make_entries(offer.run, offer.data, binding) | make_shape_entries(start.shape)

    def check_changed_rows(self, spec: RunSpec, ready: Ready) -> None:
        """Check data that differs from the reviewed version against the policy's floors.

        Raises:
            PolicyRefused: it violates one.
        """
        described = self._runs.described(spec.run)
        if ready.row_counts is None or described is None:
            return

        review = self._runs.review(spec.run)
        if review is not None and review.version == ready.data_version:
            return

        offer = self._runs.offer(spec.run)
        policy = select_policy(self._settings(), offer, described)
        try:
            require_floors(policy, offer.data, described, ready.row_counts)
        except PolicyRefused as error:
            self._log.warning("changed data cannot be used", run=spec.run, data=offer.data, reason=str(error))
            raise

    def announce_version(self, spec: RunSpec, party: str, ready: Ready, is_change: bool) -> None:
        """Tell the hub the version of changed data on which a run continues."""
        described = self._runs.described(spec.run)
        version = ready.data_version
        if not is_change or described is None or not version:
            return

        disclosed = version.disclose(under_dp=bool(described.dp_unit))
        if described.dp_unit:  # the label may be the same as before, and the hub records only a version that differs
            disclosed += ", changed"

        code = DataChanged(disclosed)
        self._egress.send_to_hub(
            Trouble(spec.run, spec.attempt, party, DATA_CHANGED, str(code), detail=packets.detail(code))
        )

    def _connect_to_peers(self, offer: Offer, start: Start) -> None:
        """Dial the run's other nodes, and warn if those that dial this node use an address that it no longer has."""
        self._direct_links.connect(self._name, start.addresses, set(offer.certificates) - {HUB})

        announced = start.addresses.get(self._name)
        current = self._settings().address or self._direct_links.address
        if announced is not None and announced != str(current):
            remedy = "restore listen and address in node.toml, or have the run stopped and resumed"
            self._log.warning("peers dial a former address", run=offer.run, address=announced, remedy=remedy)

    def enforce_policy(self) -> None:
        """Withdraw from each active run that the reloaded policy no longer allows, as a restart would."""
        for run in list(self._active):
            offer = self._runs.offer(run)
            start = self._runs.start(run)
            described = self._runs.described(run)
            assert start is not None and described is not None

            try:
                self._check_policy(offer, start, described)
            except HansaError as error:
                self.withdraw(run, error)

    def withdraw(self, run: str, error: HansaError, remedy: str = "") -> None:
        """End this node's part in an active run, and tell the hub why. The error must not depend on the node's data."""
        offer = self._runs.offer(run)
        self._decline(offer, error, remedy)
        self.end(End(run, offer.attempt, "failed", packets.sentence(str(error))))
        self._on_slot_freed()

    def _find_input_runs(self, offer: Offer) -> dict[str, tuple[str, str]]:
        """Return the ID and plan of each earlier run that an offer uses as input, limited to the same submitter's runs.

        A run that was restored from a fetched folder has only its submitter's name, without the kind of member.
        """
        _, _, member = offer.submitter.rpartition("/")
        input_offers = {name: self._runs.offer(run) for name, run in offer.inputs.items() if self._runs.state(run)}
        return {
            name: (earlier.run, earlier.plan)
            for name, earlier in input_offers.items()
            if earlier.submitter in (offer.submitter, member)
        }

    def _find_renewed_service(self, offer: Offer) -> dict[str, tuple[str, str]]:
        """Return, as an input, the latest other service with a period that has served the same model from the same data.

        Without a baseline, a renewal would accept an export that the earlier service holds. It therefore inherits the one
        that this service accepted last.
        """
        parties = [party for party, host in offer.hosts.items() if host == self._name]

        def has_state(run: str) -> bool:
            return any(self._journal.last_state(run, party) for party in parties)

        if not offer.inputs or has_state(offer.run):
            return {}

        for run in self._runs.list_approved(offer.data):
            earlier = self._runs.offer(run)
            described = self._runs.described(run) if earlier.inputs == offer.inputs else None
            if described is not None and described.summary.terms.period and has_state(run):
                return {RENEWED_SERVICE: (run, earlier.plan)}
        return {}

    def end(self, end: End) -> None:
        """Stop this node's programs in a run that has ended or continues without this node."""
        run = end.run
        is_completed = end.status == "completed"

        # The workers stop in the background. A failed or stopped run may be resumed, so its state stays until the node
        # forgets the run.
        workers_stopped = self._supervisor.end(run)
        if is_completed:
            self._spawn(self._supervisor.discard_state(run, workers_stopped))
        else:
            self._spawn(workers_stopped)

        active_run = self._active.pop(run, None)
        if active_run is not None:
            self.on_finish(end)
            if self.after_workers is not None:
                clean_up = partial(self.after_workers, run, active_run.spec.attempt)
                self._spawn(_call_after(workers_stopped, clean_up))

        self._sealed_channel.forget(run)
        self._egress.forget(run)
        self.clocks.forget(run)

        # The record of a completed run is the only one without a reason, and a restore keeps only its states.
        reason = "" if is_completed else end.cause or end.status
        self._runs.set_state(run, "ended", reason, code=self._runs.get_refusal(run))
        self._audit.append("ended", run=run, status=end.status, cause=end.cause)
        self._log.info("run ended", run=run, status=end.status, cause=end.cause or None)
        self._drop(run)
        self._direct_links.forget(run)

        if is_completed:
            self._journal.complete(run)
        else:
            self._journal.rewind(run)

    def note_absences(self, absences: Absences) -> None:
        """Stop waiting for the parties that the hub reports as offline or gone."""
        run = absences.run
        active_run = self._active.get(absences.run)
        if active_run is None or active_run.spec.attempt != absences.attempt:
            return

        remote = {party for party, host in active_run.spec.hosts.items() if host != self._name}
        for party in remote.intersection(absences.gone):
            self._supervisor.excuse(run, party, round=absences.round)

        self._supervisor.set_offline(run, remote.intersection(absences.offline), absences.round)

    def recall(self, name: str) -> None:
        """Drop a revoked machine: stop all communication with it, and stop waiting for its parties."""
        self._runs.recall(name)
        self._sealed_channel.recall(name)
        self._direct_links.cut(name)
        self._audit.append("recalled", name=name)

        for run, active_run in self._active.items():
            for party, host in active_run.spec.hosts.items():
                if host == name:
                    self._supervisor.excuse(run, party)

    def rewind(self, run: str) -> None:
        """Rewind a run whose messages were lost in a power failure.

        If the node's parties only respond to the hub, they wait for its next message as if the last had never arrived.
        Otherwise other parties depend on the lost messages, so the node reports the loss to the hub.
        """
        offer = self._runs.offer(run)
        described = self._runs.described(run)
        self._drop(run)
        self._journal.rewind(run)

        cause = "in-flight messages were lost in a power failure or a damaged file on the node"
        has_peers = any(machine != HUB for machine in offer.certificates)
        local_roles = [role for role, names in offer.roles.items() if self._hosts_any(offer, names)]
        sends_first = described is not None and any(described.roles[role].starts for role in local_roles)
        if not has_peers and not sends_first:
            self._log.warning("messages lost", run=run, reason=cause)
            self._audit.append("set-back", run=run, cause=cause)
            return

        self._runs.set_state(run, "ended", cause)
        self._decline(offer, StoreError(cause))

    def close(self) -> None:
        """Cancel the runs' timeouts."""
        self.clocks.close()

    def _hosts_any(self, offer: Offer, names: Sequence[str]) -> bool:
        """Return whether this node hosts any of these parties."""
        return any(offer.hosts.get(name) == self._name for name in names)

    def _decline(self, offer: Offer, error: HansaError, remedy: str = "") -> None:
        """Tell the hub that this node's parties withdraw from a run that they had accepted."""
        self._log.warning("run refused", run=offer.run, kind=type(error).__name__, reason=str(error))
        self._audit.append("refused", run=offer.run, reason=str(error))

        for party, host in offer.hosts.items():
            if host == self._name:
                trouble = Trouble(
                    run=offer.run,
                    attempt=offer.attempt,
                    party=party,
                    kind=type(error).__name__,
                    cause=packets.sentence(str(error)),
                    remedy=remedy,
                    fatal=True,
                )
                self._egress.send_to_hub(trouble)

    def _time_out(self, run: str) -> None:
        """End a run that exceeded the node's time limit. The hub might never end it, and other runs need its slot."""
        spec = self._active[run].spec
        cause = f"the run exceeded this node's time limit of {self._settings().limits.max_run_time:g} s ([limits] max_run_time)"
        failed = Failed(kind="Overdue", what=cause, traceback="", time=0.0)
        for party, host in spec.hosts.items():
            if host == self._name:
                self._egress.trouble(spec, party, failed, fatal=True)

        self.end(End(spec.run, spec.attempt, "failed", cause))
        self._on_slot_freed()


async def _call_after(earlier: Awaitable[object], function: Callable[[], None]) -> None:
    await earlier
    await asyncio.to_thread(function)
