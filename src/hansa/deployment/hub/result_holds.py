"""Results that wait for release: a node with ``release = "manual"`` puts a *hold* on each run that it takes part in.

The node announces the hold with its acceptance, and the hub stores it when the attempt starts. It stays through later
attempts, even those without the node, because their checkpoints derive from the node's data. Only a completed run can be
released, and such a run is never resumed, so a release covers exactly the result that the owner saw.

Until all holds are released, the run's result and its rounds' reports are *hidden* from every member except the nodes
that hold it. Whatever hands out either of them must ask :meth:`ResultHolds.hides`.
"""

from __future__ import annotations

from typing import final

from hansa.core.codes import Code
from hansa.deployment.guard.policy import submitter_name
from hansa.deployment.hub.owner_reasons import Member, restrict_hold_reasons
from hansa.deployment.hub.run_events import RunEvents, request_of
from hansa.deployment.identity.names import Identity
from hansa.deployment.identity.oidc_users import DelegateIdentity
from hansa.deployment.store import Record
from hansa.deployment.store.digests import compute_digest
from hansa.deployment.wire import events
from hansa.deployment.wire.releases import MAX_LISTED, DecideRelease, HeldList, HeldResult, Hold, ListHeld
from hansa.deployment.wire.waiting import describe_holds, find_hold_code, list_undecided
from hansa.errors import ConfigError

Reader = Identity | DelegateIdentity
"""Who asks for a result: a member, or the user for whom a console acts."""


@final
class ResultHolds:
    """The holds on a hub's runs."""

    def __init__(self, run_events: RunEvents) -> None:
        self._run_events = run_events
        self._table = run_events.holds

    def begin_attempt(self, run: str) -> None:
        """Store the holds of the nodes with which an attempt starts."""
        reports = self._run_events.data_versions.list_reports(run)
        for node, report in reports.items():
            if report.holds_result:
                self._table.put(run, Hold(node))

        holders = self.list_holders(run)
        if holders:
            self._run_events.record(run, events.ResultHeld(holders))

    def announce_wait(self, run: str) -> None:
        """Record whose release a completed run waits for, if any."""
        holds = self._table.of(run)
        if list_undecided(holds):
            self._run_events.record(run, events.Waiting(("release",), describe_holds(holds)))

    def list_holders(self, run: str) -> tuple[str, ...]:
        """Return the nodes that have a hold on a run, in any state."""
        return tuple(hold.node for hold in self._table.of(run))

    def is_awaited(self, record: Record) -> bool:
        """Return whether a run has completed, and the owners have yet to decide on its result."""
        return record.status == "completed" and bool(list_undecided(self._table.of(record.run)))

    def hides(self, run: str, reader: Reader | None = None) -> bool:
        """Return whether a run's results are hidden from ``reader``, or by default from a member without a hold."""
        holds = self._table.of(run)
        if reader is not None and reader.kind == "node" and any(hold.node == reader.name for hold in holds):
            return False
        return any(hold.state != "released" for hold in holds)

    def explain(self, run: str, reader: Member) -> Code:
        """Return why the result of a completed run is hidden from ``reader``."""
        holds = restrict_hold_reasons(self._table.of(run), self._run_events.get(run).owner, reader)
        code = find_hold_code(run, holds)
        assert code is not None
        return code

    def list_held(self, node: str, request: ListHeld) -> HeldList:
        """Return the results that a node can still release."""
        matching = [(run, hold) for run, hold in self._table.list_unreleased(node) if run.startswith(request.prefix)]
        undecided = [(run, hold) for run, hold in matching if hold.state == "held"]
        withheld = [(run, hold) for run, hold in reversed(matching) if hold.state == "withheld"]

        listed = [*undecided, *withheld][:MAX_LISTED]
        return HeldList(tuple(_describe_held(self._run_events.get(run), hold) for run, hold in listed))

    def decide(self, node: str, decision: DecideRelease) -> HeldResult:
        """Apply a node's decision, and return the result that it concerns.

        Raises:
            ConfigError: the node has no hold on such a run, the run has not completed, or the node has already released it.
        """
        run = decision.run
        previous = next((hold for hold in self._table.of(run) if hold.node == node), None)
        if previous is None:
            raise ConfigError(f"this run does not exist, or node {node!a} does not hold its result")

        record = self._run_events.get(run)
        if record.status != "completed":
            raise ConfigError(f"run {run} is {record.status}, and only a completed run has a result to decide on")
        if previous.state == "released":
            raise ConfigError(f"{node} has already released the result of run {run}, which cannot be undone")

        hold = Hold(node, "released") if decision.release else Hold(node, "withheld", decision.reason)
        self._table.put(run, hold)
        self._run_events.record(run, events.ReleaseDecided(node, decision.release), party=node)
        self._run_events.record_reason(run, node, hold.reason)
        self.announce_wait(run)
        return _describe_held(record, hold)


def _describe_held(record: Record, hold: Hold) -> HeldResult:
    return HeldResult(
        run=record.run,
        name=record.name,
        submitter=submitter_name(*record.owner),
        data=request_of(record).data,
        digest="" if record.result is None else compute_digest(record.result),
        state=hold.state,
    )
