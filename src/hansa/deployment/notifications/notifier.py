"""The events that a hub or node reports, as webhook notifications and as Prometheus gauges.

A payload holds names, IDs, statuses and times. It never holds a plan, a metric or an error message, which could quote
data.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple, final

from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.lifecycle.slots import awaits_approval
from hansa.deployment.identity.certificates import BACKDATE, date, read_anchor, read_undated
from hansa.deployment.node.node import Node
from hansa.deployment.notifications.webhook import Webhook, count_queued, format_time
from hansa.deployment.process.metrics import CERTIFICATE_KINDS
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire.packets import End, Offer

CHECK_INTERVAL: Final = 600.0
"""Maximum seconds between two checks of the certificates."""
MEMBER_NOTICE = 14 * 86400.0
AUTHORITY_NOTICE = 90 * 86400.0
"""Seconds before its expiry at which a certificate is reported, capped at a sixth of its lifetime.

Daemons renew theirs when a third is left, so a report about one means that its renewal is overdue.
"""
_ADVICE: Final = {
    "authority": "a new federation must be created before then",
    "hub": "it was not renewed; see the hub's log",
    "node": "it was not renewed; the node must be running and connected",
    "person": "an operator must invite this member again",
}


class _Validity(NamedTuple):
    """A certificate's holder and validity period; ``kind`` is one of :data:`CERTIFICATE_KINDS`."""

    kind: str
    name: str
    not_before: float
    not_after: float


@final
class Notifier:
    """Reports the events of a hub or node. Create it before the machine starts, which may end runs.

    Raises:
        ConfigError: a webhook is configured, but its secret cannot be read.
    """

    def __init__(self, machine: Hub | Node, home: Path) -> None:
        self._machine = machine
        settings = machine.settings.notifications
        self._webhook = Webhook(settings, home, machine.database, machine.log, machine.clock) if settings.url else None

        if isinstance(machine, Hub):
            self._name = "hub"
            machine.runs.on_pending = self._report_hub_approval
            machine.runs.on_finish = self._report_hub_end
        else:
            self._name = machine.name
            machine.offers.on_pending = self._report_node_approval
            machine.active_runs.on_finish = self._report_node_end

    async def run(self) -> None:
        """Deliver notifications and check the certificates until cancelled."""
        tasks = [asyncio.ensure_future(self._check_periodically())]
        tasks += [] if self._webhook is None else [asyncio.ensure_future(self._webhook.run())]

        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    def check_certificates(self) -> float:
        """Report each certificate that is about to expire, once. Return the seconds until the next check."""
        now = self._machine.clock()
        certificates = list(self._list_certificates())
        expiring = [item for item in certificates if item.not_after - _compute_notice(item) <= now <= item.not_after]
        for kind in CERTIFICATE_KINDS:
            self._machine.metrics.certificates_expiring.set(sum(item.kind == kind for item in expiring), kind)

        for kind, name, _, not_after in expiring:
            holder = {"authority": "the federation's CA", "hub": "the hub"}.get(kind, name)
            text = f"the certificate of {holder} expires on {date(not_after)}; {_ADVICE[kind]}"
            self._send(
                "certificate.expiring",
                f"{kind} {name} {not_after}",
                text,
                kind=kind,
                member=name,
                expires=format_time(not_after),
            )

        return max(1.0, min(CHECK_INTERVAL, *(_compute_notice(item) / 4 for item in certificates)))

    async def _check_periodically(self) -> None:
        while True:
            delay = self.check_certificates()
            await asyncio.sleep(delay)

    def _list_certificates(self) -> Iterator[_Validity]:
        machine = self._machine
        own = machine.credentials.certificate
        authority_pem = machine.credentials.authority_pem
        anchor = read_anchor(authority_pem)
        yield _Validity("authority", "", anchor.not_before, anchor.not_after)
        yield _Validity(own.identity.kind, self._name, own.not_before, own.not_after)

        if isinstance(machine, Hub):
            for member in machine.members.all():
                if member.revoked is None:
                    certificate = read_undated(member.certificate, authority_pem)
                    kind = "node" if member.kind == "node" else "person"
                    yield _Validity(kind, member.name, certificate.not_before, certificate.not_after)

    def _report_hub_approval(self, run: str, node: str) -> None:
        assert isinstance(self._machine, Hub)
        record = self._machine.runs.run_events.get(run)
        self._report_approval(run, record.attempt, record.name, record.owner[1], node)

    def _report_node_approval(self, run: str) -> None:
        assert isinstance(self._machine, Node)
        offer = self._machine.runs.offer(run)
        self._report_approval(run, offer.attempt, offer.name, _get_submitter(offer), self._name)

    def _report_approval(self, run: str, attempt: int, name: str, submitter: str, node: str) -> None:
        text = (
            f"{_describe_run(run, name, submitter)} awaits approval at {node}; review it there: hansa pending {run[:6]}"
        )
        self._send(
            "approval.pending",
            f"{run} {attempt} {node}",
            text,
            run=run,
            name=_make_safe(name),
            submitter=_make_safe(submitter),
            node=node,
        )

    def _report_hub_end(self, run: str) -> None:
        assert isinstance(self._machine, Hub)
        record = self._machine.runs.run_events.get(run)
        self._report_end(run, record.attempt, record.name, record.owner[1], record.status)

    def _report_node_end(self, end: End) -> None:
        assert isinstance(self._machine, Node)
        offer = self._machine.runs.offer(end.run)
        self._report_end(end.run, end.attempt, offer.name, _get_submitter(offer), end.status)

    def _report_end(self, run: str, attempt: int, name: str, submitter: str, status: str) -> None:
        if status not in TERMINAL:
            return

        self._machine.metrics.run_finished.set(self._machine.clock(), status)
        command = f"hansa {'fetch' if status == 'completed' else 'doctor'} {run[:6]}"
        text = f"{_describe_run(run, name, submitter)} has {status}: {command}"
        self._send(
            "run.finished",
            f"{run} {attempt}",
            text,
            run=run,
            name=_make_safe(name),
            submitter=_make_safe(submitter),
            status=status,
        )

    def _send(self, event: str, key: str, text: str, **data: object) -> None:
        if self._webhook is not None:
            federation = self._machine.credentials.identity.federation
            self._webhook.add(
                event,
                f"{federation} {self._name} {key}",
                f"[{federation}/{self._name}] {text}",
                {"federation": federation, "machine": self._name, **data},
            )


