"""Prometheus metrics of a hub or a node, on top of ``prometheus_client``'s metric classes.

*Guarantee*: label cardinality is bounded. Each label has a fixed set of values or a maximum number of them, and any
other value is counted as ``"other"``, so a peer cannot create series. Labels hold only what this process knows itself
(a direction, a status, a reason, the tag of a message class), never the name of a peer.
"""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, TypeAlias, final

import prometheus_client
from prometheus_client.metrics_core import CounterMetricFamily, Metric

from hansa import errors
from hansa.deployment.process.background import TASKS, count_failures
from hansa.errors import HansaError

Labels: TypeAlias = Mapping[str, tuple[str, ...] | int]
"""Label names, each with its values, or with how many different ones it may take."""

OTHER: Final = "other"
"""The value of a label beyond its bound, or of one that the label does not list."""

DURATION_BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)
"""Upper bounds of the histogram's buckets: from a round of a small model on one machine to one of half an hour."""

ERRORS: Final = (
    "Overdue",
    "Unusable",
    *(name for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, HansaError)),
)
"""The program failures that get their own label: two that the supervisor detects, and Hansa's error classes."""

FAILURES: Final = ("joining", "away", "state-lost", "revoked", "power-lost", "time-limit", "program", *ERRORS)
"""The causes of run failure: too few parties joined; a machine stayed offline, lost its state or was revoked; the hub
lost power; the run timed out; a program raised an error outside :data:`ERRORS`; or it raised one of those.
"""

CERTIFICATE_KINDS: Final = ("authority", "hub", "node", "person")

_VALUE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_./-]{0,63}", re.ASCII)


class _Bounded[M: (prometheus_client.Counter, prometheus_client.Gauge, prometheus_client.Histogram)]:
    """A metric of the client library, outside its global registry and with bounded label cardinality."""

    def __init__(self, name: str, labels: Labels, metric: M) -> None:
        self.name = name
        self.labels = labels
        self._metric: M = metric
        self._seen = {label: set[str]() for label in labels}
        self._series: dict[tuple[str, ...], M] = {}  # by admitted label values, which are bounded
        self._lock = threading.Lock()

        # Export zeros from the start where all series are known, so that rate() sees the first increment.
        if len(labels) == 1:
            (allowed,) = labels.values()
            if not isinstance(allowed, int):
                for value in allowed:
                    metric.labels(value)

    def _select(self, values: tuple[str, ...]) -> M:
        """Return the series under which these label values are counted."""
        series = self._series.get(values)
        if series is not None:
            return series
        if len(values) != len(self.labels):
            raise ValueError(f"{self.name} has the labels {list(self.labels)}, but got {len(values)} values")

        admitted = tuple(map(self._admit, self.labels, values, strict=False))
        series = self._metric.labels(*admitted) if values else self._metric
        self._series[admitted] = series
        return series

    def _admit(self, label: str, value: str) -> str:
        """Return ``value`` if the label lists it or still has room for it, and otherwise :data:`OTHER`."""
        allowed = self.labels[label]
        seen = self._seen[label]
        if not isinstance(allowed, int):
            return value if value in allowed else OTHER

        with self._lock:
            if value not in seen and len(seen) < allowed and _VALUE.fullmatch(value):
                seen.add(value)
            return value if value in seen else OTHER

    def collect(self) -> Iterable[Metric]:
        """Return the metric family; Prometheus' client library calls this one method of a collector."""
        return self.families()

    def value(self, *labels: str) -> float:
        """Return the value of the series with these label values; 0 if it does not exist."""
        for family in self.families():
            for sample in family.samples:
                if tuple(sample.labels.values()) == labels:
                    return sample.value
        return 0.0

    def families(self) -> Iterable[Metric]:
        """Return the metric family, without the ``_created`` series that the library can only turn off process-wide."""
        (family,) = self._metric.collect()
        family.samples = [sample for sample in family.samples if sample.name != f"{family.name}_created"]
        return [family]


@final
class Counter(_Bounded[prometheus_client.Counter]):
    """A monotonic counter.

    >>> refusals = Counter("hansa_refusals_total", "Refusals.", {"reason": ("revoked", "expired")})
    >>> refusals.add("revoked")
    >>> refusals.add("no such reason", by=2)
    >>> refusals.value("revoked"), refusals.value("other")
    (1.0, 2.0)
    """

    def __init__(self, name: str, description: str, labels: Labels | None = None) -> None:
        super().__init__(name, labels or {}, prometheus_client.Counter(name, description, labels or (), registry=None))

    def add(self, *labels: str, by: float = 1.0) -> None:
        """Increment by a finite, non-negative amount."""
        if not 0.0 <= by < math.inf:
            raise ValueError(f"{self.name}: the increment must be finite and non-negative, not {by}")
        self._select(labels).inc(by)


@final
class Gauge(_Bounded[prometheus_client.Gauge]):
    """A gauge.

    Args:
        known: whether it starts at 0; otherwise it exports no series until it is set.
    """

    def __init__(self, name: str, description: str, labels: Labels | None = None, known: bool = True) -> None:
        super().__init__(name, labels or {}, prometheus_client.Gauge(name, description, labels or (), registry=None))
        self._known = known

    def set(self, value: float, *labels: str) -> None:
        """Set the value."""
        self._select(labels).set(value)
        self._known = True

    def add(self, *labels: str, by: float = 1.0) -> None:
        """Add an amount, which may be negative."""
        self._select(labels).inc(by)
        self._known = True

    def families(self) -> Iterable[Metric]:
        return super().families() if self._known else self._metric.describe()


