"""GGM puncturable PRF: the receiver learns every leaf but the punctured ones, and the sender sees pseudorandom bits."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

pytest.importorskip("rbcl", reason="needs the extra 'site'")

from hansa.core.tensor import Array
from hansa.crypto.ot import base_ot, ggm_pprf
from hansa.crypto.ot.ggm_pprf import GGMForest

SALT = b"this run"


CHOICES = np.arange(128) % 3 == 0


@cache
def base_ot_keys() -> tuple[Array, Array]:
    """Run the base OTs; return both keys of each, and the chosen ones."""
    points, chosen = base_ot.choose(bytes([3] * 32), CHOICES, base_ot.make_offer(bytes(32)), SALT)
    return base_ot.derive_key_pairs(bytes(32), points, SALT), chosen


def run_setup(trees: GGMForest, punctures: Array) -> tuple[Array, Array, Array]:
    """Run the PPRF setup; return the sender's leaves, the receiver's leaves and the receiver's message."""
    (pairs, chosen), sides = base_ot_keys(), trees.choice_bits(punctures)
    request, keys = ggm_pprf.request_sums(pairs, sides, SALT)
    leaves, sums = trees.expand(bytes([3] * 32), len(punctures), SALT)
    ciphertexts = ggm_pprf.encrypt_sums(chosen, CHOICES, request, sums, SALT)
    return leaves, trees.expand_punctured(ggm_pprf.decrypt_sums(ciphertexts, sides, keys), punctures, SALT), request


@pytest.mark.slow
@given(st.integers(0, 2**32 - 1), st.integers(1, 9), st.lists(st.integers(1, 33), min_size=1, max_size=5))
def test_receiver_lacks_only_the_punctured_leaves(seed: int, rows: int, widths: list[int]) -> None:
    trees = GGMForest(tuple(widths))
    punctures = np.random.default_rng(seed).integers(0, widths, (rows, len(widths))).astype(np.uint8)
    sender_leaves, receiver_leaves, _ = run_setup(trees, punctures)
    punctured = np.zeros((rows, trees.leaves), bool)
    punctured[np.arange(rows)[:, None], trees.leaf_indices(punctures)] = True
    assert (punctured.sum(axis=1) == len(widths)).all()
    assert not receiver_leaves[punctured].any() and (receiver_leaves[~punctured] == sender_leaves[~punctured]).all()
    assert len({leaf.tobytes() for leaf in sender_leaves.reshape(-1, 2)}) == sender_leaves.size // 2


def test_leaves_match_each_columns_domain() -> None:
    trees = GGMForest((3, 1, 2, 4))
    assert (trees.leaves, trees.levels) == (3 + 1 + 2 + 4, 2 + 1 + 1 + 2)
    numbers = np.ones((1, trees.leaves, 2), np.uint64)
    assert trees.sum_per_column(numbers)[0, :, 0].tolist() == [3, 1, 2, 4]
    indices = [
        trees.leaf_indices(np.full((1, 4), index))[0, column]
        for column in range(4)
        for index in range(trees.places[column])
    ]
    assert sorted(indices) == list(range(trees.leaves))


def test_senders_view_is_pseudorandom() -> None:
    first, second = (run_setup(GGMForest((8, 8)), np.full((600, 2), index, np.uint8))[2] for index in (0, 7))
    for request in (first, second):
        assert abs(np.unpackbits(request).mean() - 0.5) < 0.01
        assert abs(np.unpackbits(request, axis=1).mean(axis=1) - 0.5).max() < 0.05


def test_unchosen_level_sum_does_not_decrypt() -> None:
    trees, punctures = GGMForest((4,)), np.array([[2]], np.uint8)
    _, sums = trees.expand(bytes(32), 1, SALT)
    pairs, choices = np.random.default_rng(0).integers(0, 256, (128, 2, 32), np.uint8), np.arange(128) % 2 == 0
    sides = trees.choice_bits(punctures)
    request, keys = ggm_pprf.request_sums(pairs, sides, SALT)
    ciphertexts = ggm_pprf.encrypt_sums(pairs[np.arange(128), choices.astype(int)], choices, request, sums, SALT)
    right, wrong = (ggm_pprf.decrypt_sums(ciphertexts, side, keys) for side in (sides, 1 - sides))
    levels = np.arange(trees.levels)
    assert (right[0] == sums[0, levels, sides[0]]).all()
    assert not (wrong[0] == sums[0, levels, 1 - sides[0]]).any()


def test_each_use_derives_fresh_masks() -> None:
    leaves, _ = GGMForest((8,)).expand(bytes(32), 4, SALT)
    masks = [ggm_pprf.MaskPRF(SALT, use, 0).derive(leaves) for use in (1, 1, 2)]
    assert (masks[0] == masks[1]).all() and not (masks[0] == masks[2]).any()


def test_aes_keys_are_unique_to_a_salt_level_and_block(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under a shared key, one guess could be tested against all trees at once (Guo et al., CRYPTO 2020)."""
    aes, keys = ggm_pprf.algorithms.AES, list[bytes]()
    monkeypatch.setattr(ggm_pprf.algorithms, "AES", lambda key: keys.append(key) or aes(key))
    trees, rows = GGMForest((2,) * 8 + (4,) * 8), 256
    for salt in (SALT, b"another run"):
        trees.expand(bytes(32), rows, salt)
        ggm_pprf.request_sums(base_ot_keys()[0], np.zeros((rows, trees.levels), np.uint8), salt)
    tree_keys, ot_keys = 2 * rows * trees.levels // 1024, rows * trees.levels // 1024
    assert len(set(keys)) == len(keys) == 2 * (tree_keys + ot_keys)


def test_setup_spans_several_key_blocks() -> None:
    trees = GGMForest((2, 3, 4, 4, 200))
    punctures = np.random.default_rng(0).integers(0, trees.places, (700, 5)).astype(np.uint8)
    sender_leaves, receiver_leaves, _ = run_setup(trees, punctures)
    sender_leaves[np.arange(700)[:, None], trees.leaf_indices(punctures)] = 0
    assert (receiver_leaves == sender_leaves).all()
