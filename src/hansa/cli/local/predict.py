"""``hansa predict``: inference with a run's model."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from typing import Annotated

import numpy as np
import typer

from hansa.cli.home import Home, hint, home_of
from hansa.cli.model_choice import Best, Data, Party, TrustCode, choose_model
from hansa.cli.needs import NET, model_needs
from hansa.cli.output import Json, emit, show, write
from hansa.config.extras import require, source_needs
from hansa.core.escaping import unmistakable
from hansa.core.platforms import require_posix
from hansa.data.readers.formats.csv_output import format_csv
from hansa.errors import ConfigError


def predict(
    run: Annotated[
        Path,
        typer.Argument(
            metavar="RUN", help="The run folder or a model file; without TABLE, the ID of a federation's run."
        ),
    ],
    table: Annotated[
        Path | None,
        typer.Argument(metavar="TABLE", help="A table file or sql: source with the feature columns used in training."),
    ] = None,
    party: Party = "",
    data: Data = "",
    probabilities: Annotated[
        bool, typer.Option("--probabilities", help="Also add a column 'probability_CLASS' for each class.")
    ] = False,
    ids: Annotated[
        list[str] | None,
        typer.Option(
            "--id", metavar="ID", help="Query a running prediction_service through your node for this ID. Repeatable."
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write to this file instead of standard output.")
    ] = None,
    home: Home = None,
    json: Json = False,
    *,
    best: Best = False,
    trust_code: TrustCode = False,
) -> None:
    """Run inference on a table with a run's model.

    Prints the table as CSV with an added column 'prediction'.

    For a vertical model that a federation trained, omit TABLE and give --data: the parties then predict jointly the rows
    that the guest's node binds under that name, and only that node can fetch the predictions.
    """
    if table is None and data and not (ids or out or probabilities or party or best):
        _predict_jointly(str(run), data, home, json)
        return

    if (table is None) == (ids is None) or (ids and (out or probabilities or party or data or best)):
        raise ConfigError(
            "hansa predict needs either a TABLE or --id, or --data alone for a vertical model; --out and --probabilities "
            "apply only to a TABLE, as do --party and --best"
        )

    if table is None:
        _query_service(str(run), ids or [], home_of(home, "hansa predict"), json)
        return

    if data:
        require_posix("hansa predict --data")

    needs = [*model_needs(run), *source_needs(table.name), *([NET] if data else [])]
    require("hansa predict", needs)
    artifact = choose_model("hansa predict", run, party, data, best, home, trust_code)
    result = artifact.infer(table, with_probabilities=probabilities)
    added = {
        "prediction": result.values,
        **{f"probability_{name}": entry for name, entry in result.probabilities.items()},
    }
    if json:
        emit(added if probabilities else result.values)
        return

    text = format_csv(
        [*result.table.columns, *added], zip(*result.table.columns.values(), *added.values(), strict=True)
    )
    if out is None:
        sys.stdout.write(text)
        return

    write(out, text)
    show(f"wrote {out}: {len(result.values):,} rows")


def _predict_jointly(run: str, data: str, home: Path | None, json: bool) -> None:
    """Submit a joint prediction with a run's model, and follow it until it ends."""
    home_dir = home_of(home, "hansa predict")
    from hansa.cli.federation.watch import follow
    from hansa.deployment import client, joint_prediction

    credentials = client.credentials_at(home_dir)
    request = joint_prediction.build_request(credentials, client.find_run(credentials, run), data)
    submitted = client.submit(credentials, request, {})
    if not json:
        show(f"run {submitted}")

    follow(credentials, client.find_run(credentials, submitted), json, home)


def _query_service(run: str, ids: list[str], home: Path, json: bool) -> None:
    """Print a service's predictions for some IDs; exit with 1 if one is missing."""
    from hansa.deployment.node.predictions import predict as query_service

    answer = query_service(home, run, ids)
    result = answer.values.array.tolist() or [math.nan] * len(ids)
    if json:
        plain = [None if np.isnan(entry).any() else entry for entry in result]
        emit({"predictions": dict(zip(ids, plain, strict=True)), "problem": answer.problem})
    else:
        for entry, value in zip(ids, result, strict=True):
            if not np.isnan(value).any():
                show(f"{unmistakable(entry)}: {value if isinstance(value, list) else f'{value:.6g}'}")
        if answer.problem:
            hint(f"hansa: {answer.problem}")

    raise typer.Exit(1 if answer.problem else 0)
