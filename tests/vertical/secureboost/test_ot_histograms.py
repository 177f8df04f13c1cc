"""Masked histograms: exact for the guest, pseudorandom for the host."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.tensor import Array
from hansa.learners.boosting.grower import build_histograms
from hansa.vertical.secureboost.ot_histograms import FilledBins, GuestMasks, HostMasks


def make_masks(codes: Array) -> tuple[FilledBins, GuestMasks, HostMasks]:
    """Return the bin layout and both parties' masks, for bin codes in [0, 8) of shape (rows, columns)."""
    bins = FilledBins.of(codes.T, 8)
    (leaves, _), points = bins.trees.expand(bytes(32), len(codes), b"salt"), bins.puncture_points(codes)
    punctured = leaves.copy()
    punctured[np.arange(len(codes))[:, None], bins.trees.leaf_indices(points)] = 0
    return bins, GuestMasks(bins.trees, leaves, b"salt"), HostMasks(bins.trees, punctured, points, b"salt")


@given(st.integers(0, 2**32 - 1), st.integers(1, 40), st.lists(st.integers(1, 8), min_size=1, max_size=4))
def test_unmasked_histograms_match_plaintext(seed: int, rows: int, widths: list[int]) -> None:
    rng = np.random.default_rng(seed)
    codes = 7 - rng.integers(0, widths, (rows, len(widths)))  # the highest bins, including the missing-value bin
    grad_hess = rng.integers(-(2**20), 2**20, (rows, 2))
    (bins, guest, host), counted = make_masks(codes), np.flatnonzero(rng.random(rows) < 0.8)
    masked, mask_sums = guest.mask_gradients(grad_hess[counted], counted, nonce=5)
    sums = host.load_gradients(masked, counted, nonce=5)
    leaf = np.flatnonzero(rng.random(len(counted)) < 0.5)
    leaf_sums = host.sum_leaves([leaf], masked, counted, 5) - guest.sum_leaves([leaf], counted, 5)
    actual = np.stack([sums - mask_sums, leaf_sums[0]])
    expected = build_histograms(codes.T, [counted, counted[leaf]], grad_hess.astype(float), 8)[..., :2]
    assert (bins.to_histograms(actual).view(np.int64) == expected).all()


def test_equal_gradients_get_different_masks() -> None:
    codes = np.zeros((50, 2), np.int64)
    _, guest, host = make_masks(codes)
    grad_hess, rows, seen = np.ones((50, 2), np.int64), np.arange(50), list[int]()
    for nonce in (1, 2):
        masked = guest.mask_gradients(grad_hess, rows, nonce)[0]
        seen += host.sum_leaves(list(rows[:, None]), masked, rows, nonce).ravel().tolist()
    assert len(set(seen)) == len(seen) == 400


def test_at_most_1024_trees_share_a_mask_key() -> None:
    trees, rows = FilledBins(np.ones((16, 2), bool)).trees, np.arange(256)
    equal_leaves, zeros = np.ones((256, trees.leaves, 2), np.uint64), np.zeros((256, 2), np.int64)
    masked = [GuestMasks(trees, equal_leaves, salt).mask_gradients(zeros, rows, 1)[0] for salt in (b"a", b"b")]
    assert np.unique(np.stack(masked)[..., 0], return_counts=True)[1].tolist() == [1024] * 8
