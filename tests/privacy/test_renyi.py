"""The closed forms of Rényi DP equal the library's results in every digit, so that calibrated noise does not change."""

import pytest

from hansa.privacy.accountant import INTEGER_ORDERS
from hansa.privacy.renyi import compute_gaussian_divergences, convert_to_epsilon

pytestmark = pytest.mark.slow


def test_closed_forms_equal_dp_accounting():
    dp = pytest.importorskip("dp_accounting")

    for multiplier in (0.0, 0.013, 0.7, 1.1, 4.83, 313.7, 1e7):
        accountant = dp.rdp.RdpAccountant(INTEGER_ORDERS).compose(dp.GaussianDpEvent(multiplier))
        divergences = compute_gaussian_divergences(multiplier, INTEGER_ORDERS)
        assert divergences == tuple(accountant.rdp)

        for releases in (1, 10, 3001):
            curve = [releases * divergence for divergence in divergences]
            for delta in (1e-14, 1e-5, 0.3):
                expected, _ = dp.rdp.compute_epsilon(INTEGER_ORDERS, curve, delta)
                assert convert_to_epsilon(INTEGER_ORDERS, curve, delta) == expected
