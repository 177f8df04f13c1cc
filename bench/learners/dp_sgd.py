"""learners/private: a DP-SGD step against a non-private one, on one thread.

The CNN has two convolutions, two dense layers and 114,314 parameters; a batch has 256 images of 28 x 28. DP-SGD
samples its batch and noise from a secret key. The second network has a layer without a rule for gradient norms, so its
per-sample gradients are materialized.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
from torch import nn

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from bench.work import use_one_thread
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import SGD, DPSGDConfig
from hansa.learners.torch import Torch

BATCH = 256
STEPS = 4


def network() -> nn.Module:
    """Return the network."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(1568, 64),
        nn.ReLU(),
        nn.Linear(64, 10),
    )


def network_without_rule() -> nn.Module:
    """Return the network with an extra layer that has no rule for gradient norms."""
    return nn.Sequential(network(), nn.PReLU())


def measure(size: Size) -> Figures:
    """Measure both networks."""
    use_one_thread()
    return [
        _measure_network(network, size, "learners/private"),
        _measure_network(network_without_rule, size, "learners/private/built"),
    ]


def _measure_network(model: Callable[[], nn.Module], size: Size, name: str) -> Figure:
    batch = size.of(BATCH, 8)
    steps = size.of(STEPS, 1)
    rng = np.random.default_rng(0)
    images = rng.standard_normal((4 * batch, 1, 28, 28), dtype=np.float32)
    data = Examples(images, rng.integers(0, 10, 4 * batch))
    plain = Torch(model=model, optimizer=SGD(0.1), batch_size=batch, steps=steps, engine="sequential")
    private = replace(plain, engine="auto", dp_sgd=DPSGDConfig(1.0))
    start = plain.init(Key.root(0), data)
    key = Key.of_secret(bytes(32))

    one_batch = Examples(images[:batch], data.y[:batch])
    unbounded = replace(private, steps=1, dp_sgd=DPSGDConfig(1e-9, max_grad_norm=1e4))
    plain_delta, private_delta = (
        learner.fit(start, one_batch, LocalWork(), key).delta.array for learner in (replace(plain, steps=1), unbounded)
    )
    if not np.allclose(plain_delta, private_delta, atol=1e-4 * float(np.abs(plain_delta).max())):
        raise Disagreement("DP-SGD without noise or clipping differs from plain SGD")
    seconds = time_interleaved(
        {
            "private": lambda: private.fit(start, data, LocalWork(), key),
            "plain": lambda: plain.fit(start, data, LocalWork(), key),
        },
        size.of(9, 1),
    )
    milli = 1e3 / steps
    return Figure(name, seconds["private"] * milli, "ms/step", "non-private step", seconds["plain"] * milli)
