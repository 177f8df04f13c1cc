"""The exact delta of the Gaussian mechanism, as an oracle for calibrated noise."""

from __future__ import annotations

import math

from scipy import stats


def gaussian_delta(std: float, epsilon: float) -> float:
    """Return the exact delta of the Gaussian mechanism with sensitivity 1 (Balle and Wang, ICML 2018)."""
    half, shift = 1 / (2 * std), epsilon * std
    return float(stats.norm.cdf(half - shift) - math.exp(epsilon) * stats.norm.cdf(-half - shift))
