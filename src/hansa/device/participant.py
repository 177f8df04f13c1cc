"""One check-in of a device, from the request to the upload. Real and virtual devices share this code."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, final

from msgspec import structs

from hansa.core.tensor import Array
from hansa.device.backoff import Backoff
from hansa.device.envelopes import Trust, VerifiedTask
from hansa.device.events import Event, Outcome, Uploading
from hansa.device.failures import DECLINE_CODES, Refusal, RequestFailed, RuntimeUnavailable, TaskSkipped
from hansa.device.gateway_client import MAX_WAIT_SECONDS, GatewayClient, TokenSource
from hansa.device.ledger import Ledger, LedgerStore, StoredReport
from hansa.device.policy import Policy
from hansa.device.report import SEED_BYTES, make_report
from hansa.device.task import NEVER, Envelope

_MAX_BACKOFF_SECONDS: Final = 900.0
_AFTER_RESENDING_SECONDS: Final = 1.0
_MAX_LISTED_RUNS: Final = 16
"""A check-in names only this many joined runs and as many refused ones, so that its size is bounded."""


class Membership(NamedTuple):
    """What all devices of one app have in common."""

    gateway: GatewayClient
    trust: Trust
    policy: Policy
    backoff: Backoff


@final
@dataclass
class Participant:
    """One installation.

    Args:
        membership: its gateway, keys and policy.
        token: returns its admission token.
        ledger: records its participations.
        compute: returns the vector of its report for a task, or raises :class:`~hansa.device.failures.TaskSkipped`.
        notify: tells the app of an upload.
        refused_runs: the runs that it will not join. They are not stored, because the app's next version may allow them.
        failures: the number of check-ins in a row that have failed.
    """

    membership: Membership
    token: TokenSource
    ledger: LedgerStore
    compute: Callable[[VerifiedTask], Array]
    notify: Callable[[Event], object]
    refused_runs: list[str] = field(default_factory=list)
    failures: int = 0

    def check_in(self) -> Outcome:
        """Send the stored report if there is one. Otherwise check in once, and carry out any task.

        Raises:
            ConfigError: the app's examples or token have the wrong form.
            StoreError: the state cannot be read or written.
        """
        try:
            outcome = self._ask_for_task()
        except RequestFailed as error:
            return self._back_off(error.code, str(error), error.retry_after)
        except RuntimeUnavailable as error:
            return self._back_off("runtime_unavailable", str(error))

        self.failures = 0
        return outcome

    def _back_off(self, code: str, message: str, retry_after: float = 0.0) -> Outcome:
        self.failures += 1
        delay = self.membership.backoff.draw_delay(self.failures, _MAX_BACKOFF_SECONDS, retry_after)
        return Outcome("failed", code, delay, message)

    def _ask_for_task(self) -> Outcome:
        ledger = self.ledger.read()
        if ledger.can_add_times:
            self.ledger.update(Ledger.add_missing_times)

        stored = ledger.unsent.get(self.membership.trust.population)
        if stored is not None:
            outcome = Outcome("reported", "", _AFTER_RESENDING_SECONDS, run=stored.run, round=stored.round)
            return self._upload(stored, outcome, is_resent=True)

        answer = self.membership.gateway.check_in(self.token, self._list_eligibility(ledger))
        waiting = Outcome("waiting", answer.reason, min(answer.retry_after, MAX_WAIT_SECONDS))
        if answer.task is None:
            return waiting

        outcome = self._consider(answer.task, waiting)
        if outcome.kind in ("refused", "skipped") and outcome.code in DECLINE_CODES:
            self.membership.gateway.decline(self.token, outcome.code)
        return outcome

    def _list_eligibility(self, ledger: Ledger) -> dict[str, int]:
        """Return the first round that the device may join in each run that it knows, so that no slot is wasted on it."""
        joined = list(ledger.runs.items())[-_MAX_LISTED_RUNS:]
        eligible_from = {run: int(min(entry.next_round, NEVER)) for run, entry in joined}
        return eligible_from | dict.fromkeys(self.refused_runs, NEVER)

    def _consider(self, envelope: Envelope, outcome: Outcome) -> Outcome:
        """Verify a task and carry it out unless it must be refused. Return ``outcome`` with the result filled in."""
        try:
            verified = self.membership.trust.open_task(envelope)
            outcome = replace(outcome, run=verified.run, round=verified.task.round)
            return self._carry_out(verified, outcome)
        except TaskSkipped as skipped:
            return replace(outcome, kind="skipped", code=skipped.code)
        except Refusal as refusal:
            # Resting ends by itself, and a forged envelope says nothing about the run that it names.
            if refusal.code not in ("resting", "bad_signature") and envelope.run not in self.refused_runs:
                self.refused_runs = [*self.refused_runs, envelope.run][-_MAX_LISTED_RUNS:]
            return replace(outcome, kind="refused", code=refusal.code, message=str(refusal))

    def _carry_out(self, verified: VerifiedTask, outcome: Outcome) -> Outcome:
        task = verified.task
        policy = self.membership.policy

        # This trial saves needless training. The update below decides, since another process may share the ledger.
        policy.check_task(task)
        self.ledger.read().add(verified.run, task.round, task.privacy, policy)

        report = make_report(task, verified.digest, self.compute(verified), secrets.token_bytes(SEED_BYTES))
        stored = StoredReport(verified.run, task.round, verified.digest, report.id, report.body)

        # A participation cannot be refunded, so it is not spent on a round that has ended during the training.
        if self.membership.gateway.has_round_closed(verified.digest):
            raise TaskSkipped("round_closed")

        def add_participation(ledger: Ledger) -> Ledger:
            added = ledger.add(verified.run, task.round, task.privacy, policy)
            return structs.replace(added, unsent={**added.unsent, task.population: stored})

        # The record comes first and is never undone, because a gateway could count a report and still answer with an error.
        self.ledger.update(add_participation)

        statistics = tuple(statistic.name for statistic in task.work.statistics)
        self.notify(Uploading(verified.run, task.round, stored.body, task.work.update_size, statistics, task.privacy))
        return self._upload(stored, outcome, is_resent=False)

    def _upload(self, report: StoredReport, outcome: Outcome, *, is_resent: bool) -> Outcome:
        """Send a stored report, and forget it unless a later attempt could still count."""
        gateway = self.membership.gateway
        try:
            status = gateway.upload(self.token, report.task_digest, report.id, report.body)
            outcome = replace(outcome, kind="reported", code=status)
        except RequestFailed as error:
            # A report that never gets through must not keep the device from later rounds.
            is_outdated = is_resent and (error.code == "unknown_task" or gateway.has_round_closed(report.task_digest))
            if (error.is_transient or error.code == "invalid_token") and not is_outdated:
                raise
            outcome = replace(outcome, kind="rejected", code=error.code, message=str(error))

        self.ledger.update(lambda ledger: ledger.forget_report(report))
        return outcome
