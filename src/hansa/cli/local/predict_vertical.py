"""``hansa predict`` with a vertical model: in a simulation, on nodes, and through a prediction service."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import typer

from hansa.artifacts import part_file
from hansa.artifacts.result_table import to_csv
from hansa.artifacts.saved_run import read_run
from hansa.cli.home import hint, home_of
from hansa.cli.output import emit, show, show_step, write
from hansa.config.toml import tables_of
from hansa.core.escaping import unmistakable
from hansa.core.plurals import format_count
from hansa.errors import ConfigError


def holds_all_parts(folder: Path) -> bool:
    """Return whether a folder is that of a simulation whose model needs all parties to predict."""
    if not folder.is_dir() or not any(folder.glob(part_file.PATTERN)):
        return False

    saved = read_run(folder)
    return saved.virtual and tables_of(saved.plan).get("protocol", {}).get("name") != "transfer_learning"


def predict_in_simulation(folder: Path, table: Path, overrides: Sequence[str], *, out: Path | None, json: bool) -> None:
    """Print or write the table that the guest's node would fetch. The guest warns of the rows without a prediction."""
    from hansa.simulation.joint_prediction import simulate_prediction

    predictions: Any = simulate_prediction(read_run(folder), str(table), overrides).results["guest"]
    if json:
        emit({name: column.tolist() for name, column in predictions.table().items()})
    elif out is None:
        sys.stdout.write(to_csv(predictions))
    else:
        write(out, to_csv(predictions))
        show_step(f"Wrote {out}: {format_count(len(predictions.rows.array), 'row')}")


def submit_prediction(
    run: str, data: str, overrides: Sequence[str], *, serve: bool, home: Path | None, json: bool
) -> None:
    """Submit a prediction with a run's model, and follow it until it ends, or a service until it has started."""
    home_dir = home_of(home, "hansa predict")
    from hansa.cli.federation.watch import follow
    from hansa.deployment import client
    from hansa.deployment.outputs import joint_prediction

    credentials = client.credentials_at(home_dir)
    training = client.find_run(credentials, run, on_newest=hint)
    request = joint_prediction.build_request(credentials, training, data, serve=serve, overrides=overrides)
    submitted = client.submit(credentials, request, {})
    if not json:
        show(f"run {submitted}")

    view = client.find_run(credentials, submitted)
    if serve and not json:
        show_step(f"Waiting for the sites, whose owners may have to run: hansa approve {submitted[:6]}")
    while serve and view.status != "running" and view.ended is None:
        time.sleep(1)
        view = client.find_run(credentials, submitted)

    if not serve or view.ended is not None:  # the events say why a service did not start
        follow(credentials, view, json, home)
    elif json:
        emit({"run": submitted})
    else:
        show_step(f"The service has started. Next, on the guest's machine: hansa predict {request.name} --id ID")


def _parse_values(assignments: list[str]) -> dict[str, str]:
    """Return the row that the options ``--value`` describe."""
    row = {}
    for assignment in assignments:
        column, sign, value = assignment.partition("=")
        if not sign or column in row:
            raise ConfigError(f"--value {assignment!r}: write COLUMN=VALUE, once for each column")
        row[column] = value
    return row


def query_service(run: str, ids: list[str], assignments: list[str] | None, home: Path, json: bool) -> None:
    """Print a service's predictions for some IDs; exit with 1 if one is missing."""
    from hansa.core.protocol import RowAnswer, ScorecardAnswer
    from hansa.deployment.node.predictions import predict as ask_node

    if assignments:
        answer = ask_node(home, run, ids, rows=[_parse_values(assignments)])
    else:
        answer = ask_node(home, run, ids)

    values = answer.values.array.tolist() or [math.nan] * len(ids)  # NaN marks an ID without a prediction.
    predictions = [None if np.isnan(value).any() else value for value in values]

    scores = {}
    if isinstance(answer, ScorecardAnswer | RowAnswer) and answer.points is not None:
        for row, (row_id, points) in enumerate(zip(ids, answer.points.array.tolist(), strict=True)):
            shortfalls = {hosts: float(totals.array[row]) for hosts, totals in (answer.shortfalls or {}).items()}
            score = {"points": points, "reasons": answer.reasons[row], "shortfalls": shortfalls}
            scores[row_id] = None if math.isnan(points) else score

    if json:
        report: dict[str, Any] = {"predictions": dict(zip(ids, predictions, strict=True)), "problem": answer.problem}
        if isinstance(answer, RowAnswer):
            report |= {"missing_at": dict(zip(ids, answer.missing_at, strict=False))}
        if isinstance(answer, RowAnswer) or answer.warning:
            report["warning"] = answer.warning
        emit({**report, "scores": scores} if scores else report)
    else:
        for row_id, prediction in zip(ids, predictions, strict=True):
            if prediction is not None:
                text = str(prediction) if isinstance(prediction, list) else f"{prediction:.6g}"
                show(f"{unmistakable(row_id)}: {text}{_describe_score(scores.get(row_id))}")
        if answer.warning:
            hint(f"warning: {answer.warning}")
        if answer.problem:
            hint(f"hansa: {answer.problem}")

    raise typer.Exit(1 if answer.problem else 0)


def _describe_score(score: dict[str, Any] | None) -> str:
    """Return the end of a prediction's line: a scorecard's points, reasons and shortfall, or nothing for another model."""
    if score is None:
        return ""

    reasons = "; ".join(unmistakable(reason) for reason in score["reasons"]) or "none"
    decimals = 0 if score["points"].is_integer() else 1
    text = f", {score['points']:.{decimals}f} points, reasons: {reasons}"

    for hosts, shortfall in score["shortfalls"].items():
        text += f", shortfall at {unmistakable(hosts)}: {shortfall:z.1f}"
    return text
