"""FedProx's proximal term for a script's torch optimizers.

Before each step, ``mu * (w - w0)`` is added to the gradient, where ``w0`` is a parameter's value before the round's first
step (Li et al., "Federated Optimization in Heterogeneous Networks", MLSys 2020).
"""

from __future__ import annotations

import contextlib
import importlib
import sys
from collections.abc import Iterator
from typing import Any, Final

from hansa.client.session import Task, get_session

_CORRECTED: Final = "hansa_corrected_version"


def patch_optimizer(optimizer: Any) -> None:
    """Add the current task's proximal term in every step of ``optimizer``."""
    optimizer.register_step_pre_hook(_before_step)


@contextlib.contextmanager
def patch_all_optimizers(task: Task) -> Iterator[None]:
    """Add the proximal term in the steps of the optimizers that a trainer builds for itself."""
    with contextlib.ExitStack() as stack:
        if task.header.get("proximal_mu"):
            hooks = importlib.import_module("torch.optim.optimizer")
            stack.enter_context(hooks.register_optimizer_step_pre_hook(_before_step))
        yield


def _before_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    task = get_session().task
    if task is None or not task.header.get("proximal_mu"):
        return None

    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    if closure is None:
        _correct_gradients(optimizer, task)
        return None

    def corrected_closure() -> Any:
        loss = closure()
        shifts = _correct_gradients(optimizer, task)
        if isinstance(optimizer, sys.modules["torch"].optim.LBFGS):  # its line search compares losses
            return loss + task.proximal_mu / 2 * sum(shift.square().sum() for shift in shifts)
        return loss

    if len(args) > 1:
        return (args[0], corrected_closure, *args[2:]), kwargs
    return args, {**kwargs, "closure": corrected_closure}


def _correct_gradients(optimizer: Any, task: Task) -> Iterator[Any]:
    """Add the term to the gradients that lack it; return ``w - w0`` of their parameters, lazily."""
    torch = sys.modules["torch"]
    origins = task.origins

    # Nested steps, as of a subclass or of an optimizer that is patched twice, see the same gradient again.
    parameters = [
        parameter
        for group in optimizer.param_groups
        for parameter in group["params"]
        if parameter.requires_grad
        and (parameter.grad is None or getattr(parameter.grad, _CORRECTED, None) != parameter.grad._version)
    ]
    scale = getattr(optimizer, "grad_scale", None)  # GradScaler leaves the unscaling to a fused optimizer

    mu = task.proximal_mu if scale is None else task.proximal_mu * scale
    with torch.no_grad():
        for parameter in parameters:
            if parameter not in origins:
                origins[parameter] = parameter.detach().clone()
            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
            parameter.grad = gradient.add_(mu * (parameter - origins[parameter]))

    for parameter in parameters:  # afterwards, because the views of a DDP bucket share their version
        setattr(parameter.grad, _CORRECTED, parameter.grad._version)

    return (parameter.detach() - origins[parameter] for parameter in parameters)
