"""The throughput baseline: a tight single-process PyTorch loop for FedAvg.

One model is reused, with parameters that are views of a flat buffer, and the cohort's examples are gathered at once.
Each step is ``autograd.grad`` and one fused in-place update. Client models are added to a running sum.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.nn import functional as F

import hansa as hs
from bench.figure import Disagreement
from bench.work import BATCH, EXAMPLES, RATE, plan, run_simulation
from hansa.core.rng import Key, permutations
from hansa.data import FederatedData
from hansa.horizontal.engine.sampling import Uniform

Indices = npt.NDArray[np.int64]

TOLERANCE = 1e-5
"""The absolute float32 tolerance after a few rounds, for weights of order 1."""


class TightLoop:
    """FedAvg over ``data``, one client after another.

    Args:
        model: the module factory.
        data: the clients' data, all of equal size.
        start: the initial flat parameters; None for the module's own.
        adam: the clients' optimizer; None for the workload's SGD.
    """

    def __init__(
        self,
        model: Callable[[], nn.Module],
        data: FederatedData,
        start: npt.NDArray[np.float32] | None = None,
        adam: hs.Adam | None = None,
    ) -> None:
        x, y = data.example.base
        self.x = torch.from_numpy(np.ascontiguousarray(x))
        self.y = torch.from_numpy(np.ascontiguousarray(y))
        self.rows = np.stack([np.asarray(data.shard(i).train.rows) for i in range(min(len(data), 1000))])
        self.module = model()
        self.parameters = list(self.module.parameters())
        statistics = [buffer for buffer in self.module.buffers() if buffer.is_floating_point()]
        self.flat = torch.cat([p.detach().reshape(-1) for p in self.parameters + statistics])
        offset = 0
        for p in self.parameters + statistics:
            p.data = self.flat[offset : offset + p.numel()].view_as(p)
            offset += p.numel()

        self.weights = [p.data for p in self.parameters]
        self.model = self.flat.clone() if start is None else torch.from_numpy(start.copy())
        self.sum = torch.zeros_like(self.flat)
        self.rng = np.random.default_rng(0)
        self.adam = None if adam is None else _FusedAdam(self.weights, adam)

    def round(
        self, cohort: npt.NDArray[np.integer] | None = None, orders: Indices | None = None, count: int = 100
    ) -> None:
        """Run one round, sampling the clients and their example orders unless given.

        Args:
            cohort: the client indices, shape (count,).
            orders: each client's example order, shape (count, 18).
            count: the number of clients to sample.
        """
        if cohort is None:
            cohort = self.rng.choice(len(self.rows), count, replace=False)
        if orders is None:
            orders = self.rng.random((len(cohort), EXAMPLES), dtype=np.float32).argsort(axis=1)

        indices = torch.from_numpy(np.take_along_axis(self.rows[cohort], orders, 1).astype(np.int64))
        x = self.x[indices]
        y = self.y[indices]

        # Unbinding creates all clients' batches in one call.
        first = zip(x[:, :BATCH].unbind(), y[:, :BATCH].unbind(), strict=True)
        second = zip(x[:, BATCH:].unbind(), y[:, BATCH:].unbind(), strict=True)
        module = self.module
        parameters = self.parameters
        weights = self.weights
        flat = self.flat
        adam = self.adam
        self.sum.zero_()

        for batches in zip(first, second, strict=True):
            flat.copy_(self.model)
            if adam is not None:
                adam.reset()

            for features, target in batches:
                gradients = torch.autograd.grad(F.cross_entropy(module(features), target), parameters)
                if adam is None:
                    torch._foreach_add_(weights, gradients, alpha=-RATE)
                else:
                    adam.step(gradients)
            self.sum.add_(flat)

        torch.div(self.sum, len(cohort), out=self.model)


class _FusedAdam:
    """The kernel of ``torch.optim.Adam(fused=True)`` without its Python, on one state that all clients reuse."""

    def __init__(self, weights: list[torch.Tensor], settings: hs.Adam) -> None:
        self.weights = weights
        self.settings = settings
        self.first_moments = [torch.zeros_like(part) for part in weights]
        self.second_moments = [torch.zeros_like(part) for part in weights]
        self.steps = torch.zeros(())

    def reset(self) -> None:
        """Start a new client."""
        torch._foreach_zero_([*self.first_moments, *self.second_moments, self.steps])

    def step(self, gradients: Sequence[torch.Tensor]) -> None:
        """Update the weights in place."""
        self.steps += 1
        torch._fused_adam_(
            self.weights,
            [gradient.contiguous() for gradient in gradients],
            exp_avgs=self.first_moments,
            exp_avg_sqs=self.second_moments,
            max_exp_avg_sqs=[],
            state_steps=[self.steps] * len(self.weights),
            lr=self.settings.learning_rate,
            beta1=self.settings.betas[0],
            beta2=self.settings.betas[1],
            weight_decay=self.settings.weight_decay,
            eps=self.settings.eps,
            amsgrad=False,
            maximize=False,
        )


def check_agreement(
    model: Callable[[], nn.Module],
    data: FederatedData,
    cohort: int,
    rounds: int = 2,
    tolerance: float | None = None,
    adam: hs.Adam | None = None,
) -> float:
    """Check that Hansa and the loop agree after ``rounds`` rounds, and return the largest parameter difference.

    Raises:
        Disagreement: it exceeds ``tolerance``, by default :data:`TOLERANCE`.
    """
    fedavg = plan(model, rounds, cohort, adam=adam)
    run = run_simulation(fedavg, data)
    root = Key.root(0)
    start = fedavg.learner.init(root.child("server/init"), data.example)
    loop = TightLoop(model, data, start.flat, adam)
    for number in range(1, rounds + 1):
        names = Uniform().draw(root.child("server/cohort", number), data.names, cohort)
        loop.round(*_replay_sampling(root, data, names, number))

    assert run.params is not None
    max_error = float(np.abs(run.params.flat - loop.model.numpy()).max())
    if not max_error <= (tolerance or TOLERANCE):
        raise Disagreement(f"after {rounds} rounds a parameter differs by {max_error:.3g} from the tight loop's")
    return max_error


def _replay_sampling(root: Key, data: FederatedData, names: Sequence[str], number: int) -> tuple[Indices, Indices]:
    keys = [root.child(f"{name}/fit", number) for name in names]
    return np.array([data.names.index(name) for name in names]), permutations(keys, EXAMPLES)
