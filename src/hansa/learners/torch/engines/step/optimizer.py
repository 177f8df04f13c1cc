"""The optimizer's step on a cached module, for the sequential engine, the loop over lazy data and DP-SGD.

These are the fast paths for a module whose parameters are views of a flat buffer. Plain SGD uses one ``foreach`` call, and
other optimizers work on a flat gradient. Any other module is stepped by ``torch.optim``.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, cached_property
from typing import TypeAlias

import numpy as np
import torch

from hansa.client.torch_internals import foreach_add_, foreach_copy_, fused_adam_, fused_adamw_
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.learners.optimizers import SGD, Adam, AdamW, Optimizer
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.step.torch_optimizer import TorchOptimizerStep
from hansa.learners.torch.model.module import CachedModule, tensor_of
from hansa.learners.training.layer_rates import resolve_per_tensor
from hansa.learners.training.optimizer_state import OptimizerState, get_optimizer_state

OptimizerStep: TypeAlias = Callable[[tuple[torch.Tensor, ...], float], None]
"""Takes a step, given the trainable parameters' gradients and the learning rate."""

_CLIP_EPSILON = 1e-6
"""Added to the gradient's norm before dividing by it, as in ``torch.nn.utils.clip_grad_norm_``."""


class FlatOptimizerStep:
    """An optimizer step on the flat buffer; holds the momentum or moments of one local training.

    A call copies the gradients into one flat vector, adds the algorithm's proximal and linear terms, zeroes the frozen
    elements and clips the result. It then runs SGD or Adam on the module's weights, in place.
    """

    def __init__(self, config: TrainConfig, cached: CachedModule, origin: torch.Tensor, work: LocalWork) -> None:
        size = cached.trained_size
        self.optimizer: Optimizer = config.optimizer
        self.clip = config.clip_gradient
        self.origin = origin[:size]
        self.proximal = work.proximal
        self.linear = None
        if work.gradient_correction is not None:
            self.linear = tensor_of(np.asarray(work.gradient_correction)).to(cached.device, cached.dtype)[:size]

        frozen = make_frozen_mask(cached.layout, work.trainable)
        self.frozen_mask = None if frozen is None else torch.from_numpy(frozen).to(cached.device)

        self._cached = cached
        self._trains = work.trainable

        self.first_moment: torch.Tensor | None = None
        self.second_moment: torch.Tensor | None = None
        self.count: int | torch.Tensor = 0
        kept = get_optimizer_state(work)
        if kept is not None:
            self._resume(kept)

        # Each element's multiplier on the learning rate, if layers have their own.
        self.factors: torch.Tensor | None = None
        if config.rates:
            names = cached.layout.names[: len(cached.trained)]
            factors = resolve_per_tensor(names, dict(config.rates), 1.0)
            multipliers = [
                torch.full((part.numel(),), factors[name]) for name, part in zip(names, cached.trained, strict=True)
            ]
            self.factors = torch.cat(multipliers).to(self.origin)

    @cached_property
    def weights(self) -> torch.Tensor:
        """The module's trained parameters, if they are views of its flat buffer."""
        return self._cached.flat[: len(self.origin)]

    def _resume(self, kept: OptimizerState) -> None:
        """Continue from a party's kept state, which from then on refers to the moments that each step changes in place."""
        size = len(self.origin)
        kept.moments = [torch.as_tensor(moment[:size]).to(self.origin) for moment in kept.moments]
        self.first_moment = kept.moments[0]
        if not isinstance(self.optimizer, SGD):
            self.second_moment = kept.moments[1]

        if isinstance(kept.steps, int):
            self.count = kept.steps
        else:
            self.count = torch.from_numpy(kept.steps[:size]).to(self.origin.device)

    def __call__(self, gradients: tuple[torch.Tensor, ...], rate: float) -> None:
        g, parts = self._cached.steps.get(("gradient", self._trains), self._make_flat_gradient)
        foreach_copy_(parts, gradients)
        self.apply(self.weights, g, rate)

    def _make_flat_gradient(self) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Return a flat gradient, which all steps on the module share, and its views for the tensors that are trained."""
        trained = self._cached.trained
        gradient = torch.zeros_like(self.weights)
        parts = zip(torch.split(gradient, [parameter.numel() for parameter in trained]), trained, strict=True)
        trainable_ids = {id(parameter) for parameter in self._cached.select_trainable(self._trains)}
        return gradient, [part.view(parameter.shape) for part, parameter in parts if id(parameter) in trainable_ids]

    def apply(self, weights: torch.Tensor, g: torch.Tensor, rate: float) -> None:
        """Update ``weights`` with the flat gradient ``g``, which is overwritten. Its frozen elements may hold anything."""
        if self.proximal:
            g.add_(weights - self.origin, alpha=self.proximal)
        if self.linear is not None:
            g.add_(self.linear)
        if self.frozen_mask is not None:
            g.masked_fill_(self.frozen_mask, 0.0)
        if self.clip is not None:
            g.mul_(torch.clamp(self.clip / (torch.linalg.vector_norm(g) + _CLIP_EPSILON), max=1.0))

        self.count += 1
        before = None if self.factors is None else weights.clone()

        if isinstance(self.optimizer, SGD):
            self._sgd(self.optimizer, weights, g, rate)
        else:
            self._adam(weights, g, rate)

        if self.frozen_mask is not None:  # weight decay has moved them
            torch.where(self.frozen_mask, self.origin, weights, out=weights)

        # Each optimizer's step is proportional to its rate, so scaling the step applies the layers' multipliers.
        if before is not None and self.factors is not None:
            torch.lerp(before, weights, self.factors, out=weights)

    def _sgd(self, sgd: SGD, weights: torch.Tensor, g: torch.Tensor, rate: float) -> None:
        if sgd.weight_decay:
            g.add_(weights, alpha=sgd.weight_decay)

        if sgd.momentum:
            if self.first_moment is None:
                self.first_moment = g.clone()
            else:
                self.first_moment.mul_(sgd.momentum).add_(g)

            if sgd.nesterov:
                g.add_(self.first_moment, alpha=sgd.momentum)
            else:
                g = self.first_moment

        weights.add_(g, alpha=-rate)

    def _adam(self, weights: torch.Tensor, g: torch.Tensor, rate: float) -> None:
        adam = self.optimizer
        assert not isinstance(adam, SGD)

        if self.first_moment is None or self.second_moment is None:
            self.first_moment = torch.zeros_like(g)
            self.second_moment = torch.zeros_like(g)

        # PyTorch's fused kernel reads each vector only once, but has one step count for all elements.
        has_kernel = g.device.type in ("cpu", "cuda") and g.itemsize >= 4
        if has_kernel and isinstance(self.count, int) and _has_fused_adam():
            _run_fused_adam(adam, weights, g, (self.first_moment, self.second_moment), self.count, rate)
            return

        if adam.weight_decay and isinstance(adam, AdamW):
            weights.mul_(1.0 - rate * adam.weight_decay)
        elif adam.weight_decay:
            g.add_(weights, alpha=adam.weight_decay)

        beta_1, beta_2 = adam.betas
        self.first_moment.lerp_(g, 1.0 - beta_1)
        self.second_moment.mul_(beta_2).addcmul_(g, g, value=1.0 - beta_2)

        first_correction = 1.0 - beta_1**self.count
        second_correction = 1.0 - beta_2**self.count
        denominator = self.second_moment.sqrt().div_(second_correction**0.5).add_(adam.eps)

        # The corrections are per element if a tensor was frozen in earlier rounds, and so has taken fewer steps.
        if isinstance(first_correction, torch.Tensor):
            weights.addcdiv_(self.first_moment, denominator.mul_(first_correction), value=-rate)
        else:
            weights.addcdiv_(self.first_moment, denominator, value=-rate / first_correction)


def _run_fused_adam(
    adam: Adam | AdamW,
    weights: torch.Tensor,
    g: torch.Tensor,
    moments: tuple[torch.Tensor, torch.Tensor],
    count: int,
    rate: float,
) -> None:
    """Take the step with the number ``count`` in the kernel of ``torch.optim``, whose wrapper costs a tenth of a small step."""
    kernel = fused_adamw_ if isinstance(adam, AdamW) else fused_adam_
    kernel(
        [weights],
        [g],
        exp_avgs=[moments[0]],
        exp_avg_sqs=[moments[1]],
        max_exp_avg_sqs=[],
        state_steps=[torch.full((), count, dtype=torch.float32, device=weights.device)],
        lr=rate,
        beta1=adam.betas[0],
        beta2=adam.betas[1],
        weight_decay=adam.weight_decay,
        eps=adam.eps,
        amsgrad=False,
        maximize=False,
    )


@cache
def _has_fused_adam() -> bool:
    """Return whether the fused kernels, whose interface is private, take a first step of the right length."""
    for adam in (Adam(weight_decay=0.0), AdamW(weight_decay=0.0)):
        weights, first_moment, second_moment = torch.zeros((3, 1), dtype=torch.float32, device="cpu")
        try:
            _run_fused_adam(adam, weights, torch.ones_like(weights), (first_moment, second_moment), count=1, rate=1.0)
        except Exception:  # another version of PyTorch may raise anything
            return False

        if not math.isclose(weights.item(), -1.0, rel_tol=1e-4):
            return False

    return True


class _PlainSGDStep:
    """One step of plain SGD, without a flat gradient; ``work`` has no linear term."""

    def __init__(self, cached: CachedModule, origin: torch.Tensor, work: LocalWork) -> None:
        size = cached.trained_size
        self.weights = [part.data for part in cached.select_trainable(work.trainable)]
        self.flat = cached.flat[:size]
        self.origin = origin[:size]
        self.proximal = work.proximal

    def __call__(self, gradients: tuple[torch.Tensor, ...], rate: float) -> None:
        if self.proximal:  # w -= rate * proximal * (w - origin)
            self.flat.lerp_(self.origin, rate * self.proximal)
        foreach_add_(self.weights, gradients, alpha=-rate)


def make_optimizer_step(
    config: TrainConfig, cached: CachedModule, origin: torch.Tensor, work: LocalWork
) -> OptimizerStep:
    """Return the function that applies one optimizer step to the module."""
    if not cached.has_views:
        return TorchOptimizerStep(config, cached, origin, work)
    if is_plain_sgd(config, work):
        return _PlainSGDStep(cached, origin, work)
    return FlatOptimizerStep(config, cached, origin, work)


def is_plain_sgd(config: TrainConfig, work: LocalWork) -> bool:
    """Return whether a step only subtracts a multiple of the gradient, apart from a proximal term."""
    optimizer = config.optimizer
    if not isinstance(optimizer, SGD) or optimizer.momentum or optimizer.weight_decay:
        return False
    return config.clip_gradient is None and not config.rates and work.gradient_correction is None
