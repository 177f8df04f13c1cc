"""The base of the models whose covariance can be clustered, by person or by the setting ``cluster``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from hansa.analytics import cluster_robust
from hansa.analytics.cluster_robust import CLUSTERED, SEVERAL_ROWS
from hansa.analytics.factors.query import Design
from hansa.analytics.inference.checked_model import CheckedModel
from hansa.analytics.inference.cluster_checks import align_clusters
from hansa.analytics.inference.model_output import protect_clusters
from hansa.analytics.query import CHECKS_INFERENCE, REPEATED_PEOPLE, Answer, State, Sums, get_min_rows
from hansa.analytics.table import Table
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "If standard errors are clustered, the server also sees how many clusters have one row or several, the sum of their"
    " squared sizes, and the exact pooled products of their scores.",
    extends="hansa.analytics.inference.checked_model",
)

ALIGNED_CLUSTERS: Final = (
    "A cluster differed from a site, stratum or level by fewer than min_rows people, whose outcomes a standard error could"
    " show. That group takes the cluster's place."
)
_COUNTS: Final = "cluster counts"
_SQUARED_SIZES: Final = "squared cluster sizes"
_SIZE_UNIT: Final = 1024
"""The sum of the clusters' squared numbers of rows, and the unit of those, which keeps it within a secure sum's range."""
_MIN_EFFECTIVE_CLUSTERS: Final = 30


class _Counts(NamedTuple):
    """What a party tells of its clusters. In the sum over the parties, each flag counts those that set it.

    Args:
        clusters: their number.
        is_chosen: whether they come from a column other than the person's.
        splits_people: whether a person has rows in several.
        is_aligned: whether :func:`~.cluster_checks.align_clusters` has moved a row.
        with_several_rows: the number of clusters that have more than one row.
    """

    clusters: int
    is_chosen: bool
    splits_people: bool
    is_aligned: bool
    with_several_rows: int


class ClusteredModel(CheckedModel):
    """A regression with a cluster-robust covariance; see :mod:`hansa.analytics.cluster_robust`.

    A subclass declares the field ``cluster``. If :meth:`_needs_clusters`, every state after the first of its own rounds has
    ``CLUSTERED``. It then adds up its scores by :meth:`_read_clusters`, and reports the sandwich covariance. This class
    leaves out the rows without a cluster, counts the clusters, adds the remarks and protects the answer.
    """

    cluster: str | None = None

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

    def _recall_clusters(self, table: Table, design: Design) -> tuple[Array, _Counts]:
        checker = table.checker
        min_rows = checker.min_rows if checker is not None and checker.check_inference else 1
        key = (self._identify(design), min_rows)
        return table.remember("clusters", key, lambda: self._find_clusters(table, design, min_rows))

    def _find_clusters(self, table: Table, design: Design, min_rows: int) -> tuple[Array, _Counts]:
        mask, _, _ = self._select_rows(table, design)
        persons = None if table.persons is None else table.persons[mask]
        values = cluster_robust.read_clusters(table, self.cluster)
        given = _renumber(np.flatnonzero(mask) if values is None else values[mask])

        codes = given
        is_chosen = self.cluster is not None and not table.is_person(self.cluster)
        if is_chosen and min_rows > 1 and mask.any():
            x, _, _ = self._build_matrix(table, design)
            codes = _renumber(align_clusters(given, x, self._number_strata(table, mask), persons, min_rows))

        splits_people = False
        if is_chosen and persons is not None:
            _, first_rows, person_of_row = np.unique(persons, return_index=True, return_inverse=True)
            splits_people = bool((codes != codes[first_rows][person_of_row]).any())

        sizes = np.bincount(codes)
        is_aligned = not np.array_equal(codes, given)
        return codes, _Counts(len(sizes), is_chosen, splits_people, is_aligned, int((sizes > 1).sum()))

    def _number_strata(self, table: Table, mask: Array) -> Array:
        """Return the stratum of each row in ``mask``; all are 0 in a model without strata."""
        strata: Array = np.zeros(np.count_nonzero(mask), np.int64)
        for name in getattr(self, "strata", ()):
            if not table.is_site(name):
                strata = _renumber(strata * len(strata) + _renumber(table.read_column(name).values[mask]))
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
        return {**shapes, _COUNTS: (len(_Counts._fields),), _SQUARED_SIZES: ()} if CLUSTERED in state else shapes

    def sums(self, table: Table, state: State) -> Sums:
        sums = super().sums(table, state)
        if CLUSTERED not in state:
            return sums

        codes, counts = self._recall_clusters(table, self._read_design(state))
        sizes = np.bincount(codes) / _SIZE_UNIT
        return {**sums, _COUNTS: np.array(counts, np.float64), _SQUARED_SIZES: np.asarray(sizes @ sizes)}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        result = super().next(state, total)
        if not isinstance(result, Answer) or CLUSTERED not in state:
            return result

        # If only a few people have several rows, the difference from the unclustered variance describes them too.
        counts = read_cluster_counts(total)
        min_rows = get_min_rows(total)
        may_single_out = counts.is_chosen or 0 < counts.with_several_rows < min_rows
        needs_rounding = CHECKS_INFERENCE in total and min_rows > 1 and may_single_out
        return protect_clusters(result) if needs_rounding else result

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
        counts = read_cluster_counts(total)
        clusters = float(counts.clusters)
        if clusters < 2:
            raise RunError(
                "all rows are in one cluster, which gives no standard error", remedy="choose smaller clusters"
            )

        answer = replace(answer, notes={**answer.notes, "clusters": clusters})
        effective_clusters = (answer.notes["rows"] / _SIZE_UNIT) ** 2 / total[_SQUARED_SIZES]  # by Kish's formula
        if effective_clusters < min(_MIN_EFFECTIVE_CLUSTERS, clusters / 2):
            answer = answer.with_remarks(
                "A few clusters hold many of the rows, so the standard errors can be too small."
            )

        if self.cluster is None:
            return answer.with_remarks(*cluster_robust.describe_person_clusters(clusters, parameters=len(answer.rows)))

        answer = answer.with_remarks(
            f"Standard errors are clustered by {self.cluster} (sandwich, HC0). Equal values at two sites are two clusters."
        )
        if counts.is_aligned:
            answer = answer.with_remarks(ALIGNED_CLUSTERS)
        if counts.splits_people:
            answer = answer.with_remarks(
                f"{SEVERAL_ROWS}, and some are in more than one cluster, where their rows are treated as independent. To"
                " cluster by person, remove cluster."
            )
        elif REPEATED_PEOPLE in total:
            answer = answer.with_remarks(f"{SEVERAL_ROWS}, and each person is in one cluster, which accounts for that.")
        return answer.with_remarks(*cluster_robust.describe_few_clusters(clusters, len(answer.rows)))


def read_cluster_counts(total: Sums) -> _Counts:
    """Return the pooled counts of a round whose state has ``CLUSTERED``."""
    return _Counts(*np.rint(total[_COUNTS]).tolist())


def _renumber(values: Array) -> Array:
    _, codes = np.unique(values, return_inverse=True)
    return codes
