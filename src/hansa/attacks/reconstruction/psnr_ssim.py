"""Reconstruction quality metrics: PSNR and SSIM.

SSIM uses uniform 7 x 7 windows instead of the paper's Gaussian window.

Source: Wang, Bovik, Sheikh and Simoncelli, "Image Quality Assessment: From Error Visibility to Structural Similarity",
IEEE Transactions on Image Processing 13(4), 2004.
"""

from __future__ import annotations

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from hansa.core.tensor import Array

_WINDOW = 7
"""The side of the SSIM window; it shrinks to fit smaller images."""


def psnr(originals: Array, found: Array, span: float = 1.0) -> Array:
    """Return each example's peak signal-to-noise ratio, ``10 log10(span^2 / MSE)`` in dB, shape (examples,).

    An RMS error of ``span / 10`` gives 20 dB, and an exact reconstruction gives infinity.

    >>> psnr(np.zeros((2, 4)), np.full((2, 4), 0.1)).round(6).tolist()
    [20.0, 20.0]

    Args:
        originals, found: the examples and their reconstructions, shape (examples, ...).
        span: the data range: the maximum possible value minus the minimum.
    """
    errors = np.subtract(originals, found, dtype=np.float64).reshape(len(originals), -1)
    mse = np.square(errors).mean(axis=1)
    with np.errstate(divide="ignore"):
        ratios: Array = 10 * np.log10(span**2 / mse)
    return ratios


def ssim(original: Array, found: Array, span: float = 1.0) -> float:
    """Return the mean structural similarity (SSIM) of two images: 1 if identical, near 0 if unrelated.

    Args:
        original, found: the image and its reconstruction, shape (..., height, width).
        span: the data range: the maximum possible value minus the minimum.
    """
    x = np.asarray(original, np.float64)
    y = np.asarray(found, np.float64)
    axes = (-2, -1)
    window = tuple(min(_WINDOW, side) for side in x.shape[-2:])
    x_windows = sliding_window_view(x, window, axis=axes)
    y_windows = sliding_window_view(y, window, axis=axes)

    mu_x = x_windows.mean(axes)
    mu_y = y_windows.mean(axes)
    covariance = (x_windows * y_windows).mean(axes) - mu_x * mu_y

    # The paper's constants, which keep the ratio stable in flat regions.
    c1 = (0.01 * span) ** 2
    c2 = (0.03 * span) ** 2
    numerator = (2 * mu_x * mu_y + c1) * (2 * covariance + c2)
    denominator = (mu_x**2 + mu_y**2 + c1) * (x_windows.var(axes) + y_windows.var(axes) + c2)

    return float((numerator / denominator).mean())


def nearest_to(originals: Array, candidates: Array) -> Array:
    """Return the index of each original's nearest candidate in L2 distance, shape (originals,).

    Args:
        originals: shape (originals, ...).
        candidates: shape (candidates, ...), at least one.
    """
    flat_originals = originals.reshape(len(originals), -1).astype(np.float64)
    flat_candidates = candidates.reshape(len(candidates), -1).astype(np.float64)
    # The originals' own norms are the same for all candidates.
    return (np.square(flat_candidates).sum(1) - 2 * flat_originals @ flat_candidates.T).argmin(1)
