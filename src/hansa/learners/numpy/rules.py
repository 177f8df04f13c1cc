"""Step rules for the NumPy learners: what a rule may compute besides the gradient that the training loop has computed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import final

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners.numpy.batches import Pool
from hansa.learners.numpy.network import Network, backward_from_features, forward, gradient
from hansa.learners.numpy.training import TrainConfig
from hansa.learners.training.logit_offsets import check_offsets
from hansa.learners.training.step_rules import RuleRunner, StepBatch


def make_runners(
    config: TrainConfig, pool: Pool, datas: Sequence[Examples], works: Sequence[LocalWork], rngs: Sequence[Key]
) -> list[RuleRunner | None]:
    """Return the runner of each party's step rule; None for a party without a rule or without examples."""
    network = config.network
    has_hidden_layer = len(network.widths) > 2

    runners: list[RuleRunner | None] = [None] * len(works)
    for party, (data, work, rng) in enumerate(zip(datas, works, rngs, strict=True)):
        if work.step_rule is None or not len(data):
            continue

        objective = _Objective(
            network=network,
            pool=pool,
            rows=pool.rows[party],
            loss_weights=None if pool.weights is None else pool.weights[party],
            logit_offsets=check_offsets(work.logit_offsets, network.widths[-1]),
        )
        runners[party] = RuleRunner(
            rule=work.step_rule,
            schedule=config.plan_batches(len(data), work),
            rng=rng,
            sample_weights=data.weights,
            compute_gradient=objective.compute_gradient,
            represent=objective.represent if has_hidden_layer else None,
            representation_vjp=objective.representation_vjp if has_hidden_layer else None,
        )

    return runners


@final
@dataclass(frozen=True, kw_only=True)
class _Objective:
    """One party's loss. The network's functions take a stack of parties, so ``[None]`` adds that axis and ``[0]`` removes it."""

    network: Network
    pool: Pool
    rows: npt.NDArray[np.int64]
    loss_weights: Array | None
    logit_offsets: Array | None

    def compute_gradient(self, flat: Array, batch: StepBatch) -> Array:
        target = self.pool.y[self.rows[batch.indices]]
        if target.dtype.kind != "i":
            target = target.astype(flat.dtype, copy=False)

        example_weights = np.full(len(target), 1 / len(target))
        if self.loss_weights is not None:
            example_weights *= self.loss_weights[batch.indices]

        grad = np.empty_like(flat)
        gradient(
            self.network,
            layers=self.network.layers(flat[None]),
            grads=self.network.layers(grad[None]),
            x=self._read_features(flat, batch),
            target=target[None],
            example_weights=example_weights.astype(flat.dtype)[None],
            logit_offsets=None if self.logit_offsets is None else self.logit_offsets[None],
        )
        return grad

    def represent(self, flat: Array, batch: StepBatch) -> Array:
        *_, features, _ = forward(self.network, self.network.layers(flat[None]), self._read_features(flat, batch))
        representation: Array = features[0]
        return representation

    def representation_vjp(self, flat: Array, batch: StepBatch, cotangent: Array) -> Array:
        return backward_from_features(self.network, flat, self._read_features(flat, batch), cotangent)

    def _read_features(self, flat: Array, batch: StepBatch) -> Array:
        features: Array = self.pool.x[self.rows[batch.indices]]
        return features.astype(flat.dtype, copy=False)[None]
