"""The batched NumPy engine reads the minibatches that each party would read alone."""

import numpy as np
import pytest

from hansa.core.rng import Key
from hansa.learners.numpy import batches as lockstep
from hansa.learners.training.minibatches import Minibatches, batches


@pytest.mark.parametrize("entries_per_window", [1, 2**16])
def test_each_party_gets_its_own_minibatches(monkeypatch, entries_per_window):
    monkeypatch.setattr(lockstep, "_ENTRIES_PER_WINDOW", entries_per_window)
    schedules = [
        Minibatches(examples=7, batch=3, per_epoch=3, steps=20),
        Minibatches(examples=33, batch=4, per_epoch=9, steps=18),
        Minibatches(examples=9, batch=2, per_epoch=5, steps=11, resamples=True),
    ]
    keys = [Key.root(party) for party in range(3)]
    rows = np.split(np.arange(1, 50), [7, 40])

    steps = lockstep.LockstepBatches(
        lockstep.Pool(np.arange(50.0)[:, None], np.arange(50), rows),
        keys,
        batch_sizes=np.array([schedule.batch for schedule in schedules]),
        steps=np.array([schedule.steps for schedule in schedules]),
        steps_per_order=np.array([schedule.per_order for schedule in schedules]),
        dtype=np.dtype(np.float32),
    )
    features = [batch.x[:, :, 0] for batch in steps]

    for party, schedule in enumerate(schedules):
        expected = [rows[party][indices].tolist() for indices in batches(schedule, keys[party])]
        assert [x[party][x[party] > 0].tolist() for x in features if len(x) > party] == expected
        assert steps.examples_seen[party] == schedule.total_examples
