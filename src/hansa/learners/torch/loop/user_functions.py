"""Calls to a user's ``train`` and ``test`` functions, and the metrics that they return."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, TypeAlias, final

import torch
from torch import nn

from hansa.client.torch.gradient_hook import GradientHook
from hansa.core.introspection import get_signature
from hansa.core.learner import LocalWork
from hansa.errors import ConfigError
from hansa.learners.torch.loop.context import ClientContext
from hansa.learners.torch.loop.counted_batches import BatchCounter
from hansa.learners.torch.model.loading import import_object

Loop: TypeAlias = str | Callable[..., Any]
"""A function ``(model, batches)`` of the user, or its name as ``"package.module:name"``."""


@final
class _StepLimitReached(BaseException):
    """Unwinds the user's loop. It is no ``Exception``, so that a loop which skips bad batches does not catch it."""


def call_loop(name: str, function: Loop, module: nn.Module, batches: Iterable[Any], context: ClientContext) -> Any:
    """Call the user's function, with the context if it requires a third argument."""
    loop = import_object(function, f"TorchLoop.{name}") if isinstance(function, str) else function
    signature = get_signature(loop)
    parameter = signature.parameters.get("context")
    if parameter is not None and parameter.kind is parameter.KEYWORD_ONLY and parameter.default is parameter.empty:
        return loop(module, batches, context=context)

    try:
        signature.bind(module, batches)
    except TypeError:
        return loop(module, batches, context)

    return loop(module, batches)


def run_training(
    train: Callable[[], Any], work: LocalWork, hook: GradientHook, counter: BatchCounter
) -> dict[str, float]:
    """Call ``train`` once per epoch of ``work``, or until it has taken ``work.steps``; return its last metrics.

    At the step limit, the loop is stopped before its next batch or step. An unfinished call returns no metrics.
    """
    if work.steps is None:
        results = [to_scalars("train", train()) for _ in range(1 if work.epochs is None else work.epochs)]
        return results[-1] if results else {}

    limit = work.steps
    scalars = dict[str, float]()

    def stop_at_limit(taken: int) -> None:
        if taken >= limit:
            raise _StepLimitReached

    hook.on_step = stop_at_limit
    counter.on_batch = lambda: stop_at_limit(hook.steps_taken)

    with suppress(_StepLimitReached):
        while hook.steps_taken < limit:
            steps_before = hook.steps_taken
            scalars = to_scalars("train", train())
            if hook.steps_taken == steps_before:
                break  # a function that takes no step would never reach the limit

    return scalars


def to_scalars(name: str, result: Any) -> dict[str, float]:
    """Return the numbers in the dict that a user's function returned. Its other values stay with the party.

    Raises:
        ConfigError: ``loss`` is not a number.
    """
    scalars = {}
    if isinstance(result, Mapping):
        for key, value in result.items():
            try:
                scalars[str(key)] = float(value.detach() if isinstance(value, torch.Tensor) else value)
            except TypeError, ValueError, RuntimeError:
                kind = type(value).__name__
                if key == "loss" and value is not None:
                    raise ConfigError(
                        f"TorchLoop.{name} must return a dict of numbers, but 'loss' is a {kind}"
                    ) from None
                warnings.warn(f"TorchLoop.{name} returned {key!r}, a {kind}; only numbers are reported", stacklevel=1)

    return scalars
