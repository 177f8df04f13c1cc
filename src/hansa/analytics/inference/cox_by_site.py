"""The rounds of a Cox model that is stratified by site, in which no event time leaves a party.

Each risk set lies within one party, so the log partial likelihood is a sum of terms that the parties compute alone, at
their exact times. A Newton round pools that sum, its gradient and its information, as in a generalized linear model. One
last round pools what the robust errors, the test of proportional hazards and the concordance need.

For that test, the public state has a ``clock``: the pooled mean and standard deviation of the event times. The
entry ``extended`` asks for its sums, in the last round.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from hansa.analytics import wide_sums
from hansa.analytics.inference import concordance, cox_grid, partial_likelihood, proportional_hazards, risk_sets
from hansa.analytics.inference.follow_up import FollowUp
from hansa.analytics.inference.follow_up_checks import CoveredRows
from hansa.analytics.inference.partial_likelihood import RiskSets, RowsAtRisk
from hansa.analytics.inference.proportional_hazards import INFORMATION, MEAT, SCORE
from hansa.analytics.query import State, Sums
from hansa.analytics.table import Table
from hansa.core.disclosure import Support, Variation
from hansa.core.tensor import Array

_MAX_SUM: Final = 2.0**39
"""A larger sum over standardized rows comes from a step that overshot. It is within the default range of a secure sum."""


def get_step_shapes(size: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of :func:`sum_derivatives` for ``size`` coefficients."""
    return {"overflow": (), "weight": (), "likelihood": (), "gradient": (size,), "information": (size, size)}


def get_residual_shapes(state: State, *, robust: bool) -> dict[str, tuple[int, ...]]:
    """Return the shapes of :func:`sum_residuals`."""
    size = len(state["at"])
    shapes: dict[str, tuple[int, ...]] = {"pairs": (wide_sums.FLOAT_LIMBS, 2)}
    if robust:
        shapes["meat"] = (size, size)
    if "extended" in state:
        shapes |= {SCORE: (1, 2 * size), INFORMATION: (1, 2 * size, 2 * size)}
        if robust:
            shapes[MEAT] = shapes[INFORMATION]
    return shapes


def declare_event_times(label: str, read: Callable[[Table], CoveredRows]) -> Support[Table]:
    """Return the support of the sums that involve the event times. If nearly all events share one, they rest on the rest."""

    def read_event_times(table: Table) -> Array:
        covered = read(table)
        rows = covered.follow_up
        return covered.spread(np.where(rows.died, rows.time, np.nan)[:, None], np.nan)

    covers = ("event times", SCORE, INFORMATION, MEAT)
    return Variation("event times", [label], read_event_times, covers=covers, is_required=False, is_fixed=True)


def sum_derivatives(x: Array, rows: FollowUp, state: State, *, is_efron: bool) -> Sums:
    """Return the events' weight, and the log-likelihood and its derivatives; zeros if these overflow."""
    sums = {name: np.zeros(shape) for name, shape in get_step_shapes(x.shape[1]).items()}
    if not rows.died.any():
        return sums

    with np.errstate(all="ignore"):
        rows_at_risk, sets, _ = _sum_risk_sets(x, rows, state, is_efron)
        derivatives = partial_likelihood.differentiate_locally(sets, rows_at_risk, state["at"])

    if not all((np.abs(values) < _MAX_SUM).all() for values in derivatives.values()):
        return {**sums, "overflow": np.ones(())}
    return {**sums, "weight": np.asarray(sets.weight.sum()), **derivatives}


def sum_residuals(
    x: Array,
    rows: FollowUp,
    state: State,
    grid: Sequence[float],
    clusters: Array | None,
    *,
    is_efron: bool,
    robust: bool,
) -> Sums:
    """Return the sums of the last round, for rows whose times are indices into ``grid`` if that is not empty.

    Returns:
        pairs: the weight of the concordant and of the comparable pairs, as limbs.
        others: the sums of the module ``proportional_hazards``, and with ``robust`` its meats, by the rows' ``clusters``.
    """
    beta = state["at"]
    sums = {name: np.zeros(shape) for name, shape in get_residual_shapes(state, robust=robust).items()}
    if not rows.died.any():
        return sums

    # A matrix product may round equal rows differently, and so break a tie.
    sums["pairs"] = wide_sums.split_floats(concordance.sum_pairs(rows, (x * beta).sum(axis=1)))

    rows_at_risk, sets, axis = _sum_risk_sets(x, rows, state, is_efron)
    hazards = {"hazards": partial_likelihood.tabulate_hazards(sets, len(beta))}

    if "extended" in state:
        times = proportional_hazards.standardize_times(cox_grid.to_times(grid, axis.times), state)
        derivatives = proportional_hazards.extend_derivatives(
            lambda power: partial_likelihood.differentiate_locally(sets, rows_at_risk, beta, times**power)
        )
        sums.update(derivatives)
        hazards["timed hazards"] = partial_likelihood.tabulate_hazards(sets, len(beta), times)

    if robust:
        if clusters is not None:
            clusters = clusters[risk_sets.find_spans(axis, rows).is_at_risk]
        sums.update(proportional_hazards.sum_meats(rows_at_risk, beta, hazards, clusters))
    return sums


def read_concordance(total: Sums) -> float:
    """Return the concordance index, from the pooled results of :func:`sum_residuals`."""
    concordant, comparable = wide_sums.join_floats(total["pairs"])
    return float(concordant / comparable) if comparable > 0 else np.nan


def _sum_risk_sets(
    x: Array, rows: FollowUp, state: State, is_efron: bool
) -> tuple[RowsAtRisk, RiskSets, risk_sets.Axis]:
    """Return the rows that are at risk, the sums over the risk sets, and their times and strata."""
    axis = risk_sets.find_local_axis(rows)
    rows_at_risk = partial_likelihood.select_rows_at_risk(_centre_within_strata(x, rows.stratum), rows, axis)

    event_counts = None
    if is_efron and state["repeats"]:
        event_counts = rows_at_risk.weights * state["unit"]
    elif is_efron:
        event_counts = np.ones(len(rows_at_risk.weights))

    sets = partial_likelihood.sum_local_risk_sets(rows_at_risk, state["at"], axis, event_counts)
    return rows_at_risk, sets, axis


def _centre_within_strata(x: Array, strata: Array) -> Array:
    """Subtract each stratum's means. That changes no result, and keeps exp(x b) in range if the strata differ widely."""
    sizes = np.bincount(strata).clip(min=1)
    means = np.column_stack([np.bincount(strata, column) / sizes for column in x.T])
    return np.asarray(x - means[strata])
