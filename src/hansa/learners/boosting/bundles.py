"""Bundles of features with few bins, whose histograms are built together.

A histogram costs one addition per row and feature, even if the feature is an indicator. Several such features therefore
become the digits of one code. The histogram of that code is their joint one, and its marginals are their own.

LightGBM's exclusive feature bundling (Ke et al., NIPS 2017) merges only features that are rarely non-zero together. These
bundles are smaller, but hold any features and lose nothing. They do change the order of the additions, so the histograms keep
their bits only if the sums are exact, as those of quantized gradients are.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.tensor import Array
from hansa.learners.boosting import kernels

_MIN_ROWS: Final = 4096
"""In a smaller table, taking the marginals costs more than the bundles save."""


class _Bundle(NamedTuple):
    """How to take the marginals of a bundle, whose joint histogram stands in the place of its first feature's.

    Args:
        members: its features.
        columns, bins: the feature and the bin of each marginal sum.
        terms: whether each joint bin is a term of each marginal sum, as float64 of shape (sums, joint bins).
    """

    members: list[int]
    columns: Array
    bins: Array
    terms: Array


@final
@dataclass(frozen=True, eq=False)
class BundledCodes:
    """A table's bin indices, prepared for building histograms.

    Args:
        codes: the codes of the single features and of the bundles, shape (codes, rows).
        columns: the feature of each of them; for a bundle, its first.
        n_columns: the number of features.
        bundles: the bundles.
    """

    codes: Array
    columns: Array
    n_columns: int
    bundles: tuple[_Bundle, ...] = ()

    @staticmethod
    def unbundled(codes: Array) -> BundledCodes:
        """Wrap bin indices of shape (columns, rows) as they are."""
        return BundledCodes(np.ascontiguousarray(codes, np.uint8), np.arange(len(codes)), len(codes))

    @staticmethod
    def of(codes: Array, bins: int) -> BundledCodes:
        """Bundle the features of a table, given its bin indices of shape (columns, rows) and the bins of a histogram."""
        if codes.shape[1] < _MIN_ROWS or codes.max(initial=0) >= bins:
            return BundledCodes.unbundled(codes)

        filled_bins = [np.bincount(column).nonzero()[0] for column in codes]
        groups = _group_features([len(filled) for filled in filled_bins], min(bins, 256))
        if len(groups) == len(codes):
            return BundledCodes.unbundled(codes)

        joint_codes = codes[[members[0] for members in groups]]
        bundles = []
        for joint, members in zip(joint_codes, groups, strict=True):
            if len(members) > 1:
                member_bins = [filled_bins[member] for member in members]
                joint[:] = _combine_codes(codes[members], member_bins)
                bundles.append(_describe_bundle(members, member_bins))

        return BundledCodes(joint_codes, np.array([members[0] for members in groups]), len(codes), tuple(bundles))

    def accumulate(self, rows: Array, slots: Array, grad_hess: Array, n_slots: int, bins: int) -> Array:
        """Return ``n_slots`` histograms, where ``slots[i]`` has the gradient, the Hessian and a count of 1 of ``rows[i]``."""
        histograms = np.empty((n_slots, self.n_columns, bins, 3))
        kernels.accumulate(self.codes, self.columns, rows, slots, grad_hess, histograms)

        for bundle in self.bundles:
            marginals = bundle.terms @ histograms[:, bundle.members[0], : bundle.terms.shape[1]]
            histograms[:, bundle.members] = 0.0
            histograms[:, bundle.columns, bundle.bins] = marginals
        return histograms


def _group_features(sizes: list[int], max_size: int) -> list[list[int]]:
    """Group the features, those with the fewest filled bins first, so that no group has more combinations than ``max_size``."""
    groups: list[list[int]] = []
    combinations = 1
    for column in sorted(range(len(sizes)), key=sizes.__getitem__):
        if not groups or combinations * sizes[column] > max_size:
            groups.append([])
            combinations = 1
        groups[-1].append(column)
        combinations *= sizes[column]
    return groups


def _combine_codes(codes: Array, filled_bins: list[Array]) -> Array:
    """Return each row's joint code. Its digits are the ranks of the row's bins among their features' filled ones."""
    joint = np.zeros(codes.shape[1], np.uint16)  # a joint code is below 256, but a radix can be 256
    for column, filled in zip(codes, filled_bins, strict=True):
        ranks = np.searchsorted(filled, np.arange(256)).astype(np.uint16)
        joint *= len(filled)
        joint += ranks[column]
    return joint


def _describe_bundle(members: list[int], filled_bins: list[Array]) -> _Bundle:
    """Return the bundle of some features, given the filled bins of each."""
    sizes = [len(filled) for filled in filled_bins]
    joint_codes = np.arange(np.prod(sizes))

    terms = []
    place_value = len(joint_codes)
    for size in sizes:
        place_value //= size
        digits = joint_codes // place_value % size
        terms.append(digits == np.arange(size)[:, None])

    return _Bundle(
        members=members,
        columns=np.repeat(members, sizes),
        bins=np.concatenate(filled_bins),
        terms=np.concatenate(terms).astype(np.float64),
    )
