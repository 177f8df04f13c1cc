"""The infinitesimal jackknife for curves and log-rank scores, which allows for sampling weights, clusters and competing events.

A row's *influence* on an estimate is its weight times the derivative by that weight. The variance is the sum over the clusters
of the square of their rows' total influence. In the notation of the module ``kaplan_meier``, let C = 1 - F, which is S without
competing events, and q_j = 1 / (n_j - d_j - c_j). If a row's observed minus expected events in bin j are M_j, and N_j with the
competing ones, then

    dC(t) / dw = sum_{j <= t} (C_j q_j N_j - S_{j-1} M_j / n_j) - C(t) sum_{j <= t} q_j N_j

Both sums are *residuals*: a jump at the row's event, minus a rate for each bin in which it is at risk. So is a row's
contribution to a log-rank score.

Rows that share a cell of the life table have the same derivative unless they enter late, so for independent rows the server needs
nothing else. Otherwise each party computes the share of its own clusters from the pooled table.

Reference: Efron, "The Jackknife, the Bootstrap and Other Resampling Plans", SIAM, 1982, chapter 6.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hansa.analytics.cluster_robust import sum_by_cluster
from hansa.analytics.inference import kaplan_meier
from hansa.analytics.inference.binned_rows import CENSORED, COMPETED, DIED, BinnedRows
from hansa.analytics.inference.kaplan_meier import AT_TIMES, LifeTable, Variances, divide_or_zero
from hansa.core.tensor import Array


class _Residuals(NamedTuple):
    """A row's residual is ``at_entry`` minus the ``cumulative_rate`` while it is at risk, and ``at_entry + at_exit`` later."""

    at_entry: Array
    at_exit: Array
    cumulative_rate: Array

    def sum_by_cluster(self, rows: BinnedRows) -> Array:
        """Return each cluster's weighted residual over the whole follow-up."""
        return sum_by_cluster(rows.weights * (self.at_entry + self.at_exit), rows.cluster)


def estimate_variances(table: LifeTable, rows: BinnedRows, widths: Array) -> Variances:
    """Return the share of some whole clusters in the variances of the curves, and of the areas under them.

    Args:
        table: the pooled life table, without strata.
        rows: the rows of those clusters.
        widths: the result of :func:`~hansa.analytics.inference.kaplan_meier.measure_widths`.
    """
    rows = rows.merge_strata().split_clusters_by_group()
    at_risk = table.at_risk
    complement = table.survival + table.estimate_incidence(table.competed)
    q = divide_or_zero(np.ones(at_risk.shape), table.survivors)
    per_event = divide_or_zero(table.previous_survival, at_risk)

    def find_residuals(of_event: Array, of_competing: Array) -> _Residuals:
        rate = divide_or_zero(of_event * table.died + of_competing * table.competed, at_risk)
        return _find_residuals(rows, of_event[None], of_competing[None], rate[None], table.missed_share)

    first = find_residuals(complement * q - per_event, complement * q)
    second = find_residuals(q, q)

    # An influence for each cluster and time would not fit into memory. But it is the dot product of three factors of the time
    # with three terms of the cluster, which change only when one of its rows enters or leaves.
    drift = complement * second.cumulative_rate[0] - first.cumulative_rate[0]
    factors = np.stack([np.ones(at_risk.shape), -complement, drift], axis=-1)
    ones = np.ones(len(rows.exit))
    products = rows.accumulate_by_cluster(
        at_entry=rows.weights[:, None] * np.column_stack([first.at_entry, second.at_entry, ones]),
        at_exit=rows.weights[:, None] * np.column_stack([first.at_exit, second.at_exit, -ones]),
        transform=lambda terms: terms[:, :, None] * terms[:, None, :],
        shape=at_risk.shape,
    )
    of_curves = np.einsum("gbi,gbij,gbj->gb", factors, products, factors)[AT_TIMES]

    # A bin's term acts on the whole area after it.
    later_widths = kaplan_meier.sum_from_each_bin(widths)
    of_any_event = q * (complement * later_widths - kaplan_meier.sum_from_each_bin(complement * widths))
    influences = find_residuals(of_any_event - per_event * later_widths, of_any_event).sum_by_cluster(rows)
    of_areas = np.bincount(rows.group[rows.find_first_rows()], influences**2, len(at_risk))
    return Variances(of_curves.clip(min=0), of_areas)


def estimate_score_covariance(table: LifeTable, rows: BinnedRows) -> Array:
    """Return the share of some whole clusters in the covariance of the log-rank scores, from the pooled table with strata."""
    at_risk = table.at_risk
    in_all_groups = at_risk.sum(axis=1, keepdims=True)
    shares = divide_or_zero(at_risk, in_all_groups)
    hazard = divide_or_zero(table.died.sum(axis=1, keepdims=True), in_all_groups)

    by_group = []
    for group, indicator in enumerate(np.eye(at_risk.shape[1])):
        deviation = indicator[:, None] - shares[:, [group]]
        deviation[..., -1] = 0  # the events after the end of the axis count as censored
        residuals = _find_residuals(rows, deviation, np.zeros(at_risk.shape), hazard * deviation, table.missed_share)
        by_group.append(residuals.sum_by_cluster(rows))

    scores = np.array(by_group)
    return np.asarray(scores @ scores.T)


def _find_residuals(
    rows: BinnedRows, of_event: Array, of_competing: Array, rate: Array, missed_share: Array
) -> _Residuals:
    """Return the rows' residuals, given the two jumps and the rate by stratum, group and bin."""
    cumulative = rate.cumsum(axis=-1)
    until_censoring = cumulative - missed_share * rate

    by_outcome = np.empty((3, *rate.shape))
    by_outcome[DIED] = of_event - cumulative
    by_outcome[COMPETED] = of_competing - cumulative
    by_outcome[CENSORED] = -until_censoring
    at_exit = by_outcome[rows.outcome, rows.stratum, rows.group, rows.exit]

    # A row that enters in a bin has missed the exposure of one that is censored in it.
    at_entry = np.zeros(len(at_exit)) if rows.entry is None else until_censoring[rows.stratum, rows.group, rows.entry]
    return _Residuals(at_entry, at_exit, cumulative)
