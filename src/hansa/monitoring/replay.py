"""A run folder's content in the form in which a tracker receives a run, for sending it after the run has ended."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

from hansa.artifacts.records import RunEnd, RunInfo, Status
from hansa.artifacts.saved_run import read_run
from hansa.errors import ConfigError
from hansa.monitoring.delivery import Point


def read_history(folder: Path) -> tuple[RunInfo, list[Point], RunEnd]:
    """Return the description, the rounds and the end of the run in a folder.

    The folder of a run that was killed still says "running", and counts as interrupted.

    Raises:
        ConfigError: it is not a run folder, or is damaged.
    """
    run = read_run(folder)
    if not run.plan:
        raise ConfigError(f"{folder} has no plan.toml; the run folder is damaged")

    # The start identifies a simulation. A folder without one gets a time that is the same whenever it is read.
    began = run.number("began") or (folder / "plan.toml").stat().st_mtime
    info = RunInfo(
        name=str(run.status.get("name") or ""),
        plan=run.plan,
        digest=str(run.status.get("digest") or ""),
        rounds=None,
        parties=int(run.number("parties") or 0),
        parameters=int(run.number("parameters") or 0),
        settings=run.table("settings"),
        virtual=run.virtual,
        began=began,
        folder=str(folder),
    )

    points = []
    round_end = began
    for record in run.records:
        if record.seconds > 0:  # an unknown duration is NaN
            round_end += record.seconds
        points.append(Point.from_record(record, round_end))

    status: Status = run.status["status"] if run.status.get("status") in get_args(Status) else "interrupted"
    baselines = {
        name: {metric: value for metric, value in metrics.items() if value is not None}
        for name, metrics in run.table("baselines").items()
    }
    cause = str(run.status.get("cause") or "")
    return info, points, RunEnd(status, cause, run.number("seconds") or 0.0, run.traffic, baselines=baselines)
