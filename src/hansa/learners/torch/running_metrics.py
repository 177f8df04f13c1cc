"""One party's loss and metrics, accumulated batch by batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import final

import torch

from hansa.errors import DataError
from hansa.learners.torch.growing_tensor import GrowingTensor
from hansa.learners.torch.losses.named import Loss, labelled_fraction
from hansa.learners.torch.metrics import Metric, compute_dataset_metrics


@final
class RunningMetrics:
    """Running means of a loss and of per-example metrics, over the labelled positions.

    A *position* is one entry of a target, such as an example's class or one token of a sequence. A metric with ``each``
    gives a value per example, and needs only a running sum. Outputs are retained, on the CPU, only if another metric
    needs the entire dataset, as ``roc_auc`` does.

    Args:
        loss: the loss, which determines how the outputs are read.
        metrics: the metrics.
    """

    def __init__(self, loss: Loss, metrics: Sequence[Metric]) -> None:
        self._loss = loss
        self._metrics = metrics
        self._loss_sum = 0.0
        self._terms = 0.0
        self._positions = 0.0
        self._sums = {metric.name: 0.0 for metric in metrics if metric.each is not None}
        self._outputs = GrowingTensor()
        self._targets = GrowingTensor()
        self._is_by_position = False

    def add_loss(self, value: float, terms: float) -> None:
        """Add the loss of a batch, which is a mean over ``terms`` terms."""
        self._loss_sum += value if self._loss.is_sum else value * terms
        self._terms += terms

    def add_outputs(self, output: torch.Tensor, target: torch.Tensor) -> None:
        """Add a batch's outputs and targets to the metrics."""
        positions_per_example = target[0].numel()
        self._positions += positions_per_example * float(labelled_fraction(self._loss, target).sum())
        for metric in self._metrics:
            if metric.each is not None:
                self._sums[metric.name] += positions_per_example * float(metric.each(output, target).sum())

        needs_all_outputs = len(self._sums) < len(self._metrics)
        if needs_all_outputs:
            self._retain(output.cpu(), target.cpu())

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
        if self._targets:
            results |= compute_dataset_metrics(self._metrics, self._loss, self._outputs.get(), self._targets.get())

        return results

    def _retain(self, output: torch.Tensor, target: torch.Tensor) -> None:
        """Keep a batch. Once the shapes of the batches differ, each position becomes an example."""
        if self._targets and not self._is_by_position and target.shape[1:] != self._targets.get().shape[1:]:
            earlier = self._outputs.get(), self._targets.get()
            self._outputs = GrowingTensor()
            self._targets = GrowingTensor()
            self._is_by_position = True
            self._retain(*earlier)

        if self._is_by_position:
            output, target = _flatten_positions(output, target)
        self._outputs.append(output)
        self._targets.append(target)


def _flatten_positions(output: torch.Tensor, target: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a batch with one row per position. Class scores of shape (n, classes, ...) become (positions, classes)."""
    has_class_axis = output.ndim > target.ndim
    if has_class_axis:
        return output.movedim(1, -1).flatten(0, -2), target.flatten()
    return output.flatten(), target.flatten()
