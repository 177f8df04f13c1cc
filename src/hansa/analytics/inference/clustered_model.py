"""The base of the models whose covariance can be clustered, by person or by the setting ``cluster``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.analytics import cluster_robust
from hansa.analytics.cluster_robust import CLUSTERED, SEVERAL_ROWS
from hansa.analytics.factors.query import Design
from hansa.analytics.inference.checked_model import CheckedModel
from hansa.analytics.query import REPEATED_PEOPLE, Answer, State, Sums
from hansa.analytics.table import Table
from hansa.core.tensor import Array
from hansa.errors import RunError

_CLUSTERS: Final = "clusters"
_SPLITS_PEOPLE: Final = "splits people"
"""The sums that count the clusters, and the parties at which a person has rows in several."""


class ClusteredModel(CheckedModel):
    """A regression with a cluster-robust covariance; see :mod:`hansa.analytics.cluster_robust`.

    A subclass declares the field ``cluster``. If :meth:`_needs_clusters`, every state after the first of its own rounds has
    ``CLUSTERED``. It then adds up its scores by :meth:`_read_clusters`, and reports the sandwich covariance. This class
    leaves out the rows without a cluster, counts the clusters, and adds the remarks.
    """

    cluster: str | None = None

    def _needs_clusters(self, total: Sums) -> bool:
        """Return whether the covariance is clustered, from the totals of any of the model's own rounds."""
        return self.cluster is not None or REPEATED_PEOPLE in total

    def _read_clusters(self, table: Table, design: Design) -> Array:
        """Return the cluster of each row of the design matrix, numbered from 0 without gaps."""

        def number_clusters() -> Array:
            mask, _, _ = self._select_rows(table, design)
            codes = cluster_robust.read_clusters(table, self.cluster)
            if codes is None:
                return np.arange(np.count_nonzero(mask))
            return np.unique(codes[mask], return_inverse=True)[1]

        return table.remember("clusters", self._identify(design), number_clusters)

    def check(self, table: Table) -> None:
        super().check(table)
        cluster_robust.read_clusters(table, self.cluster)

    def _name_incomplete_columns(self) -> Sequence[str]:
        names = super()._name_incomplete_columns()
        return names if self.cluster is None else [*names, self.cluster]

    def _find_complete_rows(self, table: Table, design: Design) -> Array:
        is_complete = super()._find_complete_rows(table, design)
        if self.cluster is not None and not table.is_person(self.cluster):
            is_complete &= table.read_column(self.cluster).valid
        return is_complete

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        shapes = super().shapes(state)
        return {**shapes, _CLUSTERS: (), _SPLITS_PEOPLE: ()} if CLUSTERED in state else shapes

    def sums(self, table: Table, state: State) -> Sums:
        sums = super().sums(table, state)
        if CLUSTERED not in state:
            return sums

        design = self._read_design(state)
        counts = table.remember("cluster counts", self._identify(design), lambda: self._count_clusters(table, design))
        return {**sums, _CLUSTERS: np.asarray(counts[0]), _SPLITS_PEOPLE: np.asarray(counts[1])}

    def _count_clusters(self, table: Table, design: Design) -> tuple[int, bool]:
        """Return a party's number of clusters, and whether a person has rows in several."""
        codes = self._read_clusters(table, design)
        count = int(codes.max(initial=-1)) + 1
        if table.persons is None:
            return count, False

        mask, _, _ = self._select_rows(table, design)
        _, first_rows, person_of_row = np.unique(table.persons[mask], return_index=True, return_inverse=True)
        return count, bool((codes != codes[first_rows][person_of_row]).any())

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
        clusters = float(np.rint(total[_CLUSTERS]))
        if clusters < 2:
            raise RunError(
                "all rows are in one cluster, which gives no standard error", remedy="choose smaller clusters"
            )

        answer = replace(answer, notes={**answer.notes, _CLUSTERS: clusters})
        if self.cluster is None:
            return answer.with_remarks(*cluster_robust.describe_person_clusters(clusters, parameters=len(answer.rows)))

        answer = answer.with_remarks(
            f"Standard errors are clustered by {self.cluster} (sandwich, HC0). Equal values at two sites are two clusters."
        )
        if total[_SPLITS_PEOPLE] > 0.5:
            answer = answer.with_remarks(
                f"{SEVERAL_ROWS}, and some are in more than one cluster, where their rows are treated as independent. To"
                " cluster by person, remove cluster."
            )
        elif REPEATED_PEOPLE in total:
            answer = answer.with_remarks(f"{SEVERAL_ROWS}, and each person is in one cluster, which accounts for that.")
        return answer.with_remarks(*cluster_robust.describe_few_clusters(clusters, len(answer.rows)))
