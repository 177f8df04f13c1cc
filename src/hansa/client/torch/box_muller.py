"""The Box-Muller transform for the noise of DP-SGD in PyTorch, in a script and in the learner ``Torch``."""

from __future__ import annotations

import numpy as np
import torch

from hansa._noise import Floats


def fast_box_muller(first: Floats, second: Floats) -> tuple[Floats, Floats]:
    """Compute :func:`hansa._noise.box_muller` with PyTorch, whose float64 sine and cosine are five times as fast."""
    radius = torch.from_numpy(1.0 - first).log_().numpy()
    radius *= -2.0
    np.sqrt(radius, out=radius)

    angle = torch.from_numpy((2.0 * np.pi) * second)
    cosine = angle.cos().numpy()
    sine = angle.sin_().numpy()
    cosine *= radius
    sine *= radius
    return cosine, sine
