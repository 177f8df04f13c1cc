"""Lookups and multiplications from random OTs give the receiver its result, and hide the other entries."""

import numpy as np
import pytest

from hansa.crypto.mpc.beaver import expand_seed
from hansa.crypto.ot.arithmetic import mask_tables, offer_products, read_products, read_tables, split_bits


def make_keys(inputs, bits):
    """Return the sender's keys, and those that the receiver chose with the bits of its inputs."""
    pairs = expand_seed(bytes(32), "keys", len(inputs), bits, 2, 2)
    choices = split_bits(inputs, bits).astype(int)
    return pairs, np.take_along_axis(pairs, choices[:, :, None, None], axis=2)[:, :, 0]


@pytest.mark.parametrize("salt", [None, bytes(32)], ids=["shake", "aes"])
def test_receiver_reads_only_its_own_entry(salt):
    tables = expand_seed(bytes(32), "tables", 8, 8, 3)
    indices = np.arange(8)
    pairs, chosen = make_keys(indices, bits=3)
    masked = mask_tables(pairs, tables, salt=salt)

    for shift in range(8):
        guessed = (indices + shift) % 8
        is_right = read_tables(chosen, masked, guessed, salt=salt) == tables[indices, guessed]
        assert (is_right == (shift == 0)).all()


def test_shares_sum_to_the_product():
    left, right = expand_seed(bytes(32), "factors", 2, 20)
    pairs, chosen = make_keys(right, bits=64)
    message, shares = offer_products(pairs, left)
    np.testing.assert_array_equal(shares + read_products(chosen, message, right), left * right)
