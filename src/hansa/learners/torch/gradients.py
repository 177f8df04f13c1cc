"""Gradients of a fixed PyTorch model: of its loss, of its representation, and of one segment in split learning."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.activations import choose_batch_size
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.step.autograd import differentiate
from hansa.learners.torch.evaluation import can_hold_outputs, iter_batches
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.growing_tensor import GrowingTensor
from hansa.learners.torch.losses.named import Loss, count_terms
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.module import CachedModule, array_of, tensor_of
from hansa.learners.torch.model.representation import capture_representation, find_last_layers
from hansa.learners.training.minibatches import join_batches


def compute_gradient(config: TrainConfig, cached: CachedModule, loss: Loss, data: Examples) -> Array:
    """Return the gradient of the evaluation loss on ``data`` with respect to the trainable parameters."""
    fits_one_batch = len(data) <= min(config.batch_size, config.evaluation_batch_size or config.batch_size)
    size = max(1, len(data)) if fits_one_batch else choose_batch_size(config, cached, data.shape, backward=True)
    cached.set_training(False)

    total = torch.zeros(cached.trained_size, dtype=cached.loss_dtype, device=cached.device)
    with (
        forked(cached.device, cached.runs_user_code or loss.each is None) as seed,
        allow_rnn_backward(cached.module, cached.device),
    ):
        if loss.each is None and size < len(data) and can_hold_outputs(cached, [data]):
            # The loss need not be a mean over examples, so differentiate it once, with respect to all outputs.
            start = cached.flat.clone()
            outputs = GrowingTensor()
            targets = GrowingTensor()
            with torch.no_grad():
                for x, y in iter_batches(cached, loss, [data], size, seed):
                    outputs.append(cached.module(x))
                    targets.append(y)

            output = outputs.get().to(cached.loss_dtype).requires_grad_()
            output_grads = torch.split(torch.autograd.grad(loss.mean(output, targets.get()), output)[0], size)
            cached.load(start)
            for (x, _), output_grad in zip(iter_batches(cached, loss, [data], size, seed), output_grads, strict=True):
                total += _backpropagate(cached.module(x).to(cached.loss_dtype), cached.trained, output_grad)

            return array_of(total)

        terms = 0.0
        for x, y in iter_batches(cached, loss, [data], size, seed):
            count = count_terms(loss, y)
            if count:
                share = 1.0 if loss.is_sum else count / len(data)
                total += _backpropagate(loss.mean(cached.module(x).to(cached.loss_dtype), y) * share, cached.trained)
                terms += count

    return array_of(total if loss.is_sum or terms in (0, len(data)) else total * (len(data) / terms))


def compute_representation(config: TrainConfig, cached: CachedModule, x: Array) -> Array:
    """Return the input of the loaded model's last layer in evaluation, shape (n, width)."""
    size = choose_batch_size(config, cached, x.shape[1:])
    cached.set_training(False)

    with torch.no_grad(), forked(cached.device, cached.runs_user_code) as seed:
        seed(0)
        starts = range(0, max(len(x), 1), size)
        return join_batches((array_of(_represent(config, cached, x[first : first + size])) for first in starts), len(x))


def backpropagate_representation(config: TrainConfig, cached: CachedModule, x: Array, output_grad: Array) -> Array:
    """Return the gradient of ``(representation * output_grad).sum()`` with respect to the trainable parameters."""
    size = choose_batch_size(config, cached, x.shape[1:], backward=True)
    cached.set_training(False)

    total = torch.zeros(cached.trained_size, dtype=cached.loss_dtype, device=cached.device)
    with forked(cached.device, cached.runs_user_code) as seed, allow_rnn_backward(cached.module, cached.device):
        seed(0)
        for first in range(0, len(x), size):
            features = _represent(config, cached, x[first : first + size])
            if features.requires_grad:  # it does not if nothing before the last layer is trained
                cotangent = tensor_of(output_grad[first : first + size]).to(features)
                total += _backpropagate(features, cached.trained, cotangent)

    return array_of(total)


def _represent(config: TrainConfig, cached: CachedModule, x: Array) -> torch.Tensor:
    """Return the input of the last layer for one batch.

    Raises:
        ConfigError: that layer is not linear, or has no part in the output.
    """
    features = cached.features(x)
    few_examples = features[:2]  # a trace keeps all activations
    layers = find_last_layers(cached, few_examples, lambda: cached.module(few_examples))

    with capture_representation(cached, layers) as get_representation, config.make_autocast():
        cached.module(features)

    return get_representation()


def forward_segment(config: TrainConfig, cached: CachedModule, x: torch.Tensor, rng: Key) -> torch.Tensor:
    """Return the loaded model's outputs as in training, with its randomness drawn from ``rng``.

    Raises:
        ConfigError: the model has running statistics.
    """
    if cached.trained_size < cached.layout.size:
        raise ConfigError(
            f"model {type(cached.module).__name__} has running statistics, which split learning does not support;"
            f" use GroupNorm or LayerNorm instead of BatchNorm"
        )

    cached.output_shape(tuple(x.shape[1:]))
    cached.set_training(True)

    with forked(cached.device, cached.runs_user_code) as seed, allow_rnn_backward(cached.module, cached.device):
        seed(seed_from(rng.child("torch")))
        with config.make_autocast():
            output: torch.Tensor = cached.module(x)

    return output.to(cached.loss_dtype)


def backward_segment(
    config: TrainConfig, cached: CachedModule, x: Array, output_grad: Array, rng: Key
) -> tuple[Array, Array | None]:
    """Return the gradients with respect to the trainable parameters and ``x``; None for integer inputs.

    ``output_grad`` is the gradient with respect to the output of :func:`forward_segment`.
    """
    features = cached.features(x).detach()
    leaves = [*cached.trained, *([features.requires_grad_()] if features.is_floating_point() else [])]
    output = forward_segment(config, cached, features, rng)
    if output_grad.shape != output.shape:
        raise ConfigError(
            f"the output gradient has shape {output_grad.shape}, but the output has shape {tuple(output.shape)}"
        )

    grads = differentiate(output, leaves, tensor_of(output_grad).to(output))
    flat_grad = torch.cat([part.reshape(-1) for part in grads[: len(cached.trained)]])
    return array_of(flat_grad), array_of(grads[-1]) if features.requires_grad else None


def _backpropagate(
    output: torch.Tensor, parameters: Sequence[torch.Tensor], output_grad: torch.Tensor | None = None
) -> torch.Tensor:
    grads = differentiate(output, parameters, output_grad)
    return torch.cat([part.reshape(-1) for part in grads])
