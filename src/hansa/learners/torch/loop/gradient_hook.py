"""An optimizer hook that applies an algorithm's :class:`~hansa.core.learner.LocalWork` inside any training loop.

Before each step of any ``torch.optim.Optimizer``, the hook adds ``proximal * (w - w0) + linear`` to the gradients of the
parameters that the optimizer holds. So the terms are added once per step under gradient accumulation, after the loop's
own unscaling and gradient clipping, and for each of several optimizers.

A learner that trains inside :func:`hook_gradients` declares :data:`HOOKED_FEATURES`, passes its delta through
:meth:`GradientHook.append_gradient`, and adds :meth:`GradientHook.summarize_steps` to its update's scalars.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from traceback import walk_stack
from types import FrameType
from typing import Any, Final, final

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from hansa.core.capabilities import PARTIAL_TRAINING, Feature
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.loop.sgd_trace import SGDTrace
from hansa.learners.torch.model.module import array_of, tensor_of

HOOKED_FEATURES: Final = PARTIAL_TRAINING | {
    Feature.PROXIMAL_TERM,
    Feature.GRADIENT_CORRECTION,
    Feature.LR_SCALE,
    Feature.STEP_SIZES,
    Feature.MEAN_GRADIENT,
    Feature.EPOCHS,
    Feature.STEPS,
    Feature.RETURNS_MODEL,
}
"""The features of a learner that runs the user's training inside the hook, for as long as the algorithm asks."""


