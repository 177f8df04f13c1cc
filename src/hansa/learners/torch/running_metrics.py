"""One party's loss and metrics, accumulated batch by batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import final

import torch

from hansa.errors import DataError
from hansa.learners.torch.losses.named import Loss, labelled_fraction
from hansa.learners.torch.metrics import Metric, compute_dataset_metrics


@final
class RunningMetrics:
    """Running means of a loss and of per-example metrics, over the labelled positions.

    Outputs are retained, on the CPU, only if a metric needs the entire dataset, as ``roc_auc`` does.

    Args:
        loss: the loss, which determines how the outputs are read.
        metrics: the metrics.
    """

    def __init__(self, loss: Loss, metrics: Sequence[Metric]) -> None:
        self._loss = loss
        self._metrics = metrics
        self._loss_sum = self._terms = self._positions = 0.0
        self._sums = {metric.name: 0.0 for metric in metrics if metric.each is not None}
        self._retained: list[tuple[torch.Tensor, torch.Tensor]] = []

    def add_loss(self, value: float, terms: float) -> None:
        """Add the loss of a batch, which is a mean over ``terms`` terms."""
        self._loss_sum += value if self._loss.is_sum else value * terms
        self._terms += terms

    def add_outputs(self, output: torch.Tensor, target: torch.Tensor) -> None:
        """Add a batch's outputs and targets to the metrics."""
        positions = target[0].numel()
        self._positions += positions * float(labelled_fraction(self._loss, target).sum())
        for metric in self._metrics:
            if metric.each is not None:
                self._sums[metric.name] += positions * float(metric.each(output, target).sum())

        if len(self._sums) < len(self._metrics):
            self._retained.append((output.cpu(), target.cpu()))

    def compute(self) -> dict[str, float]:
        """Return the loss and the metrics; only the loss if no outputs were added.

        Raises:
            DataError: no position was labelled.
        """
        if not self._terms:
            raise DataError("the evaluation examples have no labels; exclude parties without labels")

        results = {"loss": self._loss_sum if self._loss.is_sum else self._loss_sum / self._terms}
        if self._positions:
            results |= {name: total / self._positions for name, total in self._sums.items()}
        if self._retained:
            results |= compute_dataset_metrics(self._metrics, self._loss, *self._concatenate())

        return results

    def _concatenate(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Concatenate the retained batches; if their shapes differ, each position becomes an example."""
        pairs = self._retained
        if len({target.shape[1:] for _, target in pairs}) > 1:
            pairs = [
                (o.movedim(1, -1).flatten(0, -2) if o.ndim > t.ndim else o.flatten(), t.flatten()) for o, t in pairs
            ]

        return torch.cat([output for output, _ in pairs]), torch.cat([target for _, target in pairs])
