"""Tiny float64 datasets, and a learner simple enough to reimplement in a test oracle."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias, final

import numpy as np
import numpy.typing as npt

from hansa.config.settings import read_settings
from hansa.core.capabilities import BASIC_FEATURES, PARTIAL_TRAINING, Capabilities, Feature, LearnerFacts
from hansa.core.examples import Examples, Shard
from hansa.core.learner import LocalWork, Metrics, apply_start_values, get_initial_values, make_frozen_mask
from hansa.core.params import Params
from hansa.core.party import Roster
from hansa.core.rng import Key
from hansa.core.tensor import Dense, Tensor
from hansa.core.update import Update
from hansa.data import FederatedData
from hansa.learners.optimizers import SGD
from hansa.learners.training.logit_offsets import check_offsets
from hansa.learners.training.minibatches import batches, minibatches, rates
from hansa.learners.training.step_rules import STEP_FEATURES, RuleRunner, StepBatch

Vector: TypeAlias = npt.NDArray[np.float64]
"""A float64 array, as used by test oracles."""


@final
class SmallData(FederatedData):
    """Per-party arrays stored unmodified, so that an oracle reads exactly the values that the parties do.

    All rows are training rows; the first quarter of each party's rows also serves as its test set.

    Args:
        arrays: (x, y) per party; a party may have no rows.
        names: the party names; defaults to ``client-0``, ``client-1``, ...
        tested: whether the parties have test sets.

    >>> data = SmallData([(np.ones((4, 2)), np.zeros(4)), (np.ones((8, 2)), np.zeros(8))])
    >>> list(data.names), data.sizes.tolist(), len(data.shard(1).test)
    (['client-0', 'client-1'], [4, 8], 2)
    """

    def __init__(
        self, arrays: Sequence[tuple[Vector, Vector]], names: Sequence[str] | None = None, tested: bool = True
    ) -> None:
        self.arrays = tuple(arrays)
        self.names = Roster("client", len(self.arrays)) if names is None else tuple(names)
        self.classes = self.features = ()
        self.tested = tested

    def shard(self, party: int) -> Shard:
        x, y = self.arrays[party]
        test_rows = math.ceil(len(y) / 4) if self.tested else 0
        return Shard(Examples(x, y), Examples(x, y, np.arange(test_rows)))

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        return np.array([len(y) for _, y in self.arrays], np.int64)

    @property
    def central_test(self) -> Examples:
        tests = [self.shard(party).test for party in range(len(self))]
        return Examples(np.concatenate([test.x for test in tests]), np.concatenate([test.y for test in tests]))

    @property
    def example(self) -> Examples:
        return Examples(*self.arrays[0])


def regression(
    sizes: Sequence[int],
    *,
    features: int = 3,
    seed: int = 0,
    spread: float = 1.0,
    names: Sequence[str] | None = None,
    tested: bool = True,
) -> SmallData:
    """Generate non-IID linear regression data in which each party has its own true coefficients.

    Party k draws w_k = w + spread * N(0, I) around a shared w ~ N(0, I), then x ~ N(0, I) and y = x . w_k + N(0, 0.1^2).

    Args:
        sizes: the number of rows per party.
        features: the number of features.
        seed: the random seed.
        spread: the standard deviation of the parties' coefficients around the shared ones.
        names, tested: see :class:`SmallData`.

    >>> regression((6, 9)).sizes.tolist()
    [6, 9]
    """
    rng = Key.root(seed).child("regression").generator()
    w_shared = rng.normal(size=features)
    arrays = []
    for size in sizes:
        w_local = w_shared + spread * rng.normal(size=features)
        x = rng.normal(size=(size, features))
        arrays.append((x, x @ w_local + 0.1 * rng.normal(size=size)))

    return SmallData(arrays, names, tested)


@final
@dataclass(frozen=True)
class LeastSquares:
    """Reference float64 linear regression, trained by a plain SGD loop one party at a time.

    The metric ``loss`` is half the mean squared error and ``error`` is the mean absolute error.

    Args:
        optimizer: the SGD hyperparameters.
        batch_size: rows per minibatch.
        epochs: local epochs per round.

    >>> data = regression((8,))
    >>> learner = LeastSquares()
    >>> params = learner.init(Key.root(0), data.example)
    >>> update = learner.fit(params, data.shard(0).train, LocalWork(round=1), Key.root(1))
    >>> update.weight, update.scalars["steps"]
    (8.0, 4.0)
    """

    optimizer: SGD = field(default_factory=lambda: SGD(0.05))
    batch_size: int = 4
    epochs: int = 2

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        return Capabilities(
            features=BASIC_FEATURES | PARTIAL_TRAINING | STEP_FEATURES | {Feature.TRAINING_LOSS},
            optimizer=self.optimizer.describe(),
            settings=read_settings(self, "optimizer", "batch_size", "epochs"),
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(optimizer=self.optimizer, batch_size=self.batch_size, epochs=self.epochs)

    def init(self, rng: Key, example: Examples) -> Params:
        """Draw standard normal weights, one per feature of ``example``."""
        return Params.of({"w": rng.generator().normal(size=example.x.shape[1:])}, dtype="float64")

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train from ``params``.

        Raises:
            ValueError: ``data`` has no row.
        """
        if not len(data):
            raise ValueError("nothing to train on")

        # The work may name a starting point of its own, which replaces the global model.
        models, [work] = apply_start_values(params, [work])
        _, initial_values = get_initial_values(models)
        start = initial_values.reshape(-1)
        frozen = make_frozen_mask(params.layout, work.trainable)

        x = data.x
        offsets = check_offsets(work.logit_offsets, 1)
        y = data.y if offsets is None else data.y - offsets  # adding to the predictions is subtracting from the targets
        schedule = minibatches(
            len(y), work, batch_size=self.batch_size, epochs=self.epochs, steps=None, drop_last=False
        )

        def compute_gradient(at: Vector, batch: StepBatch) -> Vector:
            rows = batch.indices
            return x[rows].T @ (x[rows] @ at - y[rows]) / len(rows)

        runner = None
        if work.step_rule is not None:
            runner = RuleRunner(
                rule=work.step_rule, schedule=schedule, rng=rng, sample_weights=None, compute_gradient=compute_gradient
            )

        w = start.copy()
        velocity = np.zeros_like(start)
        losses = []
        steps = zip(batches(schedule, rng), rates(self.optimizer, work, schedule), strict=True)
        for step, (rows, rate) in enumerate(steps):
            residual = x[rows] @ w - y[rows]
            losses.append(0.5 * float(np.mean(residual**2)))

            gradient = x[rows].T @ residual / len(rows)
            if runner is not None:
                gradient = runner.apply(step, w, rate, gradient)

            gradient = gradient + work.proximal * (w - start)
            gradient = gradient + self.optimizer.weight_decay * w
            if work.gradient_correction is not None:
                gradient = gradient + work.gradient_correction

            velocity = self.optimizer.momentum * velocity + gradient
            direction = gradient + self.optimizer.momentum * velocity if self.optimizer.nesterov else velocity
            w = w - rate * direction
            if frozen is not None:
                w = np.where(frozen, start, w)

        scalars = {"loss": float(np.mean(losses)), "steps": float(len(losses))}
        return Update(Tensor(w - start), float(len(y)), scalars)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return ``loss`` and ``error`` over ``data``."""
        residual = data.x @ params.flat - data.y
        return {"loss": 0.5 * float(np.mean(residual**2)), "error": float(np.mean(np.abs(residual)))}

    def gradient(self, params: Params, data: Examples) -> Vector:
        """Return the gradient of the loss over ``data``."""
        return data.x.T @ (data.x @ params.flat - data.y) / len(data)

    def gradients(self, params: Params, datas: Sequence[Examples]) -> Dense:
        """Return one gradient for each of ``datas``."""
        return Dense(np.stack([self.gradient(params, data) for data in datas]))


def row_order(party: str, round: int, count: int, epoch: int = 0, *, seed: int = 0) -> npt.NDArray[np.int64]:
    """Return the permutation in which a party visits its rows in an epoch, so that an oracle can replay its minibatches.

    Args:
        party: the party's name.
        round: the round; the protocol must train with ``me.rng("fit", round)``.
        count: the party's number of rows.
        epoch: the local epoch, counted from 0 in each round.
        seed: the plan's seed.

    >>> sorted(row_order("client-0", 1, 4).tolist())
    [0, 1, 2, 3]
    """
    return Key.root(seed).child(f"{party}/fit", round).permutation(count, epoch)
