"""One check-in of a device, from the request to the upload. Real and virtual devices share this code."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, final

from hansa.core.tensor import Array
from hansa.device.backoff import Backoff
from hansa.device.envelopes import Trust, VerifiedTask
from hansa.device.events import Event, Outcome, Uploading
from hansa.device.failures import Refusal, RequestFailed, RuntimeUnavailable, TaskSkipped
from hansa.device.gateway_client import MAX_WAIT_SECONDS, GatewayClient, TokenSource
from hansa.device.ledger import Ledger, LedgerStore
from hansa.device.policy import Policy
from hansa.device.report import SEED_BYTES, make_report
from hansa.device.task import NEVER, Envelope

_MAX_BACKOFF_SECONDS: Final = 900.0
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
        """Check in once, and carry out the task if there is one.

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
        answer = self.membership.gateway.check_in(self.token, self._list_eligibility())
        waiting = Outcome("waiting", answer.reason, min(answer.retry_after, MAX_WAIT_SECONDS))
        if answer.task is None:
            return waiting
        return self._consider(answer.task, waiting)

    def _list_eligibility(self) -> dict[str, int]:
        """Return the first round that the device may join in each run that it knows, so that no slot is wasted on it."""
        joined = list(self.ledger.read().runs.items())[-_MAX_LISTED_RUNS:]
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

        def add_participation(ledger: Ledger) -> Ledger:
            return ledger.add(verified.run, task.round, task.privacy, policy)

        # This trial saves needless training. The update below decides, since another process may share the ledger.
        policy.check_task(task)
        add_participation(self.ledger.read())

        report = make_report(task, verified.digest, self.compute(verified), secrets.token_bytes(SEED_BYTES))
        body = report.body

        # The record comes first and is never undone, because a gateway could count a report and still answer with an error.
        self.ledger.update(add_participation)

        statistics = tuple(statistic.name for statistic in task.work.statistics)
        self.notify(Uploading(verified.run, task.round, body, task.work.update_size, statistics, task.privacy))

        try:
            status = self.membership.gateway.upload(self.token, verified.digest, report.id, body)
        except RequestFailed as error:
            if error.is_transient:
                raise
            return replace(outcome, kind="rejected", code=error.code, message=str(error))
        return replace(outcome, kind="reported", code=status)
