"""The events that a hub or node reports, as webhook notifications and as Prometheus gauges.

A payload holds names, IDs, statuses and times. It never holds a plan, a metric or an error message, which could quote
data.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, final

from hansa.deployment.identity.certificates import BACKDATE, date, read_anchor, read_undated
from hansa.deployment.operations.notifications.bodies import format_time
from hansa.deployment.operations.notifications.node_monitor import NodeMonitor, count_unready_nodes
from hansa.deployment.operations.notifications.webhook import Webhook, count_queued
from hansa.deployment.process.metrics import CERTIFICATE_KINDS
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire.packets import End, Offer

if TYPE_CHECKING:  # a node loads no hub, and a hub no node
    from typing import TypeIs

    from hansa.deployment.hub.hub import Hub
    from hansa.deployment.node.node import Node

CHECK_INTERVAL: Final = 600.0
"""Maximum seconds between two checks of the certificates and of a node's services."""
MEMBER_NOTICE = 14 * 86400.0
"""Seconds before its expiry at which a member's certificate is reported; see ``_compute_notice``."""
AUTHORITY_NOTICE = 90 * 86400.0
"""The same for the CA's certificate."""
SERVICE_NOTICE: Final = 14 * 86400.0
"""Seconds before its end at which a service's approval is reported, unless a sixth of its period is less."""
_ADVICE: Final = {
    "authority": "a new federation must be created before then",
    "hub": "it was not renewed; see the hub's log",
    "node": "it was not renewed; the node must be running and connected",
    "person": "any command of this member renews it if the hub allows that; otherwise invite the member again",
}


class _Validity(NamedTuple):
    """A certificate's holder and validity period; ``kind`` is one of :data:`CERTIFICATE_KINDS`."""

    kind: str
    name: str
    not_before: float
    not_after: float


class _RunSummary(NamedTuple):
    """What a notification says about a run."""

    run: str
    attempt: int
    name: str
    submitter: str

    def describe(self) -> str:
        """Return the run's description for the notification's text."""
        return f"run {self.run[:6]} ('{_make_safe(self.name)}', submitted by {_make_safe(self.submitter)})"

    def to_fields(self) -> dict[str, str]:
        """Return the run's fields for the notification's data."""
        return {"run": self.run, "name": _make_safe(self.name), "submitter": _make_safe(self.submitter)}


