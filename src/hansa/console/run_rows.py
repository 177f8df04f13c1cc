"""A run as one row of the table of runs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, final

from hansa.artifacts import metric_series
from hansa.artifacts.manifest import flatten
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import finite
from hansa.learners.metrics import Declarations
from hansa.reporting import facts
from hansa.reporting.experiments.run_totals import summarize_run


@final
@dataclass(frozen=True)
class RunRow:
    """What the table shows of a run.

    Args:
        key: the run's ID, or its folder's name.
        name: its display name.
        status: as :func:`hansa.reporting.facts.get_status`.
        note: whom it waits for, or why it ended.
        began: when it was submitted or its simulation began, in POSIX seconds.
        owner: the submitter; empty for a simulation.
        round, rounds: the last completed round, and the plan's number of rounds.
        data: the names of its datasets.
        seconds: its running time; None if it has not started.
        epsilon_bound: the epsilon of the whole plan, if the run has started.
        final, best: each metric's last value (None if not finite), and the best of each quality metric.
        primary: the name of its primary metric, if any.
        settings: the plan's settings by dotted name, from :func:`flatten_settings`.
        declared: what the run's own metrics declare, if it records them.
    """

    key: str
    name: str
    status: str
    note: str = ""
    began: float | None = None
    owner: str = ""
    round: int | None = None
    rounds: float | None = None
    data: str = ""
    seconds: float | None = None
    epsilon_bound: float | None = None
    final: Mapping[str, float | None] = field(default_factory=dict)
    best: Mapping[str, float] = field(default_factory=dict)
    primary: str = ""
    settings: Mapping[str, Any] = field(default_factory=dict)
    declared: Declarations = field(default_factory=dict, kw_only=True)

    @property
    def protocol(self) -> str:
        """The protocol's name."""
        return str(self.settings.get("protocol.name") or "")

    @property
    def epsilon(self) -> float | None:
        """The epsilon spent so far if the run accounts for it by round, else :attr:`epsilon_bound`."""
        return self.final.get("epsilon", self.epsilon_bound)


def display_name(run: SavedRun) -> str:
    """Return a run's display name: its folder's name, or the plan's if the folder is named after the run's ID."""
    return run.name if run.table("settings").get("run") == run.folder.name else run.folder.name


def format_time(seconds: float) -> tuple[str, str]:
    """Return the day and the time of day of a POSIX timestamp; empty if it is out of range."""
    try:
        moment = datetime.fromtimestamp(seconds, UTC)
    except ValueError, OverflowError, OSError:
        return "", ""
    return f"{moment:%Y-%m-%d}", f"{moment:%H:%M} UTC"


def flatten_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a plan's settings by dotted name, with its stages also as one pipeline.

    >>> flatten_settings({"name": "a", "aggregation": [{"name": "clip", "clip_norm": 1.0}, {"name": "mean"}]})["aggregation"]
    'clip | mean'
    """
    flattened = flatten(settings)
    stages = [key for key in flattened if key.startswith("aggregation[") and key.endswith("].name")]
    pipeline = " | ".join(str(flattened.pop(key)) for key in stages)
    flattened.pop("name", None)
    flattened.pop("purpose", None)
    if pipeline:
        flattened["aggregation"] = pipeline
    return flattened


def select_primary(
    final: Mapping[str, float | None], best: Mapping[str, float], *, declared: Declarations | None = None
) -> str:
    """Return the primary metric, as the run's report selects it."""
    # The report's selection takes round records, so the quality metrics are wrapped in one whose other fields are empty.
    metrics = {name: best[name] for name in final if name in best}
    record = RoundRecord(round=0, metrics=metrics, parties={}, note="", time=0.0, seconds=0.0)
    return metric_series.select_primary_metric([record], declared=declared)


def make_row(run: SavedRun, modified: float) -> RunRow:
    """Return the row of a run folder; ``modified`` stands in for a start time that it does not record."""
    summary = summarize_run(run, None)
    started = facts.has_started(run)

    return RunRow(
        key=run.folder.name,
        name=display_name(run),
        status=summary.status,
        note=facts.get_state(run),
        began=run.number("began") or modified,
        owner=str(run.table("settings").get("owner") or ""),
        round=summary.rounds if run.records else None,
        rounds=run.number("rounds"),
        data=", ".join(facts.list_datasets(run)),
        seconds=summary.seconds if started else None,
        epsilon_bound=_read_claimed_epsilon(run) if started else None,
        final=summary.final,
        best=summary.best,
        primary=select_primary(summary.final, summary.best, declared=run.declared_metrics),
        declared=run.declared_metrics,
        settings=flatten_settings(facts.read_settings(run)),
    )


def _read_claimed_epsilon(run: SavedRun) -> float | None:
    """Return the epsilon of the first DP claim in the run's privacy statement, if it has one."""
    claims = run.table("statement").get("dp")
    if isinstance(claims, list) and claims and isinstance(claims[0], Mapping):
        return finite(claims[0].get("epsilon"))
    return None
