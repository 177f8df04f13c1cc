"""A Gaussian mixture model (GMM) with full covariances, fitted by expectation-maximization (EM).

E-step: each party computes its rows' responsibilities r_ik, and sends the sums of r_ik, r_ik x_i and r_ik x_i x_i^T.
M-step: the server computes each component's weight, mean and covariance from the totals.

The first rounds find the initial components as k-means clusters of the rescaled columns
(:mod:`hansa.analytics.clusters.cluster_search`). In those rounds, a row's responsibility is 1 for its cell.

Reference: Dempster, Laird and Rubin, "Maximum Likelihood from Incomplete Data via the EM Algorithm", Journal of the
Royal Statistical Society B 39(1), 1977.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, combinations_with_replacement
from typing import ClassVar, Final, NamedTuple, final

import numpy as np

from hansa.analytics.clusters import cluster_search
from hansa.analytics.disclosure.declarations import declare_clustered_rows, find_complete_rows
from hansa.analytics.noise import Noise, qualify_clusters
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import (
    CHECKS_COMPLEMENTS,
    Answer,
    State,
    Sums,
    if_weighted,
    list_weight_remarks,
    require_columns,
    require_finite,
    require_ranges,
    require_rows,
    select_weighted_rows,
)
from hansa.analytics.row_selection import RowSelection, has_suppressed_value, require_all_columns
from hansa.analytics.table import Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.rng import Key
from hansa.core.tensor import Array

THREAT_MODEL: Final = ThreatModel(
    "The sums of many rounds can jointly reveal individual values of a party with few rows. Secure aggregation is"
    " therefore required, and then the sums do not reveal which party holds a value."
)
_VARIANCE_FLOOR: Final = 1e-6
"""This fraction of a column's variance is added to each component's, so that one of identical rows is not singular."""
_NEAR_FLOOR_RATIO: Final = 100
"""A variance below this multiple of the floor is noticeably affected by it."""
_DUPLICATE_DISTANCE: Final = 0.01
"""Two components coincide if their means are closer than this many standard deviations in every column."""


class _Mixture(NamedTuple):
    """The result of an M-step, for columns that are rescaled to [-1, 1].

    Attributes:
        shares, means, covariances: the parameters of each component.
        is_active: whether each component was updated.
        is_floored: whether the variance floor noticeably affects each component.
        pooled_variances: each column's variance over all rows.
    """

    shares: Array
    means: Array
    covariances: Array
    is_active: Array
    is_floored: Array
    pooled_variances: Array


@final
@dataclass(frozen=True)
class GaussianMixture(Groupable, Weightable):
    """A Gaussian mixture fitted by EM: each component's weight, mean and covariance.

    EM starts from k-means clusters, which take up to two thirds of the rounds. It finds a local optimum, so for
    overlapping components compare the ``likelihood`` of several seeds. Each row contributes to every component in proportion to its responsibility.

    Args:
        columns: the column names.
        n_components: the number of components.
        low, high: each column's range, in which the initial means are drawn.
        rounds: the maximum number of rounds, including those of k-means.
        tol: the tolerance: EM stops once the mean log-likelihood improves by less.
        seed: the seed of the initial means.
    """

    columns: tuple[str, ...]
    n_components: int
    low: tuple[float, ...]
    high: tuple[float, ...]
    rounds: int = 100
    tol: float = 1e-4
    seed: int = 0

    cells: ClassVar[frozenset[str]] = frozenset({"share"})
    can_omit_columns: ClassVar[bool] = True
    _fits_columns_jointly: ClassVar[bool] = True
    searches: ClassVar[bool] = True  # responsibilities depend on a row's values and change every round
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 96

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "low", "high")
        require_columns(self, self.columns)
        validation.count("GaussianMixture.n_components", self.n_components)
        validation.count("GaussianMixture.rounds", self.rounds)
        validation.positive("GaussianMixture.tol", self.tol)
        require_ranges(self, self.columns, self.low, self.high)

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(), analysed_columns=drop_unset(*self.columns, self.by), listed_columns=self.columns
        )

    def first(self) -> State:
        """Return the initial public state: the parameters, the last mean log-likelihood and the number of rounds done.

        The parameters describe the rescaled columns, and ``share`` holds the components' weights. Until EM starts, the
        state also has the ``centres`` of k-means.
        """
        width = len(self.columns)
        means = Key.root(self.seed).child("means").generator().uniform(-1, 1, (self.n_components, width))
        covariances = np.tile(np.eye(width) / self.n_components ** (2 / width), (self.n_components, 1, 1))
        shares = np.full(self.n_components, 1 / self.n_components)

        return {
            "share": shares,
            "mean": means,
            "covariance": covariances,
            "likelihood": np.array(-np.inf),
            "round": np.array(0),
            "centres": means,
        }

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        cells = self._get_cell_shape(state)
        width = len(self.columns)
        return {
            "rows": (),
            "share": cells,
            "sum": (*cells, width),
            "product": (*cells, width, width),
            "likelihood": (),
        }

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"weight": self._get_cell_shape(state)}

    def _get_cell_shape(self, state: State) -> tuple[int, ...]:
        return cluster_search.get_cell_shape(state) if "centres" in state else (self.n_components,)

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection([require_all_columns(self.columns)], is_total_revealing=has_suppressed_value)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        cells = self._get_cell_shape(state)

        def find_shares(table: Table) -> Array:
            values, _ = select_weighted_rows(table, self.columns, complete=True)
            shares = np.zeros((len(table), math.prod(cells)))
            shares[find_complete_rows(table, self.columns)], _ = _run_e_step(self._rescale(values), state)
            return shares

        components = Cells("share", cells, find_shares, covers=("sum", "product"), are_categories=False)
        parameters = self.n_components * (len(self.columns) + 1)
        return [*declare_clustered_rows(self.columns, parameters=parameters), components]

    def sums(self, table: Table, state: State) -> Sums:
        """Run the E-step on this party's rows.

        With the responsibilities r_ik and sample weights w_i, ``share`` is the sum of r_ik, ``weight`` of w_i r_ik,
        ``sum`` of w_i r_ik x_i, and ``product`` of w_i r_ik x_i x_i^T.
        """
        values, weights = select_weighted_rows(table, self.columns, complete=True)
        rows = self._rescale(values)

        responsibilities, log_likelihoods = _run_e_step(rows, state)
        weighted = weights[:, None] * responsibilities  # shape (rows, components)

        cells = self._get_cell_shape(state)
        width = len(self.columns)
        return {
            "rows": np.array(float(len(rows))),
            "share": responsibilities.sum(axis=0).reshape(cells),
            "sum": (weighted.T @ rows).reshape(*cells, width),
            "product": np.einsum("ng,na,nb->gab", weighted, rows, rows).reshape(*cells, width, width),
            "likelihood": weights @ log_likelihoods,
            **if_weighted(table, weighted.sum(axis=0).reshape(cells)),
        }

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if Noise.of(total) is None:
            require_rows(float(total["rows"]), self.n_components * (len(self.columns) + 1))
        if "centres" in state and cluster_search.continues_search(state, self.rounds):
            return self._advance_search(state, total)

        round = int(state["round"]) + 1
        total_weight = total.get("weight", total["rows"]).sum()
        mixture = _maximize(state, total, total_weight)

        likelihood = total["likelihood"] / total_weight
        improves = likelihood - state["likelihood"] > self.tol
        if round < self.rounds and improves:
            return {
                "share": mixture.shares / mixture.shares.sum(),
                "mean": mixture.means,
                "covariance": mixture.covariances,
                # The likelihood of the k-means round is that of other parameters, so it is no baseline.
                "likelihood": np.array(-np.inf) if "centres" in state else likelihood,
                "round": np.array(round),
                **cluster_search.keep_outcome(state),
            }

        remarks = list_weight_remarks("weight" in total)
        if improves:
            remarks.append(f"EM did not converge in {round} rounds; raise rounds.")
        if cluster_search.is_cut_short(state) and self.n_components > 1:
            remarks.append(cluster_search.CUT_SHORT)
        remarks += _describe_degeneracies(mixture)

        columns = self._tabulate(mixture)
        if CHECKS_COMPLEMENTS in total and np.isnan(total["share"]).any():
            smallest = int(np.where(mixture.is_active, mixture.shares, np.inf).argmin())
            for values in columns.values():
                values[smallest] = np.nan
            remarks.append(
                "The next smallest component is suppressed, because the overall mean would reveal the small one."
            )

        # Subtract the log Jacobian of the rescaling, to report the likelihood in the original units.
        notes = {"likelihood": float(likelihood - np.log(self._half_widths).sum()), "rounds": float(round)}
        names = [f"group {k}" for k in range(1, self.n_components + 1)]
        return qualify_clusters(Answer.of(names, columns, notes, remarks=remarks), total, total["share"])

    def _advance_search(self, state: State, total: Sums) -> State:
        """Return the next state of the k-means search. A component that it leaves empty keeps its initial covariance."""
        weights = total.get("weight", total["share"])
        totals = cluster_search.CellSums(total["share"], weights, total["sum"], Noise.of(total))
        ones = np.ones(len(self.columns))
        search = cluster_search.advance_search(state, totals, 0 * ones, ones, rounds=self.rounds, seed=self.seed)

        parameters = {name: state[name] for name in ("share", "covariance", "likelihood")}
        return {**parameters, **search, "mean": search["centres"]}

    def _tabulate(self, mixture: _Mixture) -> dict[str, list[float]]:
        """Return the columns of the answer, in the original units."""
        half = self._half_widths
        means = mixture.means * half + np.add(self.low, self.high) / 2

        columns = {"share": np.where(mixture.is_active, mixture.shares, np.nan).tolist()}
        columns.update(zip(self.columns, means.T.tolist(), strict=True))
        for a, b in combinations_with_replacement(range(len(half)), 2):
            if a == b:
                name = f"variance of {self.columns[a]}"
            else:
                name = f"covariance of {self.columns[a]} and {self.columns[b]}"
            columns[name] = (mixture.covariances[:, a, b] * half[a] * half[b]).tolist()
        return columns

    @property
    def _half_widths(self) -> Array:
        return (np.array(self.high) - self.low) / 2

    def _rescale(self, rows: Array) -> Array:
        """Rescale rows so that each column's range maps to [-1, 1]."""
        return (2 * rows - np.add(self.low, self.high)) / np.subtract(self.high, self.low)


