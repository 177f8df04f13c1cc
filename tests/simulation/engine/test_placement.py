"""Where batches run: in a worker only if that pays, and with the same result in any mix."""

from itertools import cycle

import numpy as np
import pytest

import hansa as hs
from hansa.simulation.engine.placement import Placement
from hansa.simulation.workers.pool import WorkerPool

SHOULD_OFFLOAD = Placement.should_offload  # conftest replaces it once the tests run
X = np.random.default_rng(0).normal(size=(200, 3))
DATA = hs.data.arrays(X, (X[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=14)
PLAN = hs.Plan(hs.FedAvg(rounds=3, cohort=13), hs.learners.Softmax())


def test_only_slow_batches_with_company_are_offloaded():
    placement = Placement()
    assert SHOULD_OFFLOAD(placement, "fit", 100, is_alone=False)
    placement.record("fit", 100, 0.05)
    assert SHOULD_OFFLOAD(placement, "fit", 100, is_alone=False)
    assert not SHOULD_OFFLOAD(placement, "fit", 100, is_alone=True)
    assert not SHOULD_OFFLOAD(placement, "fit", 1, is_alone=False)
    placement.record("fit", 100, 0.001)
    assert not SHOULD_OFFLOAD(placement, "fit", 100, is_alone=False)
    assert SHOULD_OFFLOAD(placement, "evaluate", 100, is_alone=False)
    for _ in range(8):
        placement.record("fit", 100, 0.05)
    assert SHOULD_OFFLOAD(placement, "fit", 100, is_alone=False)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"record": ["server"]}], ids=["vectorized", "coroutines"])
def test_a_cohort_of_one_batch_stays_in_the_process(monkeypatch, settings):
    submitted = []
    monkeypatch.setattr(Placement, "should_offload", SHOULD_OFFLOAD)
    monkeypatch.setattr(WorkerPool, "submit", lambda pool, batch: submitted.append(batch))
    hs.simulate(PLAN, DATA, workers=2, **settings)
    assert not submitted


@pytest.mark.slow
@pytest.mark.parametrize("pattern", [(True, False), (True, True, True, False, False)])
def test_any_mix_of_local_and_offloaded_batches_gives_the_same_bits(monkeypatch, pattern):
    choices, recorded = cycle(pattern), []
    monkeypatch.setattr(hs.learners.Softmax, "clients_per_batch", lambda learner, params: 2)
    expected = hs.simulate(PLAN, DATA, digest=True)
    monkeypatch.setattr(Placement, "should_offload", lambda *_: next(choices))
    monkeypatch.setattr(Placement, "record", lambda placement, method, calls, seconds: recorded.append(seconds))
    actual = hs.simulate(PLAN, DATA, digest=True, workers=2)
    assert actual.params.flat.tobytes() == expected.params.flat.tobytes()
    assert actual.log.digest() == expected.log.digest()
    assert min(recorded) > 0