@final
class GradientHook:
    """Corrects the gradients of one local training, and records its steps.

    Args:
        module: the module that is trained.
        params: the model ``w0`` that it started from.
        work: the algorithm's request, with ``start`` folded in by :func:`hansa.core.learner.apply_start_values`.

    Attributes:
        steps: the number of steps on the module's parameters, summed over optimizers.
        optimizers: the optimizers that took them.
        on_step: called before each step with the number of steps that its parameters have already taken.
    """

    def __init__(self, module: nn.Module, params: Params, work: LocalWork) -> None:
        self.steps = 0
        self.optimizers: list[Optimizer] = []
        self.on_step: Callable[[int], None] = lambda _: None
        self._work = work
        self._thread = threading.get_ident()
        self._origin = params.tensors()
        self._parameters = {
            name: parameter
            for name, parameter in module.named_parameters()
            if name in self._origin and name not in params.layout.buffers
        }
        self._names = {id(parameter): name for name, parameter in self._parameters.items()}
        self._linear = (
            {} if work.gradient_correction is None else params.layout.views(np.asarray(work.gradient_correction))
        )
        self._trace = SGDTrace(work.proximal, work.lr_scale) if work.traces_sgd else None
        self._layout = params.layout
        self._gradient_sums: dict[str, tuple[torch.Tensor, torch.Tensor]] = {}
        self._steps_by_name = Counter[str]()
        self._corrected_early: set[str] = set()
        self._corrected: set[str] = set()
        self._step_frame: FrameType | None = None
        self._rates: list[Any] = []

    @property
    def steps_taken(self) -> int:
        """The largest number of steps that one parameter has taken."""
        return max(self._steps_by_name.values(), default=0)

    def correct(self, parameters: Iterable[torch.Tensor] | None = None, learning_rate: float | None = None) -> None:
        """Add the terms to the gradients now, instead of in the next optimizer step.

        Args:
            parameters: None for all of the module's.
            learning_rate: declares that the caller takes the step ``p -= learning_rate * p.grad`` itself. The gradients
                are then also multiplied by the algorithm's learning-rate factor.
        """
        names = self._select(self._parameters.values() if parameters is None else parameters)
        self._add_terms(names)
        if learning_rate is None:
            self._corrected_early.update(names)
            return

        self.on_step(max((self._steps_by_name[name] for name in names), default=0))
        for name in names:
            if self._work.lr_scale != 1.0 and (gradient := self._parameters[name].grad) is not None:
                gradient.mul_(self._work.lr_scale)

        if self._trace is not None:
            self._trace.record_manual(names, learning_rate)

        self._count_step(names)

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Correct the gradients, or wrap the closure that computes them."""
        if threading.get_ident() != self._thread:
            return None

        groups = [self._select(group["params"]) for group in optimizer.param_groups]
        names = [name for group in groups for name in group]
        caller = sys._getframe(1)

        # A wrapper such as Lookahead, or a subclass, calls another step inside its own. The stack tells that from a step
        # that raised, and whose post-hook therefore never ran.
        if not names or (self._step_frame and any(frame is self._step_frame for frame, _ in walk_stack(caller))):
            return None
        if getattr(optimizer, "found_inf", 0):  # GradScaler tells a fused optimizer to skip this step
            return None

        self.on_step(max(self._steps_by_name[name] for name in names))
        if not any(optimizer is known for known in self.optimizers):
            self.optimizers.append(optimizer)
        if self._trace is not None:
            self._trace.record(optimizer, groups, self._parameters)

        self._step_frame = caller
        self._count_step(names)

        if self._work.lr_scale != 1.0:
            self._rates = [group["lr"] for group in optimizer.param_groups]
            for group in optimizer.param_groups:
                group["lr"] = self._work.lr_scale * group["lr"]

        closure: Callable[[], Any] | None = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:
            self._correct_step(optimizer, names)
            return None

        def corrected_closure() -> Any:
            loss = closure()
            self._correct_step(optimizer, names)

            # The line search of L-BFGS compares losses, which must belong to the corrected gradients.
            if isinstance(optimizer, torch.optim.LBFGS):
                return loss + self._compute_penalty(names)
            return loss

        if len(args) > 1:
            return (args[0], corrected_closure, *args[2:]), kwargs
        return args, {**kwargs, "closure": corrected_closure}

    def after_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Restore the learning rates before a scheduler reads them."""
        if sys._getframe(1) is self._step_frame:
            for group, rate in zip(optimizer.param_groups, self._rates, strict=False):
                group["lr"] = rate
            self._step_frame = None
            self._rates = []

    def summarize_steps(self) -> dict[str, float]:
        """Return the scalars that ``LocalWork.traces_sgd`` asks for; empty if it is not set."""
        return {} if self._trace is None else self._trace.summarize()

    def append_gradient(self, delta: Array) -> Array:
        """Return ``delta``, followed by the mean gradient if ``LocalWork.reports_gradient`` is set."""
        if not self._work.reports_gradient:
            return delta

        extended = np.concatenate([delta, np.zeros_like(delta)])
        views = self._layout.views(extended[len(delta) :])
        for name, (total, count) in self._gradient_sums.items():
            views[name][...] = array_of(total / count.clamp(min=1))

        return extended

    def check_coverage(self) -> None:
        """Check that no parameter was trained without the algorithm's corrections.

        Raises:
            ConfigError: one was.
        """
        work = self._work
        needs_steps = work.traces_sgd or work.lr_scale != 1.0 or work.steps is not None
        if not (needs_steps or work.proximal or self._linear or work.reports_gradient):
            return

        covered = self._steps_by_name.keys() if needs_steps else self._corrected
        for name in self._select(self._parameters.values()):
            parameter = self._parameters[name]
            if name not in covered and not torch.equal(parameter, tensor_of(self._origin[name]).to(parameter)):
                raise ConfigError(
                    f"the loop changed {name!r} without a torch.optim optimizer that holds it, so the algorithm cannot"
                    " correct its steps; use such an optimizer, or call context.correct(learning_rate=lr) between"
                    " backward() and a manual update"
                )

    def _select(self, parameters: Iterable[torch.Tensor]) -> list[str]:
        """Return the names of those parameters that the algorithm trains."""
        names = (self._names.get(id(parameter)) for parameter in parameters)
        return [name for name in names if name and (self._work.trainable is None or name in self._work.trainable)]

    def _count_step(self, names: list[str]) -> None:
        self.steps += 1
        self._steps_by_name.update(names)

    def _correct_step(self, optimizer: Optimizer, names: list[str]) -> None:
        # GradScaler leaves the unscaling to a fused optimizer, so the terms must be scaled like the gradients.
        scale = getattr(optimizer, "grad_scale", None)
        self._add_terms([name for name in names if name not in self._corrected_early], scale)
        self._corrected_early.difference_update(names)

    @torch.no_grad()
    def _add_terms(self, names: list[str], scale: torch.Tensor | None = None) -> None:
        if self._work.proximal or self._linear or self._work.reports_gradient:
            for name in names:
                parameter = self._parameters[name]
                self._corrected.add(name)
                if not parameter.requires_grad:
                    continue

                term = tensor_of(self._linear[name]).to(parameter) if self._linear else 0
                if self._work.proximal:
                    term = term + self._work.proximal * (parameter - tensor_of(self._origin[name]).to(parameter))

                gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
                if self._work.reports_gradient:
                    self._record_gradient(name, gradient if scale is None else gradient / scale)

                parameter.grad = gradient.add_(term if scale is None else term * scale)

    def _record_gradient(self, name: str, gradient: torch.Tensor) -> None:
        # After an early correct(), GradScaler may still skip the step. The test stays on the device, to avoid a sync.
        is_finite = gradient.isfinite().all()
        term = torch.where(is_finite, gradient, 0).to(torch.promote_types(gradient.dtype, torch.float32))
        total, count = self._gradient_sums.get(name, (0, 0))
        self._gradient_sums[name] = term.add_(total), is_finite.long() + count

    @torch.no_grad()
    def _compute_penalty(self, names: list[str]) -> float:
        """Return ``proximal / 2 * ||w - w0||^2 + <linear, w - w0>`` over these parameters."""
        penalty = 0.0
        if self._work.proximal or self._linear:
            for name in names:
                parameter = self._parameters[name]
                shift = parameter - tensor_of(self._origin[name]).to(parameter)
                linear = tensor_of(self._linear[name]).to(parameter) if self._linear else 0
                penalty += float((shift * (self._work.proximal / 2 * shift + linear)).sum())

        return penalty


