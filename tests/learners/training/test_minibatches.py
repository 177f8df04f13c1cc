"""The batches of many parties at once equal those of each party alone."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners.training.minibatches import Minibatches, batches, concatenate_batches, minibatches

WIDTH = 8


@st.composite
def schedules(draw: st.DrawFn) -> Minibatches:
    work = LocalWork(steps=draw(st.integers(0, 9)), batches_per_step=draw(st.none() | st.integers(1, 3)))
    examples = draw(st.integers(1, 20))
    batch_size = draw(st.integers(1, WIDTH))
    return minibatches(examples, work, batch_size=batch_size, epochs=1, steps=None, drop_last=draw(st.booleans()))


@given(st.lists(schedules(), min_size=1, max_size=4))
def test_concatenated_batches_are_those_of_each_party(cohort: list[Minibatches]) -> None:
    rngs = [Key.root(party) for party in range(len(cohort))]
    expected = [batch for schedule, rng in zip(cohort, rngs, strict=True) for batch in batches(schedule, rng)]

    indices, sizes = concatenate_batches(cohort, rngs, WIDTH)

    assert indices.shape == (len(expected), WIDTH)
    for row, size, batch in zip(indices, sizes, expected, strict=True):
        np.testing.assert_array_equal(row[:size], batch)
        assert (row[size:] == batch[0]).all()
