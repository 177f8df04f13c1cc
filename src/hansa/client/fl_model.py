"""The message type of NVFlare's Client API, so that its scripts run after a change of their import line."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any


class ParamsType(str, Enum):
    """Whether ``params`` holds the trained model, or its difference from the received one."""

    FULL = "FULL"
    DIFF = "DIFF"


class MetaKey:
    """The keys of ``FLModel.meta`` that scripts commonly set."""

    NUM_STEPS_CURRENT_ROUND = "NUM_STEPS_CURRENT_ROUND"
    INITIAL_METRICS = "initial_metrics"


@dataclass
class FLModel:
    """An answer for :func:`hansa.client.send`. Only ``params``, ``metrics`` and the weight leave the script.

    As in NVFlare, the ``metrics`` of an update are taken for scores of the received model, and choose the best model.
    ``meta["initial_metrics"]`` takes their place if it is set.

    Raises:
        ValueError: ``optimizer_params`` is set.
    """

    params_type: ParamsType | str | None = None
    params: Any = None
    optimizer_params: Any = None
    metrics: dict[str, Any] | None = None
    start_round: int | None = 0
    current_round: int | None = None
    total_rounds: int | None = None
    meta: Any = None

    def __post_init__(self) -> None:
        if self.optimizer_params is not None:
            raise ValueError("Hansa does not aggregate optimizer_params; keep them in the task's state folder")
        self.params_type = ParamsType(self.params_type or ParamsType.FULL)
        self.meta = self.meta or {}

    @property
    def weight(self) -> float:
        """The weight in averages: ``meta["NUM_STEPS_CURRENT_ROUND"]`` or 1, as in NVFlare's FedAvg."""
        return float(self.meta.get(MetaKey.NUM_STEPS_CURRENT_ROUND, 1))

    def get_validation(self) -> dict[str, Any]:
        """Return the scores of the received model."""
        scores = self.meta.get(MetaKey.INITIAL_METRICS, self.metrics)
        if scores is None:
            return {}
        return dict(scores) if isinstance(scores, Mapping) else {"score": scores}
