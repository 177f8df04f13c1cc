"""Evaluation, inference and partial backpropagation for a fixed dense network.

The functions of :mod:`~hansa.learners.numpy.network` work on a stack of parties' models. Here there is a single model,
so ``[None]`` adds that leading axis to the arguments, and ``[0]`` removes it from the results. In every function,
``name`` identifies the learner in errors.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import Metrics
from hansa.core.model import bends
from hansa.core.params import Params
from hansa.core.tensor import Array, sigmoid
from hansa.errors import ConfigError, DataError
from hansa.learners import survival
from hansa.learners.metrics import Metric, average_known_labels, bind_weights, measure, probabilities
from hansa.learners.numpy import inputs
from hansa.learners.numpy.batches import Pool
from hansa.learners.numpy.network import Network, backward, backward_from_features, forward, loss_and_grad
from hansa.learners.training.minibatches import join_batches

_EVAL_BATCH_SIZE = 8192
"""The number of examples per forward pass."""


def evaluate_parties(
    name: str,
    network: Network,
    params: Params,
    datas: Sequence[Examples],
    metrics: Mapping[str, Metric] | None = None,
    *,
    non_negative: bool = False,
) -> list[Metrics]:
    """Return each party's loss and metrics on its local examples.

    ``metrics`` defaults to accuracy for classification, and to MSE and MAE for regression. With ``non_negative``, a
    negative output counts as 0.
    """
    if not datas:
        return []

    pool = inputs.pool(name, network, datas)
    if not all(len(rows) for rows in pool.rows):
        raise DataError(f"{name} has no examples to evaluate on; exclude parties with an empty test set")

    # All parties' examples are evaluated together, one party after another, and the results are then split by party.
    per_example, scores = _evaluate_examples(
        name, network, params, pool, keep_scores=bool(metrics), non_negative=non_negative
    )
    if pool.weights is not None:
        # Class weights apply only to the loss, whereas sample weights apply to both rows.
        per_example *= np.stack([np.concatenate(pool.weights), _concatenate_sample_weights(datas)])

    sizes = np.array([len(rows) for rows in pool.rows])
    ends = np.cumsum(sizes)
    means = np.add.reduceat(per_example, ends - sizes, axis=1) / sizes
    if not np.isfinite(means).all():
        inputs.check_finite(name, pool)

    is_regression = network.loss == "mse"
    if metrics is None:
        if is_regression:
            return [{"loss": loss, "mse": loss, "mae": mae} for loss, mae in means.T.tolist()]
        return [{"loss": loss, "accuracy": accuracy} for loss, accuracy in means.T.tolist()]

    if scores:
        scores_by_party = np.split(np.concatenate(scores), ends[:-1])
    else:
        scores_by_party = [np.zeros(0)] * len(sizes)

    results: list[Metrics] = []
    for loss, data, rows, party_scores in zip(means[0].tolist(), datas, pool.rows, scores_by_party, strict=True):
        if network.loss == "survival":
            times = survival.censor_at_horizon(pool.y[rows], network.widths[-1])
            weighted = metrics if data.weights is None else bind_weights(metrics, data.weights)
            party_metrics = measure(weighted, times, party_scores, numbers=True)
        else:
            party_metrics = _compute_metrics(metrics, pool.y[rows], party_scores, is_regression)
        results.append({"loss": loss, **party_metrics})

    return results


def _evaluate_examples(
    name: str, network: Network, params: Params, pool: Pool, keep_scores: bool, non_negative: bool
) -> tuple[Array, list[Array]]:
    """Evaluate every example of a pool, in batches.

    Returns:
        A float64 array of shape (2, examples), with each example's loss and its default metric (the absolute error, or
        the share of correct labels); and the scores of each batch, as the metrics read them, or none without ``keep_scores``.
    """
    layers = network.layers(params.flat[None])
    all_rows = np.concatenate(pool.rows)

    batches = []
    scores = []
    with np.errstate(over="ignore", invalid="ignore"):
        for start in range(0, len(all_rows), _EVAL_BATCH_SIZE):
            rows = all_rows[start : start + _EVAL_BATCH_SIZE]
            x = pool.x[rows].astype(params.flat.dtype, copy=False)
            if not np.isfinite(x).all():
                inputs.check_finite(name, pool)

            output = forward(network, layers, x[None])[-1]
            if non_negative:
                output = np.maximum(output, 0)

            # The scores come first, because computing the loss overwrites the output.
            if keep_scores:
                scores.append(_convert_to_scores(network, output[0]))
            batches.append(_measure(network, output, pool.y[rows]))

    return np.concatenate(batches, axis=1), scores


def _convert_to_scores(network: Network, output: Array) -> Array:
    """Return a copy of the outputs in the form that the metrics read."""
    if network.loss == "cross_entropy":
        return probabilities(output)
    if network.loss == "survival":
        return survival.compute_risks(output)

    numbers = output.astype(np.float64)
    return sigmoid(numbers) if network.loss == "logistic" else numbers


def _concatenate_sample_weights(datas: Sequence[Examples]) -> Array:
    """Return the normalized sample weights of all parties' examples; a party without weights has ones."""
    parts = []
    for data in datas:
        weights = data.normalized_weights()
        parts.append(np.ones(len(data)) if weights is None else weights)

    return np.concatenate(parts)