def _run_e_step(rows: Array, state: State) -> tuple[Array, Array]:
    """Return each row's responsibilities, shape (rows, components or cells), and its log-likelihood."""
    log_density = np.log(state["share"]) + _log_density(rows, state["mean"], state["covariance"])

    # Each row's largest log density is subtracted so that the exponential does not underflow.
    highest = log_density.max(axis=1, keepdims=True, initial=-np.inf)
    unnormalized = np.exp(log_density - highest)
    totals = unnormalized.sum(axis=1, keepdims=True)
    log_likelihoods = (highest + np.log(totals))[:, 0]
    if "centres" not in state:
        return unnormalized / totals, log_likelihoods

    cells, _ = cluster_search.assign_cells(rows, state)
    is_member = cells[:, None] == np.arange(math.prod(cluster_search.get_cell_shape(state)))
    return is_member.astype(float), log_likelihoods


def _maximize(state: State, total: Sums, total_weight: Array) -> _Mixture:
    """Compute each component's parameters from the sums over all parties: the M-step."""
    mass = total.get("weight", total["share"])
    shares = mass / total_weight
    with np.errstate(divide="ignore", invalid="ignore"):
        means = total["sum"] / mass[:, None]
        covariances = total["product"] / mass[:, None, None] - means[:, :, None] * means[:, None]

    # The pooled variances, not the range, set the scale of the floor, so that a wide range does not make it bind.
    pooled_squares = np.diag(total["product"].sum(axis=0))
    pooled_means = total["sum"].sum(axis=0) / total_weight
    pooled_variances = pooled_squares / total_weight - pooled_means**2
    rounding_error = 1e-14 * pooled_squares / total_weight
    floor = _VARIANCE_FLOOR * pooled_variances.clip(0, 1) + rounding_error + 1e-100
    variances = np.diagonal(covariances, axis1=1, axis2=2)
    is_floored = (variances < _NEAR_FLOOR_RATIO * floor).any(axis=1)
    covariances += np.diag(floor)

    # A component keeps its parameters if its total responsibility is below 1 or was suppressed.
    is_active = total["share"] >= 1

    noise = Noise.of(total)
    if noise is not None:
        is_active &= ~noise.dominates(mass)
        covariances[is_active] = _make_positive_definite(covariances[is_active], noise.std / mass[is_active])
        shares = mass / mass[is_active].sum() if is_active.any() else shares

    return _Mixture(
        shares=np.where(is_active, shares, state["share"]),
        means=np.where(is_active[:, None], means, state["mean"]),
        covariances=np.where(is_active[:, None, None], covariances, state["covariance"]),
        is_active=is_active,
        is_floored=is_floored,
        pooled_variances=pooled_variances,
    )