def make_idle_delta(params: Params, work: LocalWork) -> Array:
    """Return the ``Update.delta`` of a party that takes no step, in the form that ``work`` asks for."""
    if work.returns_model:
        return params.flat
    return np.zeros(params.size * (2 if work.reports_gradient else 1), params.flat.dtype)


@contextmanager
def hook_gradients(module: nn.Module, params: Params, work: LocalWork) -> Iterator[GradientHook]:
    """Apply ``work`` to the optimizer steps in the block: its terms, learning-rate factor and frozen tensors.

    >>> module = nn.Linear(1, 1, bias=False)
    >>> _ = nn.init.zeros_(module.weight)
    >>> start = Params.of({"weight": np.zeros((1, 1))})
    >>> with hook_gradients(module, start, LocalWork(gradient_correction=np.array([2.0]))) as hook:
    ...     torch.optim.SGD(module.parameters(), 0.5).step()
    >>> module.weight.item(), hook.steps
    (-1.0, 1)

    Raises:
        ConfigError: ``work.trainable`` names a tensor that the model does not have, or the block trained a parameter in a
            way that the hook cannot correct.
    """
    make_frozen_mask(params.layout, work.trainable)
    hook = GradientHook(module, params, work)
    frozen = {
        name: parameter
        for name, parameter in module.named_parameters()
        if parameter.requires_grad and work.trainable is not None and name not in work.trainable
    }
    with ExitStack() as stack:
        stack.enter_context(register_optimizer_step_pre_hook(hook.before_step))
        stack.enter_context(register_optimizer_step_post_hook(hook.after_step))
        # Clearing requires_grad would not hold in a loop that toggles it, and would change the parameter groups of an
        # optimizer whose state is kept. Optimizers skip a parameter without a gradient.
        for parameter in frozen.values():
            stack.enter_context(parameter.register_post_accumulate_grad_hook(_drop_gradient))  # type: ignore[no-untyped-call]
        yield hook

    hook.check_coverage()
    for name in frozen.keys() & params.layout.names:  # a manual update may have moved them
        frozen[name].data.copy_(tensor_of(params[name]))


def _drop_gradient(parameter: torch.Tensor) -> None:
    parameter.grad = None
