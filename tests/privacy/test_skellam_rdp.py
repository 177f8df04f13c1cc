"""The exact Rényi divergence of Skellam noise is below the published bound, and that is below the accountant's curve."""

import numpy as np
import pytest
from scipy.special import logsumexp

from hansa.core.privacy.events import SkellamEvent
from hansa.privacy.accountant import divergences

ORDERS = (2, 3, 8, 64, 512)


def exact_divergence(variance, shift, order):
    reach = int(40 * variance**0.5) + 3 * order * shift + 200
    # P(k) is proportional to the Bessel function I_k(variance), which underflows; I_k / I_(k-1) does not.
    ratios = [0.0]
    for k in range(2 * reach, 0, -1):
        ratios.append(1 / (2 * k / variance + ratios[-1]))
    half = np.cumsum(np.log(ratios[::-1][:reach]))
    log_pmf = np.concatenate([half[::-1], [0.0], half])
    log_pmf -= logsumexp(log_pmf)
    return logsumexp(order * log_pmf[:-shift] + (1 - order) * log_pmf[shift:]) / (order - 1)


@pytest.mark.parametrize("std", [8, 40, 200])
@pytest.mark.parametrize("shift", [1, 2, 8])
def test_exact_divergence_is_below_both_bounds(std, shift):
    mu, curve = std**2, divergences(SkellamEvent(std / shift, shift, rdp_only=True), ORDERS)
    for order, accounted in zip(ORDERS, curve, strict=True):
        gaussian = order * shift**2 / (2 * mu)
        published = gaussian + min(((2 * order - 1) * shift**2 + 6 * shift) / (4 * mu**2), 3 * shift / (2 * mu))
        exact = exact_divergence(mu, shift, order)
        assert exact <= published <= accounted
        if order * shift <= std:
            assert exact == pytest.approx(gaussian, rel=0.01)
