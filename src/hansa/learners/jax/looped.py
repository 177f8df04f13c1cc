"""The looped engine: one compiled call that loops over a cohort's parties, and over each party's steps.

It suits cheap steps, which would otherwise cost less than their calls. The parties train one after another, because
``vmap`` over them would pad each to the steps of the largest, and hold all their models at once.

A compiled loop needs fixed shapes, so each batch is padded to one of a few widths. The other inputs are padded to a few
shapes too, so that cohorts of different clients share one compilation.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import jax
import jax.numpy as jnp
import numpy as np

from hansa.core.params import Layout
from hansa.core.tensor import Array
from hansa.learners.jax.cohort import Cohort, Pool, Steps, Trained
from hansa.learners.jax.step import Party, State, Tensors, make_state, take_step
from hansa.learners.jax.training import Traced, TrainConfig, bucket_size

_MIN_TABLE_ROWS: Final = 2**14
"""All cohorts whose batches have fewer rows in total get tables of steps of one shape, and so share their compiled loop."""
COMPILER_OPTIONS: Final = {"xla_disable_hlo_passes": "cpu-parallel-task-assigner"}
"""Keeps each fused kernel of a loop on one thread; matrix products still use several.

XLA's CPU backend would divide the gathering of every batch from the large pool among threads, and waking them costs a small
model a fifth of its step.
"""


def train(config: TrainConfig, cohort: Cohort, widths: tuple[int, ...]) -> Trained:
    """Train the cohort's parties, with each batch padded to the smallest of the ascending ``widths`` that holds it."""
    # The padding only keeps the compiled shapes few: the loop ends before the padded parties.
    party_count = bucket_size(len(cohort), digits=2)
    parties = Party(*(None if field is None else _pad_rows(field, party_count) for field in cohort.parties))

    bounds = _pad_rows(cohort.step_bounds, party_count + 1)
    steps = pad_steps(cohort.steps)

    padded = _train(config, widths, cohort.pool, steps, cohort.shared_start, parties, bounds, np.int32(len(cohort)))
    return Trained(*(None if field is None else np.asarray(field)[: len(cohort)] for field in padded))


def pad_steps(steps: Steps) -> Steps:
    """Append steps that no party takes, so that few shapes need compiling."""
    count, width = steps.rows.shape
    length = bucket_size(max(count, _MIN_TABLE_ROWS // width, 1), digits=1)
    return Steps(*(_pad_rows(field, length) for field in steps))


def _pad_rows(array: Array, length: int) -> Array:
    if len(array) == length:
        return array

    padded = np.zeros((length, *array.shape[1:]), array.dtype)
    padded[: len(array)] = array
    return padded


@partial(jax.jit, static_argnums=(0, 1), compiler_options=COMPILER_OPTIONS)
def _train(
    config: TrainConfig,
    widths: tuple[int, ...],
    pool: Pool,
    steps: Steps,
    shared_start: Traced,
    parties: Party,
    bounds: Traced,
    count: Traced,
) -> Trained:
    """Train the first ``count`` parties, of which party i takes the steps from ``bounds[i]`` up to ``bounds[i + 1]``."""
    layout = config.structure.layout

    def train_party(index: Traced, trained: Trained) -> Trained:
        party = Party(*(None if field is None else field[index] for field in parties))
        if shared_start is not None:
            party = party._replace(start=shared_start)

        party_bounds = jax.lax.dynamic_slice_in_dim(bounds, index, 2)
        state = take_steps(config, widths, pool, steps, party, make_state(config, party), party_bounds)
        return _store(layout, trained, index, party, state)

    party_count = len(bounds) - 1
    zeros = Trained(
        deltas=jnp.zeros((party_count, layout.size), layout.dtype),
        loss_sums=jnp.zeros(party_count, layout.dtype),
        moments=None if parties.moments is None else jnp.zeros_like(parties.moments),
    )
    trained: Trained = jax.lax.fori_loop(0, count, train_party, zeros)
    return trained


def take_steps(
    config: TrainConfig, widths: tuple[int, ...], pool: Pool, steps: Steps, party: Party, state: State, bounds: Traced
) -> State:
    """Return the state after the steps from ``bounds[0]`` up to ``bounds[1]``, as a loop to compile."""
    advance = partial(_advance, config, widths, pool, steps, party)
    final_state: State = jax.lax.fori_loop(bounds[0], bounds[1], advance, state)
    return final_state


def _advance(
    config: TrainConfig, widths: tuple[int, ...], pool: Pool, steps: Steps, party: Party, index: Traced, state: State
) -> State:
    """Take the step ``index`` of ``steps``, at the smallest of the ascending ``widths`` that holds its examples."""
    size = steps.sizes[index]

    def step_at_width(width: int, state: State) -> State:
        batch = pool.gather(steps.rows[index, :width], size)
        return take_step(config, party, state, batch, steps.rates[index])

    branches = [partial(step_at_width, width) for width in widths]
    advanced: State = jax.lax.switch(jnp.sum(jnp.array(widths) < size), branches, state)
    return advanced


def _store(layout: Layout, trained: Trained, index: Traced, party: Party, state: State) -> Trained:
    """Return ``trained`` with a party's results in its rows."""
    start = layout.views(party.start)
    changes = {name: tensor - start[name] for name, tensor in state.tensors.items()}
    deltas = _write_row(layout, trained.deltas, (index,), changes)

    moments = trained.moments
    if moments is not None:
        for position in range(moments.shape[1]):
            tensors = {name: values[position] for name, values in state.moments.items()}
            moments = _write_row(layout, moments, (index, position), tensors)

    return Trained(deltas, trained.loss_sums.at[index].set(state.loss_sum), moments)


def _write_row(layout: Layout, array: Traced, row: tuple[Traced, ...], tensors: Tensors) -> Traced:
    """Return ``array`` with the tensors at their places in the flat vector ``array[row]``.

    XLA writes them in place. Concatenating them first would cost a wide model nearly as much as two steps.
    """
    for name, offset in zip(layout.names, layout.offsets, strict=False):
        if name in tensors:
            values = tensors[name].reshape((1,) * len(row) + (tensors[name].size,))
            corner = [jnp.int32(position) for position in (*row, offset)]
            array = jax.lax.dynamic_update_slice(array, values, corner)

    return array
