"""The metric writers of NVFlare's Client API. They print to the party's log, because no plan covers what they write."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from enum import Enum
from typing import Any


class AnalyticsDataType(Enum):
    """The kinds of value that NVFlare's scripts pass to :func:`log`."""

    SCALAR = "SCALAR"
    SCALARS = "SCALARS"
    METRIC = "METRIC"
    METRICS = "METRICS"
    PARAMETER = "PARAMETER"
    PARAMETERS = "PARAMETERS"
    TEXT = "TEXT"
    IMAGE = "IMAGE"
    TAG = "TAG"
    TAGS = "TAGS"


def log(key: str, value: Any, data_type: Any = None, global_step: int | None = None, **_: Any) -> None:
    """Write a value to the party's log."""
    line = f"{key} = {value}"
    if global_step is not None:
        line += f" at step {global_step}"
    sys.stdout.write(f"{line}\n")


class SummaryWriter:
    """A replacement for NVFlare's TensorBoard writer."""

    def add_scalar(self, tag: str, scalar: Any, global_step: int | None = None, **_: Any) -> None:
        """Log a number."""
        log(tag, scalar, global_step=global_step)

    def add_scalars(self, tag: str, scalars: Mapping[str, Any], global_step: int | None = None, **_: Any) -> None:
        """Log several numbers."""
        log(tag, scalars, global_step=global_step)

    def flush(self) -> None:
        """Flush the log."""
        sys.stdout.flush()


class WandBWriter:
    """Stands in for NVFlare's Weights & Biases writer."""

    def log(self, metrics: Mapping[str, Any], step: int | None = None) -> None:
        """Log several numbers."""
        log("metrics", metrics, global_step=step)


class MLflowWriter:
    """Stands in for NVFlare's MLflow writer."""

    def log_metric(self, key: str, value: Any, step: int | None = None) -> None:
        """Log a value."""
        log(key, value, global_step=step)

    def log_metrics(self, metrics: Mapping[str, Any], step: int | None = None) -> None:
        """Log several values."""
        log("metrics", metrics, global_step=step)

    log_param = set_tag = log_metric
    log_params = set_tags = log_metrics

    def log_text(self, text: str, artifact_file_path: str) -> None:
        """Log a text under the name of its file."""
        log(artifact_file_path, text)


def make_lightning_logger(prefix: str = "") -> Any:
    """Return a Lightning logger that writes to the party's log, with ``prefix`` before each name."""
    package = sys.modules.get("pytorch_lightning") or sys.modules["lightning.pytorch"]
    base: Any = package.loggers.Logger

    class PartyLogger(base):  # type: ignore[misc]
        name = "hansa"
        version = 0

        def log_hyperparams(self, params: Any, *_: Any, **__: Any) -> None:
            log("hyperparameters", params)

        def log_metrics(self, metrics: Mapping[str, float], step: int | None = None) -> None:
            for name, value in metrics.items():
                log(f"{prefix}-{name}" if prefix else name, value, global_step=step)

    return PartyLogger()
