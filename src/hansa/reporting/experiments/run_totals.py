"""One run's totals: its cost, its final and best metrics, and when it met a target."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import final

from hansa.artifacts import metric_series
from hansa.artifacts.credit import total_credits
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import finite
from hansa.errors import ConfigError, nearest
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.reporting import facts


@final
@dataclass(frozen=True)
class TimeToTarget:
    """The point at which a run first met the target.

    Args:
        round: the round.
        time: virtual seconds; 0 for a deployed run.
        seconds: cumulative wall-clock seconds.
    """

    round: int
    time: float
    seconds: float


@final
@dataclass(frozen=True)
class Row:
    """One run in a comparison.

    Args:
        folder: the run folder.
        name: the plan's name, or else the folder's.
        status: the last recorded status, or "unknown".
        rounds: the last completed round.
        time, seconds: total virtual and wall-clock seconds. ``time`` is 0 for a deployed run; for an unfinished run,
            ``seconds`` is the sum over its rounds.
        messages, bytes: total traffic; None if not recorded.
        final: the last value of each metric; None if it is not finite.
        best: the best value of each quality metric.
        reached: when the target was met; None if it was not, or if there is no target.
        credits: each party's total credit; empty without contribution valuation.
    """

    folder: str
    name: str
    status: str
    rounds: int
    time: float
    seconds: float
    messages: int | None
    bytes: int | None
    final: Mapping[str, float | None]
    best: Mapping[str, float]
    reached: TimeToTarget | None
    credits: Mapping[str, float]


def summarize_run(run: SavedRun, target: tuple[str, float] | None) -> Row:
    """Return a run's totals, and its final and best metrics."""
    records = run.records
    final, best = _find_final_and_best(run)

    seconds = run.number("seconds")
    if seconds is None:  # The run has not ended.
        seconds = sum(record.seconds for record in records)

    virtual_seconds = 0.0
    if run.virtual:
        virtual_seconds = max((record.time for record in records), default=0.0)

    n_messages = None
    n_bytes = None
    if run.traffic and run.secure_sum_emulation != "direct":  # that emulation sends other messages than the plan
        n_messages = sum(counts["messages"] for counts in run.traffic.values())
        n_bytes = sum(counts["bytes"] for counts in run.traffic.values())

    return Row(
        folder=str(run.folder),
        name=run.name,
        status=facts.get_status(run),
        rounds=max((record.round for record in records), default=0),
        time=virtual_seconds,
        seconds=seconds,
        messages=n_messages,
        bytes=n_bytes,
        final=final,
        best=best,
        reached=None if target is None else _find_target_round(run, *target),
        credits={total.party: total.value for total in total_credits(records)},
    )


def _find_final_and_best(run: SavedRun) -> tuple[dict[str, float | None], dict[str, float]]:
    """Return a run's :attr:`Row.final` and :attr:`Row.best`."""
    declared = run.declared_metrics
    final: dict[str, float | None] = {}
    best: dict[str, float] = {}
    for record in run.records:
        for metric, raw in record.metrics.items():
            value = finite(raw)
            final[metric] = value
            if value is not None and metric_series.is_quality_metric(metric, declared=declared):
                better = min if smaller_is_better(metric, declared=declared) else max
                best[metric] = better(best.get(metric, value), value)

    return final, best


def _find_target_round(run: SavedRun, metric: str, goal: float) -> TimeToTarget | None:
    """Return the first round in which a metric was at least as good as ``goal``; None if there is none."""
    minimize = smaller_is_better(metric, declared=run.declared_metrics)
    seconds = 0.0
    for record in run.records:
        seconds += record.seconds
        value = finite(record.metrics.get(metric))
        if value is None:
            continue

        is_met = value <= goal if minimize else value >= goal
        if is_met:
            return TimeToTarget(record.round, record.time if run.virtual else 0.0, seconds)

    return None


def check_target(runs: Sequence[SavedRun], metric: str, value: float) -> None:
    """Raise ``ConfigError`` unless the target is finite, and one of the runs has its metric."""
    if finite(value) is None:
        raise ConfigError(f"the target of {metric} must be a finite number, not {value}")

    available = {name for run in runs for record in run.records for name in record.metrics}
    if metric not in available:
        hint = nearest(metric, available) if available else "they have no recorded rounds"
        raise ConfigError(f"none of these runs has the metric {metric!r}; {hint}")
