"""Applies an algorithm's :class:`~hansa.core.learner.LocalWork` to the user's own training, with the hooks of ``hansa.client``.

A learner that trains inside :func:`apply_work` declares :data:`HOOKED_FEATURES`, passes its delta through
:func:`append_gradient`, and adds :func:`summarize_steps` to its update's scalars.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

import numpy as np
import torch
from torch import nn

from hansa.client.round_spec import UnsupportedTraining
from hansa.client.torch.gradient_hook import GradientHook
from hansa.client.torch.logit_offsets import LogitOffsets
from hansa.core.capabilities import PARTIAL_TRAINING, Feature
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.model.module import array_of, has_embedding_layer, tensor_of, to_batch
from hansa.learners.training.round_spec import make_round_spec

HOOKED_FEATURES: Final = PARTIAL_TRAINING | {
    Feature.PROXIMAL_TERM,
    Feature.GRADIENT_CORRECTION,
    Feature.LR_SCALE,
    Feature.STEP_SIZES,
    Feature.MEAN_GRADIENT,
    Feature.LOGIT_OFFSETS,
    Feature.EPOCHS,
    Feature.STEPS,
    Feature.RETURNS_MODEL,
}
"""The features of a learner that runs the user's training inside the hooks, for as long as the algorithm asks."""


@contextmanager
def as_config_error() -> Iterator[None]:
    """Raise the errors of ``hansa.client``, which cannot import Hansa's error classes, as :class:`ConfigError`."""
    try:
        yield
    except UnsupportedTraining as error:
        raise ConfigError(str(error)) from error


@contextmanager
def apply_work(module: nn.Module, params: Params, data: Examples, work: LocalWork) -> Iterator[GradientHook]:
    """Apply ``work`` to the training in the block: its terms, learning-rate factor, frozen tensors and logit offsets.

    Args:
        module: the module that is trained.
        params: the model ``w0`` that it starts from.
        data: the party's examples.
        work: the algorithm's request, with its start folded in by :func:`hansa.core.learner.apply_start_values`.

    Raises:
        ConfigError: ``work.trainable`` names a tensor that the model does not have, or the block trained in a way that the
            hooks cannot correct.
    """
    origins = params.tensors()
    with as_config_error(), ExitStack() as stack:
        hook = GradientHook(make_round_spec(work, params.layout))
        stack.callback(hook.remove)
        for name, parameter in module.named_parameters():
            if name in origins and name not in params.layout.buffers:
                hook.track(name, parameter, tensor_of(origins[name]))
            elif work.trainable is not None and name not in work.trainable:
                hook.freeze(parameter)

        offsets = None
        if work.logit_offsets is not None:
            offsets = LogitOffsets(module, work.logit_offsets, _get_example(module, data))
            stack.callback(offsets.remove)

        yield hook

        if offsets is not None and hook.steps:
            offsets.check_applied()
        _check_coverage(hook)


def _check_coverage(hook: GradientHook) -> None:
    name = hook.find_uncorrected()
    if name is not None:
        raise ConfigError(
            f"the loop changed {name!r} without a torch.optim optimizer that holds it, so the algorithm cannot"
            " correct its steps; use such an optimizer, or call context.correct(learning_rate=lr) between"
            " backward() and a manual update"
        )


def _get_example(module: nn.Module, data: Examples) -> torch.Tensor | None:
    """Return the first example's features as the module takes them; None if the data is read lazily."""
    if isinstance(data, LocalData):
        return None

    parameter = next(part for part in module.parameters() if part.is_floating_point())
    features = to_batch(Examples(data.x[:1], data.y[:1]), has_embedding_layer(module), parameter.dtype)[0]
    return features.to(parameter.device)


def append_gradient(delta: Array, hook: GradientHook, params: Params, work: LocalWork) -> Array:
    """Return ``delta``, followed by the mean gradient if ``work.reports_gradient`` is set."""
    if not work.reports_gradient:
        return delta

    extended = np.concatenate([delta, np.zeros_like(delta)])
    views = params.layout.views(extended[len(delta) :])
    for name, gradient in hook.compute_mean_gradients().items():
        views[name][...] = array_of(gradient)

    return extended


def summarize_steps(hook: GradientHook) -> dict[str, float]:
    """Return the scalars that ``LocalWork.traces_sgd`` asks for; empty if it is not set.

    Raises:
        ConfigError: the steps have no common size.
    """
    with as_config_error():
        return hook.summarize_steps()


def make_idle_delta(params: Params, work: LocalWork) -> Array:
    """Return the ``Update.delta`` of a party that takes no step, in the form that ``work`` asks for."""
    if work.returns_model:
        return params.flat
    return np.zeros(params.size * (2 if work.reports_gradient else 1), params.flat.dtype)
