"""Federated k-means: Lloyd's algorithm on per-cluster counts and sums.

The public state holds the centroids (``centres``, shape (clusters, columns)) and the number of finished rounds. In each
round, every party assigns its rows to the nearest centroid and sends:

    count      the number of rows per cluster, and their ``weight`` if it has sample weights
    sum        the sum of each cluster's rows, with every column's range rescaled to [-1, 1]
    distance   the sum of the squared distances to the centroids, relative to the squared diagonal of the range

The server moves each centroid to the mean of its cluster. The rescaling bounds the sensitivity for DP noise. In the
first rounds the sums are those of two halves of each cluster, from which the server finds clusters to split and to merge
(:mod:`hansa.analytics.clusters.cluster_search`).

Reference: Lloyd, "Least Squares Quantization in PCM", IEEE Transactions on Information Theory 28(2), 1982.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.clusters import cluster_search
from hansa.analytics.disclosure.declarations import declare_clustered_rows, find_complete_rows
from hansa.analytics.noise import Noise, qualify_clusters
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import (
    CHECKS_COMPLEMENTS,
    NOISY,
    Answer,
    State,
    Sums,
    get_weighted,
    if_weighted,
    list_weight_remarks,
    require_columns,
    require_finite,
    require_ranges,
    select_weighted_rows,
)
from hansa.analytics.row_selection import RowSelection, has_suppressed_value, require_all_columns
from hansa.analytics.table import Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Support
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.rng import Key
from hansa.core.tensor import Array

THREAT_MODEL: Final = ThreatModel(
    "A single row that changes cluster is the difference of two rounds' sums, so the server can compute it, although"
    " under secure aggregation not which party holds it. The search for initial clusters sums parts of each"
    " cluster, including its ends, which makes that likelier for an outlier. ``record_level_dp`` protects each row.",
    reveals=(
        Leak(
            f"{THE_SERVER} can read the values of a person who is the only one to change cluster",
            Harm.RECORDS,
            when=lambda run: run.is_exact,
        ),
    ),
)


@final
@dataclass(frozen=True)
class KMeans(Groupable, Weightable):
    """k-means clustering by Lloyd's algorithm. The initial centroids are drawn from a public range, never from the rows.

    Up to two thirds of the rounds, and usually 12 to 25, also split and merge clusters, so that separate clusters are found
    whatever the seed. The answer says so if that search or the iteration has run out of rounds.

    The server sees each round's sums. If a single row changes cluster, they differ by that row, without identifying its
    party. Only ``record_level_dp`` protects against this, and it requires ``clipped``.

    Args:
        columns: the column names. Distances are not scaled, so columns with a larger range dominate.
        clusters: the number of centroids.
        low, high: each column's range, in which the initial centroids are drawn.
        clipped: whether values are clipped to that range.
        rounds: the maximum number of iterations. The query stops earlier once the centroids converge.
        seed: the seed of the initial centroids.
    """

    columns: tuple[str, ...]
    clusters: int
    low: tuple[float, ...]
    high: tuple[float, ...]
    clipped: bool = False
    rounds: int = 100
    seed: int = 0

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    can_omit_columns: ClassVar[bool] = True
    _fits_columns_jointly: ClassVar[bool] = True
    searches: ClassVar[bool] = True  # a row that changes its cluster is the difference of two rounds' sums
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 96

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "low", "high")
        require_columns(self, self.columns)
        validation.count("KMeans.clusters", self.clusters, least=2)
        validation.count("KMeans.rounds", self.rounds)
        require_ranges(self, self.columns, self.low, self.high)

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(), analysed_columns=drop_unset(*self.columns, self.by), listed_columns=self.columns
        )

    def reach(self, state: State) -> float | None:
        """Return the L2 sensitivity of a round's sums to one row."""
        # A clipped row is in one cell. It adds at most 1 to that cell's count, to the distance, and to the cell's sum in each column.
        return math.sqrt(2 + len(self.columns)) if self.clipped else None

    def first(self) -> State:
        """Return the initial public state."""
        draws = Key.root(self.seed).child("centres").generator().random((self.clusters, len(self.columns)))
        return {"centres": self.low + draws * np.subtract(self.high, self.low), "round": np.array(0)}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        cells = cluster_search.get_cell_shape(state)
        return {"count": cells, "sum": (*cells, len(self.columns)), "distance": ()}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"weight": cluster_search.get_cell_shape(state)}

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection([require_all_columns(self.columns)], is_total_revealing=has_suppressed_value)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        def find_clusters(table: Table) -> Array:
            rows, _ = self._select_rows(table)
            clusters = np.full(len(table), -1)
            clusters[find_complete_rows(table, self.columns)], _ = cluster_search.assign_cells(rows, state)
            return clusters

        cells = cluster_search.get_cell_shape(state)
        clusters = Cells("count", cells, find_clusters, covers=("sum", "weight"), are_categories=False)
        return [*declare_clustered_rows(self.columns, parameters=self.clusters, has_only_means=True), clusters]

    def _select_rows(self, table: Table) -> tuple[Array, Array]:
        """Return the complete rows, clipped if the query says so, and their weights."""
        rows, weights = select_weighted_rows(table, self.columns, complete=True)
        if self.clipped:
            rows = rows.clip(self.low, self.high)
        return rows, weights

    def sums(self, table: Table, state: State) -> Sums:
        """Assign this party's rows to their nearest centroids, and return the sums that the module describes."""
        rows, weights = self._select_rows(table)
        middle, half = self._range

        nearest, distance = cluster_search.assign_cells(rows, state)
        cells = cluster_search.get_cell_shape(state)
        member = (nearest[:, None] == np.arange(math.prod(cells))).astype(float)  # one-hot, shape (rows, cells)

        # Rescaled, so that a row within the range adds at most 1 to each coordinate.
        sums = (weights * member.T) @ ((rows - middle) / half)
        distance /= self._squared_diagonal
        if self.clipped:  # bounds the sensitivity even if the server sends out-of-range or NaN centroids
            distance = np.fmin(distance, 1)

        return {
            "count": member.sum(axis=0).reshape(cells),
            "sum": sums.reshape(*cells, -1),
            "distance": weights @ distance,
            **if_weighted(table, (weights @ member).reshape(cells)),
        }

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        centres = state["centres"]
        round = int(state["round"]) + 1
        middle, half = self._range

        if cluster_search.continues_search(state, self.rounds):
            totals = cluster_search.CellSums(total["count"], get_weighted(total), total["sum"], Noise.of(total))
            return cluster_search.advance_search(state, totals, middle, half, rounds=self.rounds, seed=self.seed)

        # A centroid does not move if its cluster is empty or its count was suppressed.
        has_rows = np.nan_to_num(total["count"]) > 0.5
        with np.errstate(divide="ignore", invalid="ignore"):
            mean = middle + half * total["sum"] / get_weighted(total)[:, None]
        updated = np.where(has_rows[:, None], mean, centres)
        if self.clipped:
            updated = updated.clip(self.low, self.high)

        # The second term is the rounding error of a centroid with a large offset.
        tolerance = 1e-9 * half + 4 * np.spacing(np.abs(centres))
        converged = (np.abs(updated - centres) <= tolerance).all()
        if round < self.rounds and not converged:
            return {**state, "centres": updated, "round": np.array(round)}

        answer = self._build_answer(updated, total, round, converged=converged, has_empty_cluster=not has_rows.all())
        return answer.with_remarks(cluster_search.CUT_SHORT) if cluster_search.is_cut_short(state) else answer

    def _build_answer(
        self, centres: Array, total: Sums, rounds: int, *, converged: bool, has_empty_cluster: bool
    ) -> Answer:
        """Return the answer from the final centroids and the last round's sums."""
        remarks = list_weight_remarks("weight" in total)
        if not converged and NOISY not in total:
            remarks.append(f"k-means did not converge in {rounds} rounds; raise rounds.")
        if self.clipped:
            remarks.append("Values outside [low, high] are clipped to that range.")
        if has_empty_cluster:
            remarks.append(
                "A cluster is empty or a small cell, so its centroid is not the mean of its rows; use fewer clusters,"
                " another seed, or a range closer to the data."
            )

        counts = get_weighted(total)
        if CHECKS_COMPLEMENTS in total and np.isnan(counts).any():
            is_smallest = np.arange(self.clusters) == np.where(counts > 0, counts, np.inf).argmin()
            counts = np.where(is_smallest, np.nan, counts)
            centres = np.where(is_smallest[:, None], np.nan, centres)
            remarks.append(
                "The next smallest cluster is suppressed, because the overall mean would reveal the small one."
            )

        names = [f"cluster {k}" for k in range(1, self.clusters + 1)]
        columns = {"count": counts.tolist()}
        columns.update(zip(self.columns, centres.T.tolist(), strict=True))
        notes = {"distance": total["distance"].item() * self._squared_diagonal, "rounds": float(rounds)}
        return qualify_clusters(Answer.of(names, columns, notes, remarks=remarks), total, counts, counts=["count"])

    @property
    def _squared_diagonal(self) -> float:
        """The largest squared distance between two points within the columns' ranges."""
        _, half = self._range
        return float(4 * half @ half)

    @property
    def _range(self) -> tuple[Array, Array]:
        """The midpoint and half-width of each column's range."""
        low = np.array(self.low)
        high = np.array(self.high)
        return (low + high) / 2, (high - low) / 2
