"""``hansa track``: send a run to a remote experiment tracker after the run has ended."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.output import Json, emit, show
from hansa.errors import ConfigError
from hansa.monitoring.mlflow import MLflow
from hansa.monitoring.replay import read_history
from hansa.monitoring.wandb import WandB


def track(
    folder: Annotated[Path, typer.Argument(metavar="RUN", help="The folder of a simulated or fetched run.")],
    tracker: Annotated[str, typer.Option(metavar="NAME", help="mlflow, or wandb for the online service.")],
    experiment: Annotated[
        str, typer.Option(metavar="NAME", help="The MLflow experiment or W&B project. Default: the run's name.")
    ] = "",
    uri: Annotated[
        str,
        typer.Option("--uri", metavar="URI", help="MLflow's tracking URI. Default: $MLFLOW_TRACKING_URI, or ./mlruns."),
    ] = "",
    json: Json = False,
) -> None:
    """Send a run folder's rounds to MLflow or Weights & Biases.

    Rounds that the tracker already has are skipped, so this completes a run after an outage, and can be repeated.

    W&B needs your API key in WANDB_API_KEY. Other users of a machine can see a command line, so keep a URI with a
    password in MLFLOW_TRACKING_URI.
    """
    if tracker not in ("mlflow", "wandb"):
        raise ConfigError(f"--tracker must be mlflow or wandb, not {tracker!r}")
    if uri and tracker == "wandb":
        raise ConfigError("--uri is for MLflow; Weights & Biases takes its address from WANDB_BASE_URL")

    info, points, end = read_history(folder)
    experiment = experiment or info.name or "hansa"
    if tracker == "mlflow":
        destination = MLflow(experiment, uri or None).send(info, points, end)
    else:
        destination = WandB(experiment, "online", folder).send(info, points, end)

    if json:
        emit({"tracker": destination, "experiment": experiment, "records": len(points)})
    else:
        show(f"{destination} has the whole run in {experiment!r}")
