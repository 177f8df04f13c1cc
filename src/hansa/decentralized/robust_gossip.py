"""Byzantine-robust gossip: ClippedGossip and nearest-neighbour averaging.

    ClippedGossip   x_i <- x_i + sum_j W_ij clip(x_j - x_i, radius)
    NNA             x_i <- the mean of x_i and all but the f farthest neighbours' models

Sources: He, Karimireddy and Jaggi, "Byzantine-Robust Decentralized Learning via ClippedGossip", 2022, arXiv:2202.01545;
Farhadkhani, Guerraoui, Gupta, Hoang, Pinot and Stephan, "Robust Collaborative Learning with Linear Gradient Overhead",
ICML 2023 (MoNNA).
"""

from __future__ import annotations

from collections.abc import Mapping

from hansa.core.tensor import Array, Tensor


def clipped_gossip(
    local: Array, neighbours: Mapping[str, Array], weights: Mapping[str, float], radius: float, n_trainable: int
) -> Array:
    """Take one ClippedGossip step: move towards each neighbour by its weight, clipping differences to ``radius``.

    >>> import numpy as np
    >>> clipped_gossip(np.zeros(1), {"a": np.ones(1), "b": np.array([1e9])}, {"a": 0.25, "b": 0.25}, 2.0, 1).tolist()
    [0.75]

    Args:
        local: the peer's model, shape (size,).
        neighbours: its neighbours' models.
        weights: their mixing weights.
        radius: the L2 clip norm of each difference.
        n_trainable: the number of leading elements that the norm covers.
    """
    mixed = local.copy()
    for name, model in neighbours.items():
        difference = model - local
        norm = Tensor(difference).norm(n_trainable)
        clip_factor = min(1.0, radius / norm) if norm else 1.0
        difference *= difference.dtype.type(weights[name] * clip_factor)
        mixed += difference

    return mixed


def nearest_mean(local: Array, neighbours: Mapping[str, Array], byzantine: int, n_trainable: int) -> Array:
    """Average the peer's model with all but the ``byzantine`` farthest of its neighbours' models.

    >>> import numpy as np
    >>> nearest_mean(np.zeros(1), {"a": np.ones(1), "b": np.array([1e9])}, 1, 1).tolist()
    [0.5]

    Args:
        local: the peer's model, shape (size,).
        neighbours: its neighbours' models.
        byzantine: the number of Byzantine neighbours to tolerate.
        n_trainable: the number of leading elements that distances cover.
    """
    distances = {name: Tensor(model - local).norm(n_trainable) for name, model in neighbours.items()}
    n_kept = max(0, len(distances) - byzantine)
    nearest = sorted(distances, key=lambda name: distances[name])[:n_kept]
    total = local.copy()
    for name in neighbours:  # sum in peer order, so that rounding does not depend on the ranking
        if name in nearest:
            total += neighbours[name]

    total *= total.dtype.type(1 / (1 + len(nearest)))
    return total