@final
class Notifier:
    """Reports the events of a hub or node. Create it before the machine starts, which may end runs.

    Raises:
        ConfigError: a webhook is configured, but its secret cannot be read.
    """

    def __init__(self, machine: Hub | Node, home: Path) -> None:
        self._machine = machine
        settings = machine.settings.notifications
        self._service_ends: dict[tuple[str, int], float] = {}  # by run and attempt
        self._reported_services: set[tuple[str, int]] = set()
        self._webhook: Webhook | None = None
        if settings.url:
            self._webhook = Webhook(settings, home, machine.database, machine.clock)

        if not is_node(machine):
            self._name = "hub"
            machine.runs.on_pending = self._report_hub_approval
            machine.runs.on_finish = self._report_hub_end
        else:
            self._name = machine.name
            machine.offers.on_pending = self._report_node_approval
            machine.active_runs.on_finish = self._report_node_end

    async def run(self) -> None:
        """Deliver notifications, and check the certificates, a node's services and a hub's nodes, until cancelled."""
        tasks = [asyncio.ensure_future(self._check_periodically())]
        if self._webhook is not None:
            tasks.append(asyncio.ensure_future(self._webhook.run()))
            if not is_node(self._machine):
                tasks.append(asyncio.ensure_future(NodeMonitor(self._machine, self._send).run()))

        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    def check_certificates(self) -> float:
        """Report each certificate that is about to expire, once. Return the seconds until the next check."""
        now = self._machine.clock()
        certificates = list(self._list_certificates())
        expiring = [certificate for certificate in certificates if _is_expiring(certificate, now)]
        for kind in CERTIFICATE_KINDS:
            self._machine.metrics.certificates_expiring.set(sum(item.kind == kind for item in expiring), kind)

        for certificate in expiring:
            self._report_expiry(certificate)

        # Check several times within the shortest period of notice, so that no certificate expires unreported.
        shortest_notice = min(_compute_notice(certificate) for certificate in certificates)
        return max(1.0, min(CHECK_INTERVAL, shortest_notice / 4))

    def _report_expiry(self, certificate: _Validity) -> None:
        kind, name, _, not_after = certificate
        holder = {"authority": "the federation's CA", "hub": "the hub"}.get(kind, name)
        self._send(
            "certificate.expiring",
            key=f"{kind} {name} {not_after}",
            text=f"the certificate of {holder} expires on {date(not_after)}; {_ADVICE[kind]}",
            data={"kind": kind, "member": name, "expires": format_time(not_after)},
        )

    def check_services(self) -> float:
        """Report each service at a node whose approval is about to end, once. Return the seconds until the next check."""
        node = self._machine
        if not is_node(node):
            return CHECK_INTERVAL

        delay = CHECK_INTERVAL
        for run, active_run in node.active.items():
            described = node.runs.described(run)
            period = 0.0 if described is None else described.summary.terms.period or 0.0
            if not period:
                continue

            # The parties' clocks, which time the period, are recorded only at their steps. An estimate from an idle
            # service is thus too late, so the earliest one counts.
            key = (run, active_run.spec.attempt)
            end = min(_estimate_service_end(node, run, period), self._service_ends.get(key, math.inf))
            self._service_ends[key] = end

            until_notice = end - min(SERVICE_NOTICE, period / 6) - node.clock()
            if until_notice > 0:
                delay = min(delay, max(1.0, until_notice))
            elif key not in self._reported_services:
                self._reported_services.add(key)
                self._report_service_end(node, run, end)

        return delay

    def _report_service_end(self, node: Node, run: str, end: float) -> None:
        offer = node.runs.offer(run)
        summary = _RunSummary(run, offer.attempt, offer.name, _get_submitter(offer))
        remedy = "its submitter can request a new period, which each owner approves again: hansa predict MODEL --serve"
        node.log.warning("the approval of a service ends soon", run=run, ends=date(end), remedy=remedy)
        self._send(
            "service.expiring",
            key=f"{run} {offer.attempt}",
            text=f"the approval of the service in {summary.describe()} ends on {date(end)}; {remedy}",
            data={**summary.to_fields(), "expires": format_time(end)},
        )

    async def _check_periodically(self) -> None:
        while True:
            delay = min(self.check_certificates(), self.check_services())
            await asyncio.sleep(delay)

    def _list_certificates(self) -> Iterator[_Validity]:
        """Yield the CA's certificate, this machine's own and, on a hub, those of all members that are not revoked."""
        machine = self._machine
        machine_certificate = machine.credentials.certificate
        authority_pem = machine.credentials.authority_pem
        anchor = read_anchor(authority_pem)
        yield _Validity("authority", "", anchor.not_before, anchor.not_after)
        yield _Validity(
            machine_certificate.identity.kind, self._name, machine_certificate.not_before, machine_certificate.not_after
        )

        if not is_node(machine):
            for member in machine.members.all():
                if member.revoked is None:
                    certificate = read_undated(member.certificate, authority_pem)
                    kind = "node" if member.kind == "node" else "person"
                    yield _Validity(kind, member.name, certificate.not_before, certificate.not_after)

    def _report_hub_approval(self, run: str, node: str) -> None:
        assert not is_node(self._machine)
        record = self._machine.runs.run_events.get(run)
        _, submitter = record.owner
        self._report_approval(_RunSummary(run, record.attempt, record.name, submitter), node)

    def _report_node_approval(self, run: str) -> None:
        assert is_node(self._machine)
        offer = self._machine.runs.offer(run)
        self._report_approval(_RunSummary(run, offer.attempt, offer.name, _get_submitter(offer)), self._name)

    def _report_approval(self, summary: _RunSummary, node: str) -> None:
        self._send(
            "approval.pending",
            key=f"{summary.run} {summary.attempt} {node}",
            text=f"{summary.describe()} awaits approval at {node}; review it there: hansa pending {summary.run[:6]}",
            data={**summary.to_fields(), "node": node},
        )

    def _report_hub_end(self, run: str) -> None:
        assert not is_node(self._machine)
        record = self._machine.runs.run_events.get(run)
        _, submitter = record.owner
        summary = _RunSummary(run, record.attempt, record.name, submitter)
        self._report_end(summary, record.status, is_held=self._machine.fleet_releases.is_held(run))

    def _report_node_end(self, end: End) -> None:
        assert is_node(self._machine)
        offer = self._machine.runs.offer(end.run)
        is_held = bool(self._machine.runs.holds.of(end.run))
        self._report_end(
            _RunSummary(end.run, end.attempt, offer.name, _get_submitter(offer)), end.status, is_held=is_held
        )

    def _report_end(self, summary: _RunSummary, status: str, *, is_held: bool = False) -> None:
        if status not in TERMINAL:
            return

        self._machine.metrics.run_finished.set(self._machine.clock(), status)
        next_step = "release" if is_held else "fetch"
        command = next_step if status == "completed" else "doctor"
        text = f"{summary.describe()} has {status}: hansa {command} {summary.run[:6]}"
        if is_held and status == "completed" and not is_node(self._machine):
            text = (
                f"{summary.describe()} has completed, but its model is held back from the apps. For the reason: hansa"
                f" fleet release. To release it anyway: hansa fleet release {summary.run[:6]}"
            )

        self._send(
            "run.finished",
            key=f"{summary.run} {summary.attempt}",
            text=text,
            data={**summary.to_fields(), "status": status},
        )

    def _send(self, event: str, *, key: str, text: str, data: Mapping[str, object]) -> None:
        """Queue a notification if a webhook is configured. An event is reported only once for each ``key``."""
        if self._webhook is None:
            return

        federation = self._machine.credentials.identity.federation
        self._webhook.add(
            event,
            key=f"{federation} {self._name} {key}",
            text=f"[{federation}/{self._name}] {text}",
            data={"federation": federation, "machine": self._name, **data},
        )


