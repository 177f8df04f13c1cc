"""The base of the models whose covariance can be clustered, by person or by the setting ``cluster``."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.analytics import cluster_robust
from hansa.analytics.cluster_robust import CLUSTERED
from hansa.analytics.disclosure.rounding import allows_fine_rounding
from hansa.analytics.factors.query import Design
from hansa.analytics.inference import cluster_counts
from hansa.analytics.inference.checked_model import CheckedModel
from hansa.analytics.inference.cluster_counts import COUNTS, ClusterCounts, renumber
from hansa.analytics.inference.model_output import protect_clusters
from hansa.analytics.query import REPEATED_PEOPLE, Answer, State, Sums
from hansa.analytics.table import Table
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "If standard errors are clustered, the server also sees how many clusters have one row or several, the sum of their"
    " squared sizes, and the exact pooled products of their scores.",
    extends="hansa.analytics.inference.checked_model",
)


class ClusteredModel(CheckedModel):
    """A regression with a cluster-robust covariance; see :mod:`hansa.analytics.cluster_robust`.

    A subclass declares the field ``cluster``. If :meth:`_needs_clusters`, every state after the first of its own rounds has
    ``CLUSTERED``. It then adds up its scores by :meth:`_read_clusters`, and reports the sandwich covariance. This class
    leaves out the rows without a cluster, counts the clusters, adds the remarks and protects the answer.
    """

    cluster: str | None = None

    def facts(self) -> QueryFacts:
        return dataclasses.replace(
            super().facts(),
            may_cluster=True,
            block_settings=("strata", "cluster"),
            list_centred_covariates=self._list_centred_covariates,
        )

    @property
    def _cluster_column(self) -> str | None:
        """The column that the parties read for ``cluster``; None if they read none."""
        return self.cluster

    def _needs_clusters(self, total: Sums) -> bool:
        """Return whether the covariance is clustered, from the totals of any of the model's own rounds."""
        return self.cluster is not None or REPEATED_PEOPLE in total

    def _read_clusters(self, table: Table, design: Design) -> Array:
        """Return the cluster of each row of the design matrix, numbered from 0 without gaps."""
        codes, _ = self._recall_clusters(table, design)
        return codes

    def _recall_clusters(self, table: Table, design: Design) -> tuple[Array, ClusterCounts]:
        key = (self._identify(design), cluster_counts.get_protected_size(table))
        return table.remember("clusters", key, lambda: self._find_clusters(table, design))

    def _find_clusters(self, table: Table, design: Design) -> tuple[Array, ClusterCounts]:
        mask, _, _ = self._select_rows(table, design)

        def read_design() -> tuple[Array, Array]:
            x, _, _ = self._build_matrix(table, design)
            return x, self._number_strata(table, mask)

        return cluster_counts.find_clusters(table, self.cluster, mask, read_design)

    def _number_strata(self, table: Table, mask: Array) -> Array:
        """Return the stratum of each row in ``mask``; all are 0 in a model without strata."""
        strata: Array = np.zeros(np.count_nonzero(mask), np.int64)
        for name in self.model_settings.strata:
            if not table.is_site(name):
                strata = renumber(strata * len(strata) + renumber(table.read_column(name).values[mask]))
        return strata

    def check(self, table: Table) -> None:
        super().check(table)
        cluster_robust.read_clusters(table, self._cluster_column)

    def _name_incomplete_columns(self) -> Sequence[str]:
        names = super()._name_incomplete_columns()
        return names if self._cluster_column is None else [*names, self._cluster_column]

    def _find_complete_rows(self, table: Table, design: Design) -> Array:
        is_complete = super()._find_complete_rows(table, design)
        if self._cluster_column is not None and not table.is_person(self._cluster_column):
            is_complete &= table.read_column(self._cluster_column).valid
        return is_complete

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        shapes = super().shapes(state)
        return {**shapes, COUNTS: (len(ClusterCounts._fields),)} if CLUSTERED in state else shapes

    def sums(self, table: Table, state: State) -> Sums:
        sums = super().sums(table, state)
        if CLUSTERED not in state:
            return sums

        _, counts = self._recall_clusters(table, self._read_design(state))
        return {**sums, COUNTS: np.array(counts, np.float64)}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        result = super().next(state, total)
        if not isinstance(result, Answer) or CLUSTERED not in state:
            return result

        if cluster_counts.needs_rounding(total):
            return protect_clusters(result, is_fine=allows_fine_rounding(total))
        return result

    def _complete_round(self, state: State, total: Sums, result: State | Answer) -> State | Answer:
        if isinstance(result, Answer):
            return self._report_clusters(result, total) if CLUSTERED in state else result

        if self._read_design(state).stage == "query" and self._needs_clusters(total):
            return {**result, CLUSTERED: np.ones(())}
        return result

    def _report_clusters(self, answer: Answer, total: Sums) -> Answer:
        """Return the answer with the number of clusters and the remarks on them.

        Raises:
            RunError: there is only one cluster, whose scores add up to zero.
        """
        clusters = float(cluster_counts.read_cluster_counts(total).clusters)
        if clusters < 2:
            raise RunError(
                "all rows are in one cluster, which gives no standard error", remedy="choose smaller clusters"
            )

        answer = replace(answer, notes={**answer.notes, "clusters": clusters})
        return answer.with_remarks(*cluster_counts.describe_clusters(self.cluster, total, len(answer.rows)))
