"""A gateway's Prometheus metrics. The node reads them from the intake at each scrape, so the public port never has them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, final

import prometheus_client
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily

from hansa.device.failures import DECLINE_CODES
from hansa.fleet.intake import counters
from hansa.fleet.intake.folder import LEASE_SECONDS, IntakeFolder

_POPULATION: Final = "population"


def scrape_gateway(home: Path, now: float) -> str:
    """Return the metrics of the gateway in ``home`` at the POSIX time ``now``, in the text exposition format."""
    with contextlib.closing(IntakeFolder(home)) as folder:
        return prometheus_client.generate_latest(_Collector(folder, now)).decode("utf-8")


@final
class _Collector:
    """The label ``population`` has only the values of accepted plans, and is empty for requests that name another."""

    def __init__(self, folder: IntakeFolder, now: float) -> None:
        self._folder = folder
        self._now = now

    def collect(self) -> Iterable[Metric]:
        """Return every family."""
        return [*self._collect_counters(), *self._collect_rounds()]

    def _collect_counters(self) -> Iterable[Metric]:
        check_ins = CounterMetricFamily(
            "hansa_gateway_check_ins", "Check-ins by outcome.", labels=(_POPULATION, "outcome")
        )
        reports = CounterMetricFamily(
            "hansa_gateway_reports",
            "Reports by outcome (accepted, duplicate, late or rejected), and the cause of a rejection.",
            labels=(_POPULATION, "outcome", "cause"),
        )
        declines = CounterMetricFamily(
            "hansa_gateway_declines", "Tasks that devices have dropped, by reason.", labels=(_POPULATION, "reason")
        )
        round_seconds = SummaryMetricFamily(
            "hansa_gateway_round_seconds", "Time for which rounds were open, in seconds.", labels=(_POPULATION,)
        )

        rows = self._folder.execute("SELECT population FROM counters UNION SELECT population FROM rounds")
        for population in sorted({counters.UNKNOWN_POPULATION, *(name for (name,) in rows)}):
            # Every series starts at zero, so that rate() sees its first increment.
            values = self._folder.read_counters(population)
            for outcome in counters.CHECK_IN_OUTCOMES:
                check_ins.add_metric((population, outcome), values.get(counters.CHECK_IN + outcome, 0))
            for outcome in ("accepted", "duplicate", "late"):
                reports.add_metric((population, outcome, ""), values.get(counters.REPORT + outcome, 0))
            for cause in counters.REJECTION_CAUSES:
                reports.add_metric((population, "rejected", cause), values.get(counters.REPORT + cause, 0))
            for code in DECLINE_CODES:
                declines.add_metric((population, code), values.get(counters.DECLINED + code, 0))

            n_rounds = int(values.get(counters.ROUNDS, 0))
            round_seconds.add_metric((population,), n_rounds, values.get(counters.ROUND_SECONDS, 0))

        return check_ins, reports, declines, round_seconds

    def _collect_rounds(self) -> Iterable[Metric]:
        def make_gauge(name: str, description: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"hansa_gateway_{name}", description, labels=(_POPULATION,))

        number = make_gauge("round", "Number of the latest round.")
        is_open = make_gauge("round_open", "1 if the latest round hands out tasks, otherwise 0.")
        opened = make_gauge("round_opened_seconds", "Start of the latest round, in Unix time.")
        pending = make_gauge("reports_pending", "Reports of the latest round that wait for the helper's verdict.")
        epsilon = make_gauge("epsilon", "Epsilon of the latest task, for its whole run; +Inf without DP.")

        latest_rounds = self._folder.execute(
            "SELECT *, (SELECT count(*) FROM reports WHERE round_id = rounds.id AND verdict IS NULL) AS n_pending"
            " FROM rounds WHERE id IN (SELECT max(id) FROM rounds GROUP BY population)"
        )
        for row in latest_rounds:
            labels = (row["population"],)
            number.add_metric(labels, row["round"])
            is_open.add_metric(labels, row["closed"] is None and self._now - row["last_call"] < LEASE_SECONDS)
            opened.add_metric(labels, row["opened"])
            pending.add_metric(labels, row["n_pending"])
            epsilon.add_metric(labels, float("inf") if row["epsilon"] is None else row["epsilon"])

        return number, is_open, opened, pending, epsilon
