"""The step of ``torch.optim`` on a module's own parameters, for accelerators and mixed precision."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, final

import numpy as np
import torch

from hansa.core.learner import LocalWork
from hansa.learners.optimizers import SGD, AdamW, Optimizer
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.model.module import CachedModule, tensor_of
from hansa.learners.training.layer_rates import resolve_per_tensor
from hansa.learners.training.optimizer_state import OptimizerState, get_optimizer_state


@final
class TorchOptimizerStep:
    """The optimizer of one local training. A call adds the algorithm's proximal and linear terms, clips, and steps."""

    def __init__(self, config: TrainConfig, cached: CachedModule, origin: torch.Tensor, work: LocalWork) -> None:
        self._parameters = cached.select_trainable(work.trainable)
        self._offsets = dict(zip(map(id, cached.trained), cached.layout.offsets, strict=False))
        self._clip = config.clip_gradient
        self._proximal = work.proximal
        self._origin = origin
        self._linear = None
        if work.gradient_correction is not None:
            self._linear = tensor_of(np.asarray(work.gradient_correction)).to(cached.device, cached.dtype)

        # Each multiplier on the learning rate has a parameter group. A frozen parameter never gets a gradient.
        names = cached.layout.names[: len(cached.trained)]
        factors = resolve_per_tensor(names, dict(config.rates), 1.0)
        groups: dict[float, list[torch.Tensor]] = {}
        for name, parameter in zip(names, cached.trained, strict=True):
            groups.setdefault(factors[name], []).append(parameter)
        self._optimizer = _build_optimizer(
            config.optimizer, [{"params": members, "factor": factor} for factor, members in groups.items()]
        )

        kept = get_optimizer_state(work)
        if kept is not None:
            self._resume(kept, cached)

    def __call__(
        self, gradients: tuple[torch.Tensor, ...], rate: float, reached: Collection[int] | None = None
    ) -> None:
        """Take a step. As in any PyTorch loop, it leaves out the parameters whose ids are not among those ``reached``."""
        try:
            for parameter, gradient in zip(self._parameters, gradients, strict=True):
                if reached is None or id(parameter) in reached or self._proximal or self._linear is not None:
                    # Only the result of a backward pass may be overwritten. An algorithm may still use its own vector.
                    parameter.grad = self._add_terms(parameter, gradient.to(parameter.dtype, copy=reached is None))

            if self._clip is not None:
                torch.nn.utils.clip_grad_norm_(self._parameters, self._clip)
            for group in self._optimizer.param_groups:
                group["lr"] = rate * group["factor"]
            self._optimizer.step()
        finally:
            self._optimizer.zero_grad()

    def _add_terms(self, parameter: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        if self._proximal:
            gradient.add_(parameter.detach() - self._select(self._origin, parameter), alpha=self._proximal)
        if self._linear is not None:
            gradient.add_(self._select(self._linear, parameter))
        return gradient

    def _resume(self, kept: OptimizerState, cached: CachedModule) -> None:
        """Continue from a party's kept state, whose moments the optimizer then changes in place."""
        size = cached.trained_size
        kept.moments = [torch.as_tensor(moment[:size]).to(cached.device, cached.dtype) for moment in kept.moments]
        keys = ("momentum_buffer",) if isinstance(self._optimizer, torch.optim.SGD) else ("exp_avg", "exp_avg_sq")

        for parameter in self._parameters:
            steps = kept.steps if isinstance(kept.steps, int) else kept.steps[self._offsets[id(parameter)]]
            state = {key: self._select(moment, parameter) for key, moment in zip(keys, kept.moments, strict=True)}
            self._optimizer.state[parameter] = {**state, "step": torch.tensor(float(steps), device="cpu")}

    def _select(self, vector: torch.Tensor, parameter: torch.Tensor) -> torch.Tensor:
        """Return the view of a flat vector that belongs to a parameter."""
        first = self._offsets[id(parameter)]
        return vector[first : first + parameter.numel()].view(parameter.shape)


def _build_optimizer(settings: Optimizer, groups: list[dict[str, Any]]) -> torch.optim.Optimizer:
    """Return PyTorch's optimizer with these settings. Each step sets the learning rate."""
    if isinstance(settings, SGD):
        nesterov = settings.nesterov and settings.momentum > 0
        return torch.optim.SGD(
            groups, momentum=settings.momentum, weight_decay=settings.weight_decay, nesterov=nesterov
        )

    kind = torch.optim.AdamW if isinstance(settings, AdamW) else torch.optim.Adam
    beta_1, beta_2 = map(float, settings.betas)
    return kind(groups, betas=(beta_1, beta_2), eps=settings.eps, weight_decay=settings.weight_decay)