def _compute_metrics(
    metrics: Mapping[str, Metric], target: Array, score: Array, is_regression: bool
) -> dict[str, float]:
    """Return one party's configured metrics. They read a single regression output as a vector."""
    if is_regression and target.shape[1] == 1:
        target = target[:, 0]
        score = score[:, 0]
    return measure(metrics, target, score, numbers=is_regression)


def _measure(network: Network, output: Array, target: Array) -> Array:
    """Return a batch's losses and default metrics, shape (2, n), and overwrite ``output``, of shape (1, n, outputs)."""
    if network.loss == "mse":
        default_metric = np.abs(output[0] - target).mean(axis=1)
    elif network.loss == "logistic":
        default_metric = average_known_labels((output[0] > 0) == (target == 1), target)
    elif network.loss == "survival":  # its metric compares the rows with each other
        default_metric = np.zeros(len(target))
    else:
        default_metric = output[0].argmax(axis=1) == target

    losses, _ = loss_and_grad(network.loss, output, target[None])
    return np.stack([losses[0].astype(np.float64), default_metric.astype(np.float64)])


def outputs(name: str, network: Network, params: Params, x: Array) -> list[Array]:
    """Return the input of each layer and the network's output, for features (n, ...)."""
    features = inputs.features(name, network, x).astype(params.flat.dtype, copy=False)
    with np.errstate(over="ignore", invalid="ignore"):
        return [value[0] for value in forward(network, network.layers(params.flat[None]), features[None])]


def predict(name: str, network: Network, params: Params, x: Array) -> Array:
    """Return the network's output, in batches so that the hidden layers of only one are in memory."""
    starts = range(0, max(len(x), 1), _EVAL_BATCH_SIZE)
    batches = (outputs(name, network, params, x[start : start + _EVAL_BATCH_SIZE])[-1] for start in starts)
    return join_batches(batches, len(x))


def backpropagate(name: str, network: Network, params: Params, x: Array, grad_output: Array) -> tuple[Array, Array]:
    """Backpropagate an output gradient; return the gradients with respect to the parameters and ``x``."""
    *layer_inputs, output = outputs(name, network, params, x)
    if grad_output.shape != output.shape:
        raise ConfigError(
            f"{name}: the output gradient has shape {grad_output.shape}, but the output has shape {output.shape}"
        )

    layers = network.layers(params.flat[None])
    grad = np.empty_like(params.flat)
    activations = [value[None] for value in layer_inputs]
    first_layer_grad = backward(
        network, layers, network.layers(grad[None]), activations, grad_output[None].astype(grad.dtype, copy=False)
    )

    grad_x, grad_bends = np.hsplit((first_layer_grad @ layers[0].weight)[0], [network.n_features])
    bent = list(network.bends)
    grad_x[:, bent] += bends.SCALE * np.sign(layer_inputs[0][:, bent]) * grad_bends
    return grad, grad_x.reshape(x.shape)


def backpropagate_features(name: str, network: Network, params: Params, x: Array, grad_features: Array) -> Array:
    """Backpropagate a gradient from the last layer's input; return the gradient with respect to the parameters."""
    features = inputs.features(name, network, x).astype(params.flat.dtype, copy=False)
    with np.errstate(over="ignore", invalid="ignore"):
        return backward_from_features(network, params.flat, features[None], grad_features)


def mean_loss_and_grad(name: str, network: Network, output: Array, y: Array) -> tuple[float, Array]:
    """Return the mean loss of ``output``, shape (n, outputs), against ``y``, and its gradient with respect to ``output``."""
    target = inputs.targets(name, network, y, None)
    losses, grad_output = loss_and_grad(network.loss, np.array(output[None]), target[None])
    if network.class_weights is not None:
        factors = inputs.class_factors(network, target).astype(output.dtype)
        losses = losses * factors
        grad_output = grad_output * factors[:, None]

    return float(losses.mean(dtype=np.float64)), grad_output[0] / output.dtype.type(len(output))
