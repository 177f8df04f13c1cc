"""An optimizer hook that applies a :class:`~hansa.client.round_spec.RoundSpec` inside any training loop.

Before each step of any ``torch.optim.Optimizer``, the hook adds ``proximal_mu * (w - w0) + gradient_correction`` to the
gradients of the parameters that the optimizer holds. So the terms are added once per step under gradient accumulation, after
the loop's own unscaling and gradient clipping, after DDP has averaged the gradients, and for each of several optimizers.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from traceback import walk_stack
from types import FrameType
from typing import Any, Final, final

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from hansa.client.round_spec import RoundSpec
from hansa.client.torch.sgd_trace import SGDTrace
from hansa.client.torch_internals import get_version

_CORRECTED_VERSION: Final = "hansa_corrected_version"
"""The attribute in which a gradient records its version, PyTorch's count of in-place changes, just after it received the terms."""


@final
class GradientHook:
    """Corrects the gradients of one local training and records its steps, from its creation until :meth:`remove`.

    >>> weight = torch.zeros(1, requires_grad=True)
    >>> hook = GradientHook(RoundSpec(gradient_correction={"weight": [2.0]}))
    >>> hook.track("weight", weight, origin=torch.zeros(1))
    >>> torch.optim.SGD([weight], 0.5).step()
    >>> hook.remove()
    >>> weight.item(), hook.steps
    (-1.0, 1)

    Args:
        spec: the algorithm's requests. The caller is responsible for the round's length and for offsets on the logits.

    Attributes:
        parameters: the tracked parameters by name.
        proximal_mu: the coefficient of the proximal term that the hook adds. Set it to 0 if the loop's loss has that term.
        steps: the number of steps on the tracked parameters, summed over optimizers.
        on_optimizer: called with each optimizer before it steps, so that its parameters can still be tracked.
        on_step: called before each step with the number of steps that its parameters have already taken.
    """

    def __init__(self, spec: RoundSpec) -> None:
        self.parameters: dict[str, torch.Tensor] = {}
        self.proximal_mu = spec.proximal_mu
        self.steps = 0
        self.on_optimizer: Callable[[Optimizer], None] = lambda _: None
        self.on_step: Callable[[int], None] = lambda _: None

        self._spec = spec
        self._names: dict[int, str] = {}
        self._origins: dict[str, torch.Tensor] = {}
        self._corrections = {name: torch.as_tensor(array) for name, array in (spec.gradient_correction or {}).items()}
        self._frozen: list[torch.Tensor] = []
        self._trace = SGDTrace(spec.proximal_mu, spec.lr_scale) if spec.traces_sgd else None
        self._gradient_sums: dict[str, tuple[torch.Tensor, torch.Tensor]] = {}
        self._steps_by_name = Counter[str]()
        self._corrected_early: set[str] = set()
        self._corrected: set[str] = set()
        self._step_frame: FrameType | None = None
        self._rates: list[Any] = []

        self._handles = ExitStack()
        self._handles.enter_context(register_optimizer_step_pre_hook(self._before_step))
        self._handles.enter_context(register_optimizer_step_post_hook(self._after_step))

    def track(self, name: str, parameter: torch.Tensor, origin: torch.Tensor) -> None:
        """Apply the requests to a parameter of the model. ``origin`` is its value ``w0`` at the start of the round."""
        self.parameters[name] = parameter
        self._names[id(parameter)] = name
        self._origins[name] = origin
        if not self._is_trainable(name):
            self.freeze(parameter)

    def freeze(self, parameter: torch.Tensor) -> None:
        """Keep optimizers from stepping a parameter, which they skip if it has no gradient.

        Clearing ``requires_grad`` would not hold in a loop that toggles it, and would change the parameter groups of an
        optimizer whose state is kept.
        """
        if parameter.requires_grad:
            self._frozen.append(parameter)
            self._handles.enter_context(parameter.register_post_accumulate_grad_hook(_drop_gradient))  # type: ignore[no-untyped-call]

    def remove(self) -> None:
        """Stop acting on optimizer steps, and reset the frozen parameters, which a manual update may have moved."""
        self._handles.close()
        for name, parameter in self.parameters.items():
            if not self._is_trainable(name):
                parameter.data.copy_(self._origins[name])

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
        names = self._select(self.parameters.values() if parameters is None else parameters)
        self._add_terms(names)
        if learning_rate is None:
            self._corrected_early.update(names)
            return

        self.on_step(max((self._steps_by_name[name] for name in names), default=0))
        for name in names:
            if self._spec.lr_scale != 1.0 and (gradient := self.parameters[name].grad) is not None:
                gradient.mul_(self._spec.lr_scale)

        if self._trace is not None:
            self._trace.record_manual(names, learning_rate)

        self._count_step(names)

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Correct the gradients, or wrap the closure that computes them."""
        self.on_optimizer(optimizer)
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
        if self._trace is not None:
            self._trace.record(optimizer, groups, self.parameters)

        self._step_frame = caller
        self._count_step(names)

        if self._spec.lr_scale != 1.0:
            self._rates = [group["lr"] for group in optimizer.param_groups]
            for group in optimizer.param_groups:
                group["lr"] = self._spec.lr_scale * group["lr"]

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

    def _after_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Restore the learning rates before a scheduler reads them."""
        if sys._getframe(1) is self._step_frame:
            for group, rate in zip(optimizer.param_groups, self._rates):
                group["lr"] = rate
            self._step_frame = None
            self._rates = []

    def summarize_steps(self) -> dict[str, float]:
        """Return the scalars that ``traces_sgd`` asks for; empty if it is not set."""
        return {} if self._trace is None else self._trace.summarize()

    def list_stepped(self) -> list[str]:
        """Return the names of the parameters that took a step."""
        return list(self._steps_by_name)

    def compute_mean_gradients(self) -> dict[str, torch.Tensor]:
        """Return the mean gradient of each parameter's steps, without the terms; empty unless ``reports_gradient`` is set."""
        return {name: total / count.clamp(min=1) for name, (total, count) in self._gradient_sums.items()}

    def find_uncorrected(self) -> str | None:
        """Return the name of a parameter that was trained without the algorithm's corrections, if there is one."""
        spec = self._spec
        needs_steps = spec.traces_sgd or spec.lr_scale != 1.0 or spec.steps is not None
        if not (needs_steps or self._has_terms or spec.reports_gradient):
            return None

        covered = self._steps_by_name.keys() if needs_steps else self._corrected
        for name in self._select(self.parameters.values()):
            parameter = self.parameters[name]
            if name not in covered and not torch.equal(parameter, self._origins[name].to(parameter)):
                return name

        return None

    @property
    def _has_terms(self) -> bool:
        return bool(self.proximal_mu or self._corrections)

    def _is_trainable(self, name: str) -> bool:
        return self._spec.trainable is None or name in self._spec.trainable

    def _select(self, parameters: Iterable[torch.Tensor]) -> list[str]:
        """Return the names of those parameters that the algorithm trains."""
        names = (self._names.get(id(parameter)) for parameter in parameters)
        return [name for name in names if name and self._is_trainable(name)]

    def _count_step(self, names: list[str]) -> None:
        self.steps += 1
        self._steps_by_name.update(names)

    def _correct_step(self, optimizer: Optimizer, names: list[str]) -> None:
        # GradScaler leaves the unscaling to a fused optimizer, so the terms must be scaled like the gradients.
        scale = getattr(optimizer, "grad_scale", None)
        pending = [name for name in names if not self._is_corrected(name)]
        self._add_terms(pending, scale)
        self._corrected_early.difference_update(names)

        # The marks are set only now, because the gradients in one of DDP's buckets share their version.
        for name in names:
            gradient = self.parameters[name].grad
            if gradient is not None:
                setattr(gradient, _CORRECTED_VERSION, get_version(gradient))

        # DDP gives frozen parameters a gradient of zeros, on which weight decay and momentum would act.
        for parameter in self._frozen:
            parameter.grad = None

    def _is_corrected(self, name: str) -> bool:
        """Return whether a gradient has the terms already: from :meth:`correct`, or from another optimizer's step on it."""
        if name in self._corrected_early:
            return True

        gradient = self.parameters[name].grad
        return gradient is not None and getattr(gradient, _CORRECTED_VERSION, None) == get_version(gradient)

    @torch.no_grad()
    def _add_terms(self, names: list[str], scale: torch.Tensor | None = None) -> None:
        if not (self._has_terms or self._spec.reports_gradient):
            return

        for name in names:
            parameter = self.parameters[name]
            self._corrected.add(name)
            if not parameter.requires_grad:
                continue

            term = self._get_correction(name)
            if self.proximal_mu:
                term = term + self.proximal_mu * self._compute_shift(name)

            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
            if self._spec.reports_gradient:
                self._record_gradient(name, gradient if scale is None else gradient / scale)

            parameter.grad = gradient.add_(term if scale is None else term * scale)

    def _get_correction(self, name: str) -> torch.Tensor | float:
        """Return a parameter's linear term. It stays on the parameter's device, so that only the first step copies it."""
        if name not in self._corrections:
            return 0.0

        self._corrections[name] = self._corrections[name].to(self.parameters[name])
        return self._corrections[name]

    def _compute_shift(self, name: str) -> torch.Tensor:
        """Return ``w - w0`` of a parameter. Its origin stays on the device too."""
        parameter = self.parameters[name]
        self._origins[name] = self._origins[name].to(parameter)
        return parameter - self._origins[name]

    def _record_gradient(self, name: str, gradient: torch.Tensor) -> None:
        # After an early correct(), GradScaler may still skip the step. The test stays on the device, to avoid a sync.
        is_finite = gradient.isfinite().all()
        term = torch.where(is_finite, gradient, 0).to(torch.promote_types(gradient.dtype, torch.float32))
        total, count = self._gradient_sums.get(name, (0, 0))
        self._gradient_sums[name] = term.add_(total), is_finite.long() + count

    @torch.no_grad()
    def _compute_penalty(self, names: list[str]) -> float:
        """Return ``proximal_mu / 2 * ||w - w0||^2 + <gradient_correction, w - w0>`` over these parameters."""
        penalty = 0.0
        if self._has_terms:
            for name in names:
                shift = self._compute_shift(name)
                penalty += float((shift * (self.proximal_mu / 2 * shift + self._get_correction(name))).sum())

        return penalty


def _drop_gradient(parameter: torch.Tensor) -> None:
    """Remove a frozen parameter's gradient as soon as it is computed, so that it does not count in gradient clipping."""
    is_distributed = torch.distributed.is_available() and torch.distributed.is_initialized()
    if is_distributed and parameter.grad is not None:  # DDP expects a gradient for every parameter that was used
        parameter.grad.zero_()
    else:
        parameter.grad = None
