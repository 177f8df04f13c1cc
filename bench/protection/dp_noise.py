"""aggregation/noise: clipping and DP noise on a million values: Gaussian, distributed Skellam and DP-FTRL (BLT).

The baseline is clipping plus one pass of Gaussian samples from the CSPRNG.

learners/secure_noise: the noise of one DP-SGD step, in a script and in a managed learner.
"""

from __future__ import annotations

from itertools import count

import numpy as np

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa._noise import SecretStream, add_normal_noise
from hansa.aggregation.clipping import clip_update
from hansa.aggregation.dp.distributed import round_conditionally
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.crypto.primitives.prg import subkey
from hansa.privacy import BLT
from hansa.privacy.discrete_sampling import skellam
from hansa.privacy.secure_sampling import add_gaussian_noise, add_noise_on_grid, normal

LENGTH = 1_000_000
RESNET_WEIGHTS = 11_000_000
KEY = bytes(32)
STEPS = 4000.0


def measure(size: Size) -> Figures:
    """Measure the three kinds of noise."""
    length = size.of(LENGTH, 1000)
    update = Update(Tensor(np.random.default_rng(0).normal(size=length).astype(np.float32)), 1.0, {})
    correlation = BLT(20)
    _, state = correlation.step((normal(subkey(KEY, "draw", number), length) for number in count()), 1, {})

    def clip() -> Array:
        return clip_update(update, 1.0).update.delta.array

    def central() -> Array:
        return add_gaussian_noise(clip(), 1.0, KEY)

    def distributed() -> Array:
        codes, limit = round_conditionally(clip().astype(np.float64) * STEPS, STEPS, KEY)
        return codes + skellam(KEY, length, limit**2 / 10)

    def correlated() -> Array:
        noise, _ = correlation.step(iter([normal(KEY, length)]), 2, state)
        return add_noise_on_grid(clip(), 1.0, noise)

    def baseline() -> None:
        clip()
        normal(KEY, length)

    if abs((central() - clip()).std() - 1) > 4 / length**0.5:
        raise Disagreement("the added noise does not have the standard deviation 1")

    seconds = time_interleaved(
        {"central": central, "distributed": distributed, "correlated": correlated, "least": baseline}, size.of(9, 1)
    )
    reference = "clipping and Gaussian sampling"

    return [
        Figure(name, seconds[kind] * 1e3, "ms", reference, seconds["least"] * 1e3)
        for name, kind in (
            ("aggregation/noise", "central"),
            ("aggregation/noise/distributed", "distributed"),
            ("aggregation/noise/correlated", "correlated"),
        )
    ]


def measure_dp_sgd(size: Size) -> Figures:
    """Measure the noise of one DP-SGD step on as many weights as ResNet-18 has, against ``torch.randn``."""
    import torch

    from hansa.client.round_spec import PrivateSpec
    from hansa.client.torch.private_round import PrivateRound

    length = size.of(RESNET_WEIGHTS, 100_000)
    total = torch.zeros(length)
    sums = list(total.chunk(62))
    spec = PrivateSpec(noise_multiplier=1.0, max_grad_norm=1.0, sample_rate=0.1, steps=1, examples=100, key=KEY.hex())
    functions = {
        "script": lambda: PrivateRound(spec).add_noise(sums),
        "shake": lambda: add_normal_noise(total.numpy().copy(), 1.0, SecretStream(KEY, uses_aes=False)),
        "managed": lambda: add_gaussian_noise(total.numpy(), 1.0, KEY),
    }

    if abs(float(torch.cat(PrivateRound(spec).add_noise(sums)).std()) - 1) > 0.02:
        raise Disagreement("the noise does not have the plan's standard deviation")

    seconds = time_interleaved({**functions, "randn": lambda: torch.randn(length)}, size.of(9, 1))
    return [
        Figure(f"learners/secure_noise/{kind}", seconds[kind] * 1e3, "ms", "torch.randn", seconds["randn"] * 1e3)
        for kind in functions
    ]