def is_node(machine: Hub | Node) -> TypeIs[Node]:
    """Return whether a machine is a node, without importing the class of either."""
    return machine.credentials.identity.kind != "hub"


def sample_gauges(machine: Hub | Node) -> None:
    """Set the gauges of pending approvals, undelivered notifications and a hub's unready nodes."""
    n_pending = len(machine.runs.all(("pending",))) if is_node(machine) else machine.runs.count_unapproved()
    machine.metrics.approvals_pending.set(n_pending)
    machine.metrics.notifications_queued.set(count_queued(machine.database))

    if not is_node(machine):
        for reason, n_nodes in count_unready_nodes(machine).items():
            machine.metrics.nodes_unready.set(n_nodes, reason)


def _estimate_service_end(node: Node, run: str, period: float) -> float:
    """Return the POSIX time at which an active service's period is over. A resumed one has used a part of it before."""
    now = node.clock()
    parties = [party for party, host in node.active[run].spec.hosts.items() if host == node.name]
    used = max(node.journal.progress(run, party)[0] for party in parties)
    return min(node.runs.began(run) or now, now - used) + period


def _is_expiring(validity: _Validity, now: float) -> bool:
    """Return whether a certificate is still valid, but within its period of notice."""
    return validity.not_after - _compute_notice(validity) <= now <= validity.not_after


def _compute_notice(validity: _Validity) -> float:
    """Return the seconds before its expiry at which a certificate is reported, which are at most a sixth of its lifetime.

    Daemons renew theirs when a third is left, so a report about one means that its renewal is overdue.
    """
    notice = AUTHORITY_NOTICE if validity.kind == "authority" else MEMBER_NOTICE
    lifetime = validity.not_after - validity.not_before - BACKDATE
    return min(notice, lifetime / 6)


def _get_submitter(offer: Offer) -> str:
    """Return the submitter's member name, without the kind that precedes it for other members."""
    return offer.submitter.rpartition("/")[2]


def _make_safe(name: str) -> str:
    """Return a name that a submitter chose without the characters that chat tools turn into mentions, links or markup.

    >>> _make_safe("<!channel> hearts v2.1 https://x.example")
    '??channel? hearts v2.1 https???x?example'
    """
    # A dot before a letter is replaced too, because it could form a domain name.
    return re.sub(r"[^\w .-]|\.(?=[^\W\d])", "?", name[:80])
