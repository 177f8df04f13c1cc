"""The trackers that ``--tracker`` names."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Final

from hansa.artifacts.records import Tracker
from hansa.errors import ConfigError, nearest

TRACKERS: Final = ("tensorboard", "mlflow", "wandb", "otel")


def require_known(name: str) -> None:
    """Raise :class:`~hansa.errors.ConfigError` unless a tracker has this name."""
    if name not in TRACKERS:
        raise ConfigError(f"no tracker is named {name!r}; {nearest(name, TRACKERS)}")


def create_tracker(name: str, experiment: str, folder: Path) -> Tracker:
    """Return a tracker with its default settings.

    Args:
        name: one of :data:`TRACKERS`.
        experiment: the MLflow experiment or W&B project; "hansa" if empty.
        folder: the folder in which TensorBoard and W&B each create their own.

    Raises:
        ConfigError: the name is unknown, or its library is missing.
    """
    require_known(name)
    module = import_module(f"hansa.monitoring.{name}")
    experiment = experiment or "hansa"

    if name == "tensorboard":
        tracker: Tracker = module.TensorBoard(folder / "tensorboard")
    elif name == "mlflow":
        tracker = module.MLflow(experiment)
    elif name == "otel":
        tracker = module.OpenTelemetry()
    else:
        tracker = module.WandB(experiment, folder=folder)

    return tracker
