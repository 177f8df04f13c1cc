"""Estimates the CPU time of a SecureBoost training.

The estimate counts the operations that tables of the given size need, and multiplies the counts by the times that these
operations take on this machine. The constants below are approximate factors for the work that is not timed directly.

The shape of the trees is not known beforehand, so the estimate assumes that each split is equally uneven, and that the
training does not stop early. It leaves out PSI and the network.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from hansa.core.durations import Workload, measure_seconds
from hansa.core.examples import Examples
from hansa.core.tensor import Array
from hansa.crypto.he.additive import MODULUS_BITS, Packing
from hansa.crypto.he.costs import measure_costs
from hansa.errors import DataError
from hansa.learners.boosting import GradientBoosting
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.grower import GRADIENT_BITS, Limits, find_best_split
from hansa.vertical.secureboost.common import Settings, adapt_to_targets
from hansa.vertical.secureboost.he_backend import SPLIT_SCHEME
from hansa.vertical.secureboost.ot_histograms import FilledBins, GuestMasks

_SAMPLE_ROWS: Final = 4096
"""The number of a host's rows that are sampled to estimate how full its bins are."""
_SMALLER_CHILD: Final = 0.3
"""The typical share of a node's rows that its smaller child gets."""
_ADDITIONS_PER_VALUE: Final = 0.8
"""The ciphertext additions for each value that is not in its feature's fullest bin.

The factor is below 1, because features with few bins share some additions.
"""
_ADDITIONS_PER_SHIFT: Final = 0.85
"""The cost of shifting a ciphertext by one bit, as a multiple of an addition."""
_SEARCHES_PER_HISTOGRAM: Final = 2.0
"""The guest's work on the plaintext of a leaf's histograms, as a multiple of one search for the best split."""
_OT_SAMPLE_ROWS: Final = 128
_OT_SETUP_PASSES: Final = 4.0
"""The cost of the OT setup, as a multiple of the guest's expansion of its GGM trees."""
_OT_TREE_PASSES: Final = 4.0
"""Both parties' work on a tree, as a multiple of the guest's masking of its gradients."""


def estimate_seconds(protocol: Settings, workload: Workload) -> float:
    """Return the CPU time of all trees, summed over the parties."""
    (guest,) = workload.examples["guest"]
    hosts = workload.examples["host"]
    trees = adapt_to_targets(protocol, guest.y, is_table=True) if guest.labelled else protocol.trees

    train_rows = round(_count_common_rows([guest, *hosts]) * (1 - protocol.test))
    tree_rows = train_rows * (1 - trees.validation_fraction) * (trees.top_rate + trees.other_rate)
    classes = len(np.unique(guest.y)) if trees.loss == "log_loss" and guest.labelled else 1
    n_trees = trees.rounds * (classes if classes > 2 else 1)

    n_histograms = n_trees * len(list(_list_histogram_sizes(trees, tree_rows)))
    n_columns = sum(party.shape[0] for party in (guest, *hosts))
    seconds = _SEARCHES_PER_HISTOGRAM * n_histograms * _time_split_search(n_columns, trees.max_bins)

    encrypted_hosts = []
    for host in hosts:
        shares = _estimate_bin_shares(host, trees.max_bins)
        filled = FilledBins(shares > 0)
        if protocol.transfers(filled, train_rows, len(hosts)):
            seconds += _estimate_transfer(filled, train_rows, n_trees * tree_rows)
        else:
            encrypted_hosts.append(shares)

    if encrypted_hosts:
        seconds += _estimate_encryption(protocol, np.concatenate(encrypted_hosts), tree_rows, n_trees)
    return seconds


def _count_common_rows(parties: Sequence[Examples]) -> int:
    """Return the number of IDs that are spelled identically at all parties.

    If there is no such ID, return the size of the smallest table.
    """
    try:
        common = set.intersection(*(set(map(str, party.ids.tolist())) for party in parties))
    except DataError:  # the run itself reports a table without IDs
        common = set()
    return len(common) or min(map(len, parties))


