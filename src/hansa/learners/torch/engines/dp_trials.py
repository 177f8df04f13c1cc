"""Trials before DP-SGD: reject models and losses that are not defined per example, and select a clipping method.

The trials run on synthetic examples, because their outcome affects every gradient and so must not depend on the data.
The bound on sensitivity does not rest on them, with one exception: state outside the module cannot be restored between
examples, so only a trial can detect it.

A clipping *method* returns the sum of a batch's clipped per-sample gradients. The reference is ``LOOP``, which runs one
backward pass per example. A faster method is used only if it agrees with the loop in a trial.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import torch

from hansa.client.torch_internals import BATCH_NORM
from hansa.core.examples import Examples
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.engines.adapter_gradients import make_adapter_method
from hansa.learners.torch.engines.per_sample_gradients import (
    LOOP,
    Method,
    Objective,
    make_layer_method,
    make_vmap_method,
)
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.losses.per_example import make_example_loss
from hansa.learners.torch.model.device import disable_tf32
from hansa.learners.torch.model.fx_graph import find_batch_mixing, trace
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.torch.model.trials import perturb_parameters

_TRIAL_EXAMPLES: Final = 4
_TRIAL_BOUND: Final = 1e-3
"""A clip norm that is small enough to clip most gradients, so that a trial compares their norms too."""


def check_model(cached: CachedModule, weights: torch.Tensor, example: Examples) -> None:
    """Check, once per module, that training on one example at a time trains the model that the user wrote.

    Raises:
        ConfigError: the model mixes the examples of a batch, or keeps running statistics.
    """
    cached.steps.get(("private model", example.shape), lambda: _check_model(cached, weights, example))


@disable_tf32()
def _check_model(cached: CachedModule, weights: torch.Tensor, example: Examples) -> None:
    if cached.loss_dtype != cached.dtype:
        dtype_name = str(cached.dtype).removeprefix("torch.")
        raise ConfigError(f"Torch.dp_sgd needs a float32 or float64 model, not {dtype_name}")

    x = _synthesize_features(cached, example)
    reason = _explain_batch_dependence(cached, weights, x)
    if reason:
        raise ConfigError(
            f"Torch.dp_sgd cannot compute per-sample gradients of model {name_of(cached.module)}: {reason}; use GroupNorm or"
            " LayerNorm"
        )

    _check_buffers_unchanged(cached, weights, x)


def _explain_batch_dependence(cached: CachedModule, weights: torch.Tensor, x: torch.Tensor) -> str:
    """Describe how an example's output depends on the rest of its batch; empty if no dependence is found."""
    cached.restore(weights, training=True)
    modules = cached.module.named_modules()
    batch_norms = [name for name, part in modules if isinstance(part, BATCH_NORM) and part.training]
    with forked(cached.device, user_code=True):
        traced = trace(cached.module)

    suspicion = "" if isinstance(traced, str) else find_batch_mixing(*traced)
    if batch_norms:
        return f"its layer {batch_norms[0]!r} uses batch statistics"

    # An operation along axis 0 is harmless where that axis is time or depth, as in an RNN's hidden state. A trial must
    # therefore confirm what the graph suggests.
    if suspicion and _mixes_examples(cached, weights, x):
        return suspicion
    return ""


def _check_buffers_unchanged(cached: CachedModule, weights: torch.Tensor, x: torch.Tensor) -> None:
    """Reject a model whose forward pass updates a buffer, such as a running mean."""
    cached.restore(weights, training=True)
    buffers = {name: buffer.to_dense().clone() for name, buffer in cached.module.named_buffers()}
    with torch.no_grad(), forked(cached.device, user_code=True):
        cached.module(torch.ones_like(x))

    for name, buffer in cached.module.named_buffers():
        if name in buffers and not torch.equal(buffer.to_dense(), buffers[name]):
            raise ConfigError(
                f"Torch.dp_sgd: the forward of model {name_of(cached.module)} updates buffer {name!r}, which the DP"
                " guarantee does not cover; keep that layer in evaluation mode"
            )


def _mixes_examples(cached: CachedModule, weights: torch.Tensor, x: torch.Tensor) -> bool:
    """Return whether the first example's output changes with the other examples of its batch."""
    with_others_zeroed = torch.cat([x[:1], torch.zeros_like(x[1:])])
    outputs = []
    with torch.no_grad(), forked(cached.device, user_code=True) as seed:
        for batch in (x.clone(), with_others_zeroed):
            cached.restore(weights, training=True)
            seed(0)
            outputs.append(cached.module(batch)[0])

    return not _agree(*outputs)


def select_method(loss: Loss, cached: CachedModule, weights: torch.Tensor, example: Examples, use_loop: bool) -> Method:
    """Return the fastest clipping method that matches the loop, or the loop itself with ``use_loop``.

    Only the shapes and dtypes of ``example`` are read.

    Raises:
        ConfigError: the model or the loss fails on a single example, or keeps state outside the module.
    """

    @disable_tf32()
    def select() -> Method:
        output_shape = cached.output_shape(example.shape)
        cached.restore(weights, training=True)

        objective = Objective(cached, loss, output_shape, perturb_parameters(cached))
        with forked(cached.device, user_code=True) as seed:
            seed(0)
            x, y = _make_trial_batch(objective, example)
            _check_stateless(objective, x, y)
            _check_loss(objective, y)
            return LOOP if use_loop else _find_fast_method(objective, x, y)

    features, targets = example.base
    key = "private method", loss, example.shape, features.dtype, targets.shape[1:], targets.dtype, use_loop
    return cached.steps.get(key, select)


