"""The rows of a survival curve by their place in the life table. The module ``kaplan_meier`` describes its bins."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.inference.cox_people import has_dependent_rows
from hansa.analytics.inference.follow_up import FollowUp
from hansa.analytics.inference.kaplan_meier import BEFORE_TIMES, find_bins
from hansa.core.tensor import Array

DIED: Final = 0
CENSORED: Final = 1
COMPETED: Final = 2
"""The outcomes of a row: the event, censoring, and a competing event."""


class CurveRows(NamedTuple):
    """The rows that a query covers at one party: their mask in its table, their follow-up, outcome and group."""

    mask: Array
    follow_up: FollowUp
    outcome: Array
    group: Array

    @property
    def event_times(self) -> Array:
        """The times of the events, including the competing ones."""
        return np.asarray(self.follow_up.time[self.outcome != CENSORED])

    def bin(self, axis: Array, clusters: Array | None, *, has_entry: bool) -> BinnedRows:
        """Return the rows in the bins of an axis. ``clusters`` covers the whole table; with None, each row is one."""
        return BinnedRows(
            outcome=self.outcome,
            stratum=self.follow_up.stratum,
            group=self.group,
            exit=find_bins(axis, self.follow_up.time),
            entry=find_bins(axis, self.follow_up.entry) if has_entry else None,
            weights=self.follow_up.weights,
            cluster=np.flatnonzero(self.mask) if clusters is None else clusters[self.mask],
        )

    def are_dependent(self, persons: Array | None) -> bool:
        """Return whether a person is at risk in two rows at once, or has several events of either kind."""
        with_any_event = self.follow_up._replace(died=self.outcome != CENSORED)
        return persons is not None and has_dependent_rows(with_any_event, persons[self.mask])


class BinnedRows(NamedTuple):
    """Rows with bins in place of times. Each array has one entry per row.

    Args:
        outcome, stratum, group: their indices.
        exit: the bin in which a row leaves.
        entry: the bin in which it enters; None if all rows are at risk from the start.
        weights: its sample weight.
        cluster: a non-negative integer that identifies its cluster.
    """

    outcome: Array
    stratum: Array
    group: Array
    exit: Array
    entry: Array | None
    weights: Array
    cluster: Array

    @staticmethod
    def from_squares(squares: Array) -> BinnedRows:
        """Return independent rows whose squared weights have these sums by outcome, stratum, group and bin."""
        outcome, stratum, group, exits = np.nonzero(squares > 0)
        weights = np.sqrt(squares[squares > 0])
        return BinnedRows(outcome, stratum, group, exits, None, weights, np.arange(len(weights)))

    def merge_strata(self) -> BinnedRows:
        """Return the rows in a single stratum."""
        return self._replace(stratum=np.zeros_like(self.stratum))

    def split_clusters_by_group(self) -> BinnedRows:
        """Return the rows with a cluster for each pair of cluster and group."""
        return self._replace(cluster=self.cluster * (self.group.max(initial=0) + 1) + self.group)

    def find_first_rows(self) -> Array:
        """Return the index of each cluster's first row, in the order of the clusters."""
        _, first_rows = np.unique(self.cluster, return_index=True)
        return first_rows

    def sum_by_bin(self, bins: Array, values: Array, shape: tuple[int, ...]) -> Array:
        """Sum one value per row by stratum, group and one of its bins."""
        cells = np.ravel_multi_index((self.stratum, self.group, bins), shape)
        return np.bincount(cells, values, math.prod(shape)).reshape(shape)

    def count_clusters_at_risk(self, n_groups: int, n_times: int) -> Array:
        """Return the number of clusters with a row at risk, shape (groups, times)."""
        ones = np.ones(len(self.exit))
        after_each_bin = self.split_clusters_by_group().accumulate_by_cluster(
            at_entry=ones, at_exit=-ones, transform=np.sign, shape=(n_groups, 2 * n_times + 1)
        )
        return after_each_bin[BEFORE_TIMES]

    def accumulate_by_cluster(
        self, *, at_entry: Array, at_exit: Array, transform: Callable[[Array], Array], shape: tuple[int, ...]
    ) -> Array:
        """Return, at the end of each bin, the sum over a group's clusters of a function of their running totals.

        Args:
            at_entry, at_exit: what each row adds to the total of its cluster, which must lie within one group.
            transform: the function, which takes many totals at once and maps zero to zero.
            shape: the numbers of groups and bins.
        """
        entry = np.zeros_like(self.exit) if self.entry is None else self.entry
        bins = np.concatenate([entry, self.exit])
        clusters = np.tile(self.cluster, 2)
        order = np.lexsort((bins, clusters))
        changes = np.concatenate([at_entry, at_exit])[order]

        running = changes.cumsum(axis=0) - changes
        cluster_starts = np.searchsorted(clusters[order], clusters[order])
        before = running - running[cluster_starts]
        increments = transform(before + changes) - transform(before)

        by_bin = np.zeros((*shape, *increments.shape[1:]))
        np.add.at(by_bin, (np.tile(self.group, 2)[order], bins[order]), increments)
        return by_bin.cumsum(axis=1)
