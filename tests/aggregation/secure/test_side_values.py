"""The scalars and running statistics that are summed beside the clipped update."""

import math

import numpy as np
import pytest

from hansa.aggregation.secure.side_values import decode_side_values, encode_side_values
from hansa.aggregation.secure.wide_encoding import decode_wide, encode_wide
from hansa.core.params import Layout
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, NonFinite


def encode(scalars, names=("loss",), delta=(0.0,), layout=None):
    return encode_side_values(Update(Tensor(np.array(delta)), 1.0, scalars), 1.0, names, layout, 3, bytes(32))


@pytest.mark.parametrize("parties", [3, 4, 255, 2000])
def test_wide_sum_is_exact_even_if_all_random_carries_agree(parties):
    rng = np.random.default_rng(parties)
    values = rng.normal(size=(parties, 50)) * 10.0 ** rng.integers(-6, 40, size=50)
    total = sum(encode_wide(row, parties, bytes(32)) for row in values)
    np.testing.assert_allclose(decode_wide(total), [math.fsum(column) for column in values.T], rtol=1e-14)


def test_wide_sum_holds_the_largest_values_times_the_largest_weights():
    values = 2.0**31 * np.array([[8e40, -8e40, 1e-15]] * 100)
    total = sum(encode_wide(row, len(values), bytes(32)) for row in values)
    np.testing.assert_allclose(decode_wide(total), values.sum(axis=0), rtol=1e-14)


def test_limb_sums_do_not_show_whether_a_value_crossed_a_limb():
    def sum_high_limb(values, trial):
        seeds = (bytes([trial, number]) * 16 for number in range(3))
        return sum(encode_wide(np.array([x]), 3, seed) for x, seed in zip(values, seeds, strict=True)).view(np.int64)[4]

    assert len({sum_high_limb([2.0**16, 0, 0], trial) % 2**24 for trial in range(20)}) == 20


@pytest.mark.parametrize("scalars", [{"loss": 1e50}, {}])
def test_loss_out_of_range_or_missing_is_absent(scalars):
    names = ("reach", "loss")
    total = encode({"reach": 3e9, **scalars}, names) + encode({"reach": 1e9, "loss": 1.0}, names)
    assert decode_side_values([total], 2.0, names)[0] == {"reach": 2e9}


def test_scalar_of_the_algorithm_out_of_range_is_an_error():
    with pytest.raises(NonFinite, match="'reach' is 1e"):
        encode({"reach": 1e50}, ("reach",))


def test_large_table_costs_no_words_and_must_be_constant():
    layout = Layout(("weight", "table"), ((1,), (100, 100)), buffers=frozenset({"table"}))
    assert encode({}, (), np.zeros(layout.size), layout).size == 0
    with pytest.raises(ConfigError, match="changes the buffer 'table'"):
        encode({}, (), np.ones(layout.size), layout)
