"""Early stopping, and tracking of the best model."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, Literal, final

import msgspec
from msgspec.structs import replace

from hansa.config.settings import coerce_fields
from hansa.core.metric_names import get_split
from hansa.core.params import Params
from hansa.errors import ConfigError, nearest
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.learners.metric_direction import is_ambiguous
from hansa.learners.metrics import Metric, describe_guess, direction

_USUAL_METRICS: Final = ("test_loss", "party_loss", "party_accuracy", "received_accuracy", "received_loss")


class Best(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The best value of the monitored metric so far; part of the server's checkpoint.

    Args:
        value, round: the best value and the round that reached it.
        rounds_since: how many times the metric has been reported since then.
        metric: the metric's name; empty for the stopping rule's.
        falls: whether lower is better; None defers to the stopping rule.
        model: that round's model; None if it is the current model, and empty if it was not kept.
    """

    value: float | None = None
    round: int = 0
    rounds_since: int = 0
    metric: str = ""
    falls: bool | None = None
    model: Params | None = None

    def holding(self, params: Params) -> Best:
        """Return a copy that stores the best model, before a round replaces the current model ``params``."""
        if self.value is None or self.model is not None:
            return self
        return replace(self, model=params)


@final
@dataclass(frozen=True)
class EarlyStopping:
    """An early stopping rule.

    Args:
        metric: the metric to monitor, by its reported name (``test_accuracy``, ``test_loss``, ``party_accuracy``, ...).
        target: stop once the metric reaches this value.
        patience: stop after this many reports of the metric without improvement.
        mode: ``"max"`` if higher is better, ``"min"`` if lower is; ``"auto"`` infers it from the metric.
    """

    metric: str = "test_accuracy"
    target: float | None = None
    patience: int | None = None
    mode: Literal["auto", "max", "min"] = "auto"

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.patience is not None and self.patience < 1:
            raise ConfigError(f"EarlyStopping: patience must be at least 1, not {self.patience}")
        if self.target is not None and not math.isfinite(self.target):
            raise ConfigError(f"EarlyStopping: target must be a number, not {self.target}")
        if self.mode not in ("auto", "max", "min"):
            raise ConfigError(f"EarlyStopping: mode must be 'auto', 'max' or 'min', not {self.mode!r}")

    @property
    def ends(self) -> bool:
        """Whether this rule can end a run."""
        return self.target is not None or self.patience is not None

    @property
    def falls(self) -> bool:
        """Whether a smaller value of the metric is better."""
        if self.mode == "auto":
            return smaller_is_better(self.metric)
        return self.mode == "min"

    def begun(self, reported: Collection[str], known: Mapping[str, Metric]) -> Best:
        """Return the tracking state before the first score.

        A run without early stopping still monitors a metric, so that it can return its best model: the first of
        ``metric``, the usual losses and accuracies, and the clients' other metrics whose direction is known.

        Args:
            reported: the metrics that the run reports regularly.
            known: the metrics that the learner's settings define, by name.

        Raises:
            ConfigError: the metric's name suggests both directions, and nothing else tells.
        """
        if is_ambiguous(self.metric):
            self._require_direction(known)

        metric = self.metric
        if not self.ends and get_split(metric) != "received":
            available = [name for name in (self.metric, *_USUAL_METRICS) if name in reported]
            available += [
                name for name in reported if get_split(name) in ("party", "received") and direction(name, known)
            ]
            if available:
                metric = available[0]

        if metric == self.metric and self.mode != "auto":
            return Best(metric=metric, falls=self.falls)
        return Best(metric=metric, falls=direction(metric, known) == "smaller")

    def check(self, reported: Collection[str], known: Mapping[str, Metric], why: str) -> None:
        """Reject a rule that could never trigger.

        Args:
            reported: the metrics that the run reports regularly.
            known: the metrics that the learner's settings define, by name.
            why: the error's explanation of why the metric is missing, with the remedy.

        Raises:
            ConfigError: the run does not report the metric, or its direction is unknown.
        """
        if not self.ends:
            return

        if self.metric not in reported and get_split(self.metric) != "train":
            hint = nearest(self.metric, reported) if reported else "it reports no metric"
            raise ConfigError(
                f"EarlyStopping: this run does not report '{self.metric}', so it would never stop; {why or hint}"
            )

        self._require_direction(known)

    def _require_direction(self, known: Mapping[str, Metric]) -> None:
        if self.mode == "auto" and direction(self.metric, known) is None:
            raise ConfigError(
                f"EarlyStopping: is a larger '{self.metric}' better, or a smaller? Set mode to 'max' or 'min'"
            )

    def updated(self, best: Best, round: int, metrics: Mapping[str, float]) -> Best:
        """Return ``best`` updated with this round's metrics."""
        value = metrics.get(best.metric or self.metric)
        if value is None:
            return best

        # NaN is never better, and must not become the value to beat.
        if not math.isnan(value) and (best.value is None or self._better(best, value, best.value)):
            return replace(best, value=value, round=round, rounds_since=0, model=None)
        return replace(best, rounds_since=best.rounds_since + 1)

    def reached(self, best: Best) -> bool:
        """Return whether the run should stop."""
        if self.patience is not None and best.rounds_since >= self.patience:
            return True
        if best.value is None or self.target is None:
            return False
        return best.value == self.target or self._better(best, best.value, self.target)

    def _better(self, best: Best, value: float, other: float) -> bool:
        falls = self.falls if best.falls is None else best.falls
        return value < other if falls else value > other


def describe_assumed_direction(rule: EarlyStopping, best: Best, known: Mapping[str, Metric]) -> str:
    """Return a note if neither the rule nor the metric declares the direction that selects the best model; else empty."""
    metric = best.metric or rule.metric
    if metric == rule.metric and rule.mode != "auto":
        return ""

    if direction(metric, known) is None:
        assumption = f"a larger {metric} is taken to be better"
    else:
        assumption = describe_guess(metric, known)

    if not assumption:
        return ""
    return f"{assumption}. That selects the best model, so set stop.metric and stop.mode if it is wrong"
