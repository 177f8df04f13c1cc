"""A batch, and the interface through which a step runs the model on it, whether it comes from arrays or from a loader."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, final

import torch

from hansa.learners.torch.losses.logit_offsets import LogitOffsets
from hansa.learners.torch.losses.named import Loss, count_terms, weigh_examples
from hansa.learners.torch.losses.sample_weights import weighted
from hansa.learners.torch.model.module import CachedModule


@final
@dataclass(slots=True)
class Batch:
    """The examples of one forward pass, on the model's device. A step that accumulates gradients has several.

    Args:
        args, kwargs: the arguments of the model's ``forward``.
        target: the labels or regression targets; None if the batch has none.
        size: the number of examples.
        sample_weights: each example's factor in the loss, shape (size,); None if all are 1.
    """

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    target: Any
    size: int
    sample_weights: torch.Tensor | None = None


@final
@dataclass(slots=True)
class Prediction:
    """The result of one forward pass.

    Args:
        loss: the batch's loss.
        terms: the weight of that loss among batches; see :func:`~hansa.learners.torch.losses.named.count_terms`.
        pair: the logits, with the classes on axis 1, and their targets; None if the model computes its own loss and
            ``Torch.loss`` does not apply to them.
        outputs: the logits as the model returned them; None if it returned only a loss.
    """

    loss: torch.Tensor
    terms: float
    pair: tuple[torch.Tensor, torch.Tensor] | None
    outputs: torch.Tensor | None


class Caller(Protocol):
    """Runs the model on a batch."""

    def run(self, batch: Batch, offsets: LogitOffsets | None = None) -> Prediction:
        """Run the forward pass and compute the loss, with ``offsets`` added to the logits."""

    def call(self, batch: Batch) -> tuple[torch.Tensor | None, torch.Tensor | None]:
        """Run the forward pass; return the model's own loss and its logits, each None if it returns none."""


@final
class ArrayCaller:
    """The :class:`Caller` for arrays, whose model takes one tensor and returns one.

    Args:
        cached, loss: the model and its loss.
        counts_terms: whether :attr:`Prediction.terms` must be exact. Counting takes time, and only accumulation needs it.
    """

    def __init__(self, cached: CachedModule, loss: Loss, *, counts_terms: bool) -> None:
        self._cached = cached
        self._loss = loss
        self._counts_terms = counts_terms

    def run(self, batch: Batch, offsets: LogitOffsets | None = None) -> Prediction:
        loss = self._loss
        outputs = self._cached.module(*batch.args).to(self._cached.loss_dtype)
        logits = outputs if offsets is None else offsets.add_to(outputs)

        compute_mean = loss.mean if batch.sample_weights is None else weighted(loss, batch.sample_weights)
        terms = count_terms(loss, batch.target) if self._counts_terms else batch.size
        return Prediction(compute_mean(logits, batch.target), terms, (outputs, batch.target), outputs)

    def call(self, batch: Batch) -> tuple[None, torch.Tensor]:
        return None, self._cached.module(*batch.args).to(self._cached.loss_dtype)


def compute_example_shares(loss: Loss | None, batches: Sequence[Batch]) -> torch.Tensor:
    """Return each example's share in the mean loss of ``batches``: shape (n,), float64, on the CPU, with the sum 1.

    Without a ``loss``, whose classes may have weights, only the sample weights count.
    """
    parts = []
    for batch in batches:
        has_target_per_example = torch.is_tensor(batch.target) and batch.target.shape[:1] == (batch.size,)
        if loss is not None and has_target_per_example:
            weights = weigh_examples(loss, batch.target.cpu())
        else:
            weights = torch.ones(batch.size, dtype=torch.float64)

        if batch.sample_weights is not None:
            weights = weights * batch.sample_weights
        parts.append(weights)

    weights = torch.cat(parts)
    if not weights.any():  # no example has a label
        weights = torch.ones_like(weights)
    return weights / weights.sum()