def _make_positive_definite(covariances: Array, floors: Array) -> Array:
    """Return noisy covariance matrices as symmetric ones, each without an eigenvalue below its floor."""
    values, vectors = np.linalg.eigh((covariances + covariances.transpose(0, 2, 1)) / 2)
    values = np.maximum(values, floors[:, None])
    repaired: Array = (vectors * values[:, None, :]) @ vectors.transpose(0, 2, 1)
    return repaired


def _describe_degeneracies(mixture: _Mixture) -> list[str]:
    """Return a remark for each way in which the fitted components are degenerate."""
    remarks = []
    if (mixture.is_floored & mixture.is_active).any():
        remarks.append("A component has almost no variance in some column, so a lower bound on it affects the answer.")
    if not mixture.is_active.all():
        remarks.append(
            "A component is empty or a small cell; lower n_components, or use another seed or a range closer to the data."
        )
    if _has_duplicate(mixture.means[mixture.is_active], np.sqrt(mixture.pooled_variances.clip(0))):
        remarks.append("Two components coincide; use another seed, or a range closer to the data.")
    return remarks


def _has_duplicate(means: Array, std: Array) -> bool:
    """Return whether two components have nearly the same mean, given each column's standard deviation."""
    return any((np.abs(first - second) < _DUPLICATE_DISTANCE * std).all() for first, second in combinations(means, 2))


def _log_density(rows: Array, means: Array, covariances: Array) -> Array:
    """Return each row's log density under each component, shape (rows, components).

    With the Cholesky factor L of the covariance and d columns, it is -||L^-1 (x - mean)||^2 / 2 - log det L - d log(2 pi) / 2.
    """
    factors = np.linalg.cholesky(covariances)
    whitened = np.linalg.solve(factors, (rows[:, None] - means).transpose(1, 2, 0))
    half_log_det = np.log(np.diagonal(factors, axis1=1, axis2=2)).sum(axis=1)
    return -(whitened**2).sum(axis=1).T / 2 - half_log_det - rows.shape[1] / 2 * np.log(2 * np.pi)
