"""The Flax models of ``learners/jax``. Each takes the 64 pixels of a digit, and returns ten logits."""

from __future__ import annotations

from typing import Any

from flax import linen


def logistic() -> linen.Module:
    """Return a softmax regression of 650 parameters."""
    return linen.Dense(10)


def small_mlp() -> linen.Module:
    """Return an MLP of 9,610 parameters."""
    return linen.Sequential([linen.Dense(128), linen.relu, linen.Dense(10)])


def mlp() -> linen.Module:
    """Return an MLP of 1,606,390 parameters."""
    return linen.Sequential([linen.Dense(1230), linen.relu, linen.Dense(1230), linen.relu, linen.Dense(10)])


class CNN(linen.Module):
    """Convolutions of 16 and 32 channels, a pool and a dense layer of 180: 98,950 parameters."""

    @linen.compact
    def __call__(self, x: Any) -> Any:
        """Return the logits."""
        hidden = linen.relu(linen.Conv(16, (3, 3))(x.reshape(-1, 8, 8, 1)))
        hidden = linen.relu(linen.Conv(32, (3, 3))(hidden))
        hidden = linen.max_pool(hidden, (2, 2), (2, 2)).reshape(len(x), -1)
        return linen.Dense(10)(linen.relu(linen.Dense(180)(hidden)))


class GRU(linen.Module):
    """A GRU of 64 units over the rows of the image: 14,730 parameters."""

    @linen.compact
    def __call__(self, x: Any) -> Any:
        """Return the logits."""
        states = linen.RNN(linen.GRUCell(64))(x.reshape(-1, 8, 8))
        return linen.Dense(10)(states[:, -1])