@final
class Histogram(_Bounded[prometheus_client.Histogram]):
    """A histogram without labels.

    Args:
        bounds: the ascending upper bounds of the buckets; ``+Inf`` is added.
    """

    def __init__(self, name: str, description: str, bounds: Sequence[float] = DURATION_BUCKETS) -> None:
        super().__init__(name, {}, prometheus_client.Histogram(name, description, buckets=bounds, registry=None))

    def observe(self, value: float) -> None:
        """Record one finite observation."""
        if not math.isfinite(value):
            raise ValueError(f"{self.name}: an observation must be finite, not {value}")
        self._metric.observe(value)


_DIRECTIONS: Final = ("in", "out")


@final
class Metrics:
    """All metrics of one process, which creates one instance and shares it among its components.

    >>> metrics = Metrics()
    >>> metrics.runs.set(2, "running")
    >>> metrics.messages.add("in", "fedavg.update/1")
    >>> metrics.bytes.add("in", by=2048)
    >>> print([line for line in metrics.text().splitlines() if line.startswith("hansa_messages_total")][0])
    hansa_messages_total{class="fedavg.update/1",direction="in"} 1.0
    """

    def __init__(self) -> None:
        message_labels: Labels = {"direction": _DIRECTIONS, "class": 128}
        byte_labels: Labels = {"direction": _DIRECTIONS}
        self.runs = Gauge("hansa_runs", "Runs by status.", {"status": 16})
        self.workers = Gauge("hansa_workers", "Worker processes running party programs on this machine.")
        self.hub_leader = _make_leader_gauge()
        self.nodes_connected = Gauge("hansa_nodes_connected", "Nodes connected to this hub.")
        self.nodes_unready = Gauge(
            "hansa_nodes_unready",
            "Enrolled nodes that are not connected to this hub, or whose health report has a problem.",
            {"reason": ("offline", "unhealthy")},
        )
        self.link_connected = Gauge(
            "hansa_link_connected", "1 if this node is connected to its hub, otherwise 0.", known=False
        )
        self.waiting = Gauge("hansa_messages_waiting", "Messages queued for delivery to other machines.")
        self.spool_bytes = Gauge("hansa_spool_bytes", "Size of the large messages in the spool, in bytes.")
        self.home_bytes = Gauge("hansa_home_bytes", "Size of the home by part, in bytes.", {"part": 8})
        self.spool_limit = Gauge("hansa_spool_limit_bytes", "Capacity of the spool, in bytes.")
        self.privacy_spent = Gauge(
            "hansa_privacy_spent_ratio",
            "Epsilon composed over the budgeted runs on a dataset, as a fraction of its limit.",
            {"data": 64},
        )
        self.certificate_end = Gauge(
            "hansa_certificate_end_seconds", "Expiry of this machine's certificate, in Unix time."
        )
        self.certificates_expiring = Gauge(
            "hansa_certificates_expiring",
            "Certificates that expire soon and were not renewed.",
            {"kind": CERTIFICATE_KINDS},
        )
        self.approvals_pending = Gauge("hansa_approvals_pending", "Runs that await a data owner's approval.")
        self.run_finished = Gauge(
            "hansa_run_finished_seconds",
            "End of the latest run with each status, in Unix time; 0 if none since the start.",
            {"status": ("completed", "failed", "stopped")},
        )
        self.notifications_queued = Gauge("hansa_notifications_queued", "Webhook notifications not yet delivered.")
        self.rounds = Counter("hansa_rounds_total", "Rounds finished.")
        self.messages = Counter("hansa_messages_total", "Messages by direction and class.", message_labels)
        self.bytes = Counter("hansa_bytes_total", "Message bytes by direction.", byte_labels)
        self.duplicates = Counter("hansa_duplicates_total", "Duplicate messages dropped.")
        self.refusals = Counter("hansa_refusals_total", "Rejections by reason.", {"reason": 64})
        self.reconnects = Counter("hansa_link_reconnects_total", "Reconnections to the hub.")
        self.workers_lost = Counter("hansa_workers_lost_total", "Workers that crashed before their program finished.")
        self.failures = Counter("hansa_run_failures_total", "Failed runs by cause.", {"cause": FAILURES})
        self.round_seconds = Histogram("hansa_round_seconds", "Round duration, in seconds.")

    def collect(self) -> Iterable[Metric]:
        """Return every family; Prometheus' client library calls this one method of a collector."""
        failures = CounterMetricFamily("hansa_background_failures", "Failures of background tasks.", labels=["task"])
        for task in TASKS:
            failures.add_metric([task], count_failures(task))

        families = [family for metric in vars(self).values() for family in metric.families()]
        return [*families, failures]

    def text(self) -> str:
        """Return all metrics in the text exposition format."""
        return prometheus_client.generate_latest(self).decode("utf-8")


def _make_leader_gauge() -> Gauge:
    description = "1 if this hub leads the federation; 0 if it stands by or waits for its database."
    return Gauge("hansa_hub_leader", description, known=False)


def format_standby_metrics() -> str:
    """Return the metrics of a hub that is not the leader, in the text exposition format.

    >>> format_standby_metrics().splitlines()[-1]
    'hansa_hub_leader 0.0'
    """
    gauge = _make_leader_gauge()
    gauge.set(0)
    return prometheus_client.generate_latest(gauge).decode("utf-8")