def sample_gauges(machine: Hub | Node) -> None:
    """Set the gauges of pending approvals and undelivered notifications."""
    if isinstance(machine, Hub):
        runs = (machine.runs.table.seats(record.run) for record in machine.runs.table.all(("joining",)))
        n_pending = sum(any(awaits_approval(seat) for seat in seats) for seats in runs)
    else:
        n_pending = len(machine.runs.all(("pending",)))

    machine.metrics.approvals_pending.set(n_pending)
    machine.metrics.notifications_queued.set(count_queued(machine.database))


def _compute_notice(validity: _Validity) -> float:
    notice = AUTHORITY_NOTICE if validity.kind == "authority" else MEMBER_NOTICE
    return min(notice, (validity.not_after - validity.not_before - BACKDATE) / 6)


def _get_submitter(offer: Offer) -> str:
    """Return the submitter's member name, without the kind that precedes it for other members."""
    return offer.submitter.rpartition("/")[2]


def _describe_run(run: str, name: str, submitter: str) -> str:
    return f"run {run[:6]} ('{_make_safe(name)}', submitted by {_make_safe(submitter)})"


def _make_safe(name: str) -> str:
    """Return a name that a submitter chose without the characters that chat tools turn into mentions, links or markup.

    >>> _make_safe("<!channel> hearts v2.1 https://x.example")
    '??channel? hearts v2.1 https???x?example'
    """
    return re.sub(r"[^\w .-]|\.(?=[^\W\d])", "?", name[:80])
