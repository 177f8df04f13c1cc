"""The check of a round's sum."""

from itertools import count

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.aggregation import helper_sum
from hansa.core.tensor import Tensor
from hansa.errors import RunError
from hansa.fleet.protocols import messages
from hansa.fleet.protocols.settings import FleetTerms
from hansa.fleet.protocols.sum_check import bound_sum_norm
from hansa.privacy import BLT, Banded, Tree
from hansa.simulation.simulate import try_simulate
from hansa.testing.interception import tampered
from tests.fleet.protocols.simulated_fleet import LEARNER, make_devices, make_fleet, simulate


def swap_bytes(rounds):
    """Garble one device's reports. They reach the sum only without ``verify_norms``."""

    def swap(sender, to, message):
        if isinstance(message, messages.DeviceReport) and sender == "phone-0" and message.round in rounds:
            return replace(message, masked=Tensor(message.masked.array.byteswap()))
        return message

    return swap


@pytest.mark.slow
def test_a_round_with_a_garbled_report_is_discarded_with_an_alert():
    plan = hs.Plan(tampered(make_fleet(rounds=3, verify_norms=False), swap_bytes({2})), LEARNER)
    run = simulate(plan, make_devices(4, features=50))
    _, first, second, third = run.history

    assert second.metrics["sum_discarded"] == 1 and "alert" in second.note
    assert "contributors" not in second.metrics and np.abs(run.params.flat).max() < 10
    assert "sum_discarded" not in first.metrics | third.metrics


def test_a_run_without_a_usable_sum_fails():
    protocol = tampered(make_fleet(rounds=1, differential_privacy=False, verify_norms=False), swap_bytes({1}))
    error = try_simulate(hs.Plan(protocol, LEARNER), make_devices(4, features=50)).error
    assert isinstance(error, RunError) and "norm" in str(error)


@pytest.mark.parametrize("correlation", [BLT(8), Banded(8), Tree(16)], ids=str)
@pytest.mark.parametrize("gap", [1, 5])
def test_correlated_noise_stays_within_the_bound_but_not_far_below_it(correlation, gap):
    size = 5000
    aggregation = hs.clip(1.0) | helper_sum() | hs.dp_ftrl(3.0, correlation)
    terms = FleetTerms.of(make_fleet(rounds=40, min_separation=8), aggregation)
    rng = np.random.default_rng(1)
    normals = (rng.standard_normal(size) for _ in count())

    state = {}
    total = np.zeros(size)
    for round in range(1, 41):
        noise, state = correlation.step(normals, round, state)
        total += 3.0 * noise
        if round % gap == 0:
            assert 0.3 < np.linalg.norm(total) / bound_sum_norm(terms, 0, size, round, round - gap) < 1
            total[:] = 0
