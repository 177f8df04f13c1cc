"""Pace steering brings a simulated population of any size to the target rate."""

import heapq

import numpy as np
import pytest

from hansa.fleet.gateway.pace_steering import Pacer


@pytest.mark.parametrize("n_devices", [300, 3000])
def test_check_in_rate_settles_at_the_target(n_devices: int) -> None:
    target_rate = 20.0
    period = n_devices / target_rate
    pacer = Pacer(min_delay=1, max_delay=3600, draw_uniform=np.random.default_rng(0).random)

    returns = [0.0] * n_devices  # all begin together, as after a push notification
    times = []
    while returns[0] < 8 * period:
        now = returns[0]
        times.append(now)
        heapq.heapreplace(returns, now + pacer.schedule(now, target_rate))

    counts, _ = np.histogram(times, bins=8, range=(4 * period, 8 * period))
    np.testing.assert_allclose(counts / (period / 2), target_rate, rtol=0.25)


def test_delays_are_jittered_within_their_bounds() -> None:
    pacer = Pacer(min_delay=2, max_delay=90, draw_uniform=np.random.default_rng(0).random)
    sparse = [pacer.schedule(now, target_rate=10) for now in range(200)]
    resting = [pacer.schedule(now, target_rate=10, useless_for=1e9) for now in range(200, 400)]

    assert min(sparse) == 2 < max(sparse) <= 3
    assert 30 <= min(resting) < 35 and 85 < max(resting) <= 90
