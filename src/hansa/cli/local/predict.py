"""``hansa predict``: inference with a run's model."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
import typer

import hansa.artifacts.prediction as predicting
from hansa.artifacts.saved_run import read_run
from hansa.cli.home import Home, hint, home_of
from hansa.cli.needs import NET, model_needs
from hansa.cli.output import Json, emit, show, write
from hansa.config.extras import require, source_needs
from hansa.config.toml import tables_of
from hansa.core.escaping import unmistakable
from hansa.core.platforms import require_posix
from hansa.data.forms import choose_form, convert_form
from hansa.data.readers.formats.csv_output import format_csv
from hansa.errors import ConfigError, nearest

if TYPE_CHECKING:
    from hansa.data import FederatedData


def predict(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="The run folder; with --id, the ID of a run that serves predictions.")
    ],
    table: Annotated[
        Path | None,
        typer.Argument(metavar="TABLE", help="A CSV or Parquet file with the feature columns used in training."),
    ] = None,
    party: Annotated[
        str,
        typer.Option(metavar="NAME", help="The party whose feature scaling to apply, if each party scaled locally."),
    ] = "",
    data: Annotated[
        str,
        typer.Option(metavar="NAME", help="For a federated run: preprocess the table like this dataset of your node."),
    ] = "",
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
) -> None:
    """Run inference on a table with a run's model.

    Prints the table as CSV with an added column 'prediction'.
    """
    if (table is None) == (ids is None) or (ids and (out or probabilities)):
        raise ConfigError("hansa predict needs either a TABLE or --id; --out and --probabilities apply only to a TABLE")
    if table is None:
        _query_service(str(run), ids or [], home_of(home, "hansa predict"), json)
        return
    if data:
        require_posix("hansa predict --data")
    needs = [*model_needs(run), *source_needs(table.name), *([NET] if data else [])]
    require("hansa predict", needs)
    saved = read_run(run)
    saved.require_whole()
    reference = None
    if data:
        reference, party = _load_node_dataset(
            home_of(home, "hansa predict --data"), data, tables_of(saved.plan).get("codebook", {})
        )
        reference = convert_form(reference, choose_form(saved.parse_plan()))
    result = predicting.predict(
        run,
        saved.learner,
        saved.params,
        table,
        party,
        saved.features if reference is None else reference,
        probabilities,
    )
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


def _load_node_dataset(home: Path, name: str, codebook: Mapping[str, Any]) -> tuple[FederatedData, str]:
    """Return a node's named dataset, encoded with a plan's codebook, and its party if the source has several."""
    from hansa.deployment.machine.settings import load_node
    from hansa.deployment.worker.binding import population, read

    datasets = load_node(home / "node.toml").data
    if name not in datasets:
        raise ConfigError(f"{home / 'node.toml'} has no dataset {name!r}; {nearest(name, datasets)}")
    return population(read(datasets[name].plain(codebook)))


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