def _synthesize_features(cached: CachedModule, example: Examples) -> torch.Tensor:
    """Return features in [0, 1], which are valid token ids, pixels and arguments of a logarithm."""
    dtype = example.subset(np.arange(0)).x.dtype  # the empty subset reads no example
    zeros = cached.features(np.zeros((_TRIAL_EXAMPLES, *example.shape), dtype))

    values = torch.rand(zeros.shape, generator=torch.Generator().manual_seed(0))
    if not zeros.is_floating_point():
        values = values.round()
    return values.to(zeros)


def _make_trial_batch(objective: Objective, example: Examples) -> tuple[torch.Tensor, torch.Tensor]:
    """Return synthetic examples that the model and the loss accept one at a time: random ones, or else zeros."""
    cached = objective.cached
    targets = example.base[1]
    x = _synthesize_features(cached, example)
    labels: Array = np.zeros((_TRIAL_EXAMPLES, *targets.shape[1:]), targets.dtype)
    zero_labels = cached.targets(objective.loss, example.shape, labels.copy())
    labels[::2] = 1

    try:
        y = cached.targets(objective.loss, example.shape, labels)
        _sum_by_loop(objective, x, y)
    except Exception:  # the forward and the loss are the user's code
        x = torch.zeros_like(x)
        y = zero_labels
    else:
        return x, y

    try:
        _sum_by_loop(objective, x, y)
    except Exception as error:
        cause = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"Torch.dp_sgd runs model {name_of(cached.module)} and loss {objective.loss.name!r} on one example at a time,"
            f" but they fail on an example of zeros ({type(error).__name__}: {cause}); make both accept a batch of size 1"
        ) from error

    return x, y


def _check_stateless(objective: Objective, x: torch.Tensor, y: torch.Tensor) -> None:
    """Reject a model or loss whose gradient for an example depends on the examples that it saw before."""
    # Compute the first example's gradient after each of the other examples. All results must be the same.
    gradients = []
    for other in range(1, len(x)):
        with forked(objective.cached.device, user_code=True):
            LOOP(objective, x[other : other + 1], y[other : other + 1], _TRIAL_BOUND)
        with forked(objective.cached.device, user_code=True):
            gradients.append(LOOP(objective, x[:1], y[:1], _TRIAL_BOUND))

    if not all(_agree(gradients[0], gradient) for gradient in gradients[1:]):
        raise ConfigError(
            f"Torch.dp_sgd: model {name_of(objective.cached.module)} or loss {objective.loss.name!r} is not reproducible: it"
            " changes state outside the module, through which one example could affect the gradient of another; keep that"
            " state in attributes or buffers"
        )


def _check_loss(objective: Objective, y: torch.Tensor) -> None:
    """Reject a loss that has a gradient only for several examples, on which DP-SGD would train with noise alone."""
    if objective.loss.kind != "free":  # a loss of any other kind is known to be defined per example
        return

    output = torch.rand((len(y), *objective.output_shape)).to(objective.weights).requires_grad_()

    def has_gradient(rows: slice) -> bool:
        try:
            value = make_example_loss(objective.loss, objective.output_shape)(output[rows].clone(), y[rows].clone())
            (gradient,) = torch.autograd.grad(value, output)
        except Exception:  # the loss is the user's code
            return False
        return bool(gradient.isfinite().all() and gradient.abs().max() > 1e-6)

    whole_batch = slice(None)
    single_rows = [slice(row, row + 1) for row in range(len(y))]
    if has_gradient(whole_batch) and not any(has_gradient(rows) for rows in single_rows):
        raise ConfigError(
            f"Torch.dp_sgd needs a per-example loss, but {objective.loss.name!r} compares the examples of a batch and has"
            " no gradient for a single one; put the items that it compares into one example"
        )


def _find_fast_method(objective: Objective, x: torch.Tensor, y: torch.Tensor) -> Method:
    """Return the first batched method that agrees with the loop on the trial batch, or else the loop."""
    evaluation = replace(objective, training=False)  # dropout would draw differently in each method
    factories = (
        partial(make_adapter_method, objective),
        partial(make_layer_method, objective, x[:1]),
        partial(make_vmap_method, objective.cached),
    )
    for make_method in factories:
        with suppress(Exception):  # the forward is the user's code: any error in it means that it cannot be batched
            method = make_method()
            if method is None:
                continue

            method(objective, x, y, _TRIAL_BOUND)  # it must also run in training mode without an error

            # Agreement on a gradient of zero would prove nothing.
            expected = _sum_by_loop(evaluation, x, y)
            if expected.any() and _agree(expected, method(evaluation, x, y, _TRIAL_BOUND)):
                return method

    return LOOP


def _sum_by_loop(objective: Objective, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    """Return the sum of the clipped gradients, computed for one example at a time."""
    total = objective.weights.new_zeros(objective.cached.trained_size)
    for row in range(len(x)):
        total += LOOP(objective, x[row : row + 1], y[row : row + 1], _TRIAL_BOUND)
    return total


def _agree(expected: torch.Tensor, actual: torch.Tensor) -> bool:
    """Return whether no element differs by more than ``sqrt(eps)`` times the largest expected magnitude."""
    tolerance = float(torch.finfo(expected.dtype).eps ** 0.5 * expected.nan_to_num().abs().max())
    return torch.allclose(actual, expected, rtol=0.0, atol=tolerance, equal_nan=True)