def _time_split_search(columns: int, bins: int) -> float:
    """Return the time of finding the best split of one leaf."""
    histograms = np.ones((1, columns, bins, 3))
    totals = histograms[:, 0].sum(axis=1)
    limits = Limits(depth=1, leaves=None, min_samples_leaf=1, min_split_gain=0.0, l2=1.0)
    return measure_seconds(lambda: find_best_split(0, histograms[0], totals[0], limits, np.zeros(columns, np.bool_)))


def _estimate_bin_shares(host: Examples, max_bins: int) -> Array:
    """Return the share of a host's rows in each bin, shape (columns, bins)."""
    stride = max(1, len(host) // _SAMPLE_ROWS)
    sample = host.subset(np.arange(0, len(host), stride)).x
    codes = Bins.of(sample, max_bins).codes(sample)
    return np.stack([np.bincount(column, minlength=max_bins) for column in codes]) / len(sample)


def _estimate_transfer(filled: FilledBins, train_rows: int, masked_rows: float) -> float:
    """Return the seconds that the oblivious transfer backend needs for one host.

    ``masked_rows`` is the number of rows in a tree times the number of trees.
    """
    rows = np.arange(_OT_SAMPLE_ROWS)
    leaves, _ = filled.trees.expand(bytes(32), len(rows), b"")
    masks = GuestMasks(filled.trees, leaves, b"")

    expansion = measure_seconds(lambda: filled.trees.expand(bytes(32), len(rows), b""))
    masking = measure_seconds(lambda: masks.mask_gradients(np.zeros((len(rows), 2), np.int64), rows, 0))
    return (_OT_SETUP_PASSES * expansion * train_rows + _OT_TREE_PASSES * masking * masked_rows) / len(rows)


def _estimate_encryption(protocol: Settings, shares: Array, rows: float, n_trees: int) -> float:
    """Return the seconds that the homomorphic encryption backend needs for all hosts that use it.

    ``shares`` has the share of rows in each bin of those hosts' features, and ``rows`` is the number of rows in a tree.
    """
    scheme = protocol.encryption
    costs = measure_costs(scheme, protocol.security_level)

    additions = 0.0
    sums = 0.0
    for leaf_rows in _list_histogram_sizes(protocol.trees, rows):
        additions += _ADDITIONS_PER_VALUE * leaf_rows * (1 - shares.max(axis=1)).sum()
        filled_bins = (1 - (1 - shares) ** leaf_rows).sum()
        sums += filled_bins - len(shares)  # the fullest bin of each feature is not sent

    if scheme == SPLIT_SCHEME:
        shift = GRADIENT_BITS + 2 + np.log2(1 + additions / max(sums, 1))
        bits_per_sum = 2 * shift
    else:
        shift = bits_per_sum = Packing.for_sums(1 << GRADIENT_BITS, int(rows), 2).total

    plaintext_bits = MODULUS_BITS[protocol.security_level] / (3 if scheme == "okamoto-uchiyama" else 1)
    ciphertexts = sums / (plaintext_bits // bits_per_sum)
    additions += _ADDITIONS_PER_SHIFT * shift * (sums - ciphertexts)

    tree = rows * costs.encrypt + additions * costs.add + ciphertexts * (costs.hide + costs.decrypt)
    return float(costs.setup + n_trees * tree)


def _list_histogram_sizes(trees: GradientBoosting, rows: float) -> Iterator[float]:
    """Yield the number of rows of each leaf whose histogram a host builds: the root, and each split's smaller child."""
    yield rows

    splits_left = np.inf if trees.max_leaves is None else trees.max_leaves - 2  # the last split needs no histogram
    level = [rows]
    for _ in range(trees.max_depth - 1):
        children = []
        for size in level:
            smaller = max(_SMALLER_CHILD * size, trees.min_samples_leaf)
            larger = size - smaller
            if larger >= 2 * trees.min_samples_leaf and splits_left > 0:
                splits_left -= 1
                children += [larger, smaller]
                yield smaller
        level = children
