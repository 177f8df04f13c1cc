"""The score test of proportional hazards: would a Cox model fit better if its coefficients changed linearly with time?

The *extended model* has the coefficients b + c g, where g is the standardized time. Let U_k and I_k be the sums of each
risk set's gradient and information, multiplied by g^k. At the fit, where c = 0, the extended model has the score
U = (U_0, U_1) and the information I = (I_0, I_1; I_1, I_2). With A = (-I_1 I_0^-1, 1), the efficient score for c is
u = A U, and its variance is S = A I A^T. The statistics

    coefficient j   u_j^2 / S_jj        global   u^T S^-1 u

are chi-squared with 1 and p degrees of freedom. This is R's ``cox.zph(fit, transform = "identity", terms = FALSE)``.

That variance holds neither for clusters nor for sampling weights. The *robust* test therefore replaces the middle factor
of S by the sum of the outer products of the clusters' scores. Under a penalty U_0 is not zero, and u corrects for that to
first order, as in Neyman's C(alpha) test.

Reference: Grambsch and Therneau, "Proportional hazards tests and diagnostics based on weighted residuals", Biometrika
81(3), 1994.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from hansa.analytics.cluster_robust import sum_by_cluster
from hansa.analytics.inference.partial_likelihood import RowsAtRisk, compute_scores
from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import Answer, State, Sums
from hansa.core.tensor import Array

TABLE: Final = "proportional hazards"
"""The name of the test among an answer's tables."""
SCORE: Final = "extended score"
INFORMATION: Final = "extended information"
MEAT: Final = "extended meat"
"""The sums of the extended model. Each has a first axis of length 1, by which the output checker can withhold it."""

_MIN_VARIANCE: Final = 1e-10
"""A variance below this fraction of the largest in the extended model is rounding noise."""


def standardize_times(times: Array, state: State) -> Array:
    """Return g for some times, from the centre and the scale in the state's ``clock``."""
    centre, scale = state["clock"]
    return np.asarray((times - centre) / scale)


def extend_derivatives(differentiate: Callable[[int], Sums]) -> dict[str, Array]:
    """Return U and I, given a function of k that returns the derivatives with each event's weight multiplied by g^k."""
    plain, timed, squared = map(differentiate, range(3))
    score = np.append(plain["gradient"], timed["gradient"])
    information = np.block(
        [[plain["information"], timed["information"]], [timed["information"], squared["information"]]]
    )
    return {SCORE: score[None], INFORMATION: information[None]}


def sum_meats(rows: RowsAtRisk, beta: Array, hazards: Sums, clusters: Array | None) -> Sums:
    """Return the sums of the outer products of the clusters' scores: the model's ``meat``, and the extended model's.

    Args:
        rows, beta: a party's rows, and the fitted coefficients.
        hazards: the risk sets' ``hazards``, and for the extended model their ``timed hazards``, which are multiplied by g.
        clusters: the cluster of each of the rows; None if each is its own.
    """
    scores = sum_by_cluster(compute_scores(rows, beta, hazards["hazards"]), clusters)
    sums = {"meat": scores.T @ scores}

    if "timed hazards" in hazards:
        timed_scores = sum_by_cluster(compute_scores(rows, beta, hazards["timed hazards"]), clusters)
        extended_scores = np.hstack([scores, timed_scores])
        sums[MEAT] = (extended_scores.T @ extended_scores)[None]
    return sums


def tabulate(names: Sequence[str], sums: Sums, unit: float, *, is_robust: bool) -> Answer:
    """Return the test of each coefficient and the global one.

    Args:
        names: the coefficients.
        sums: the pooled sums of the extended model. The robust test needs :data:`MEAT`.
        unit: the number by which the weights were divided.
        is_robust: whether the model has sandwich standard errors.
    """
    size = len(names)
    information = sums[INFORMATION][0]
    inverse = np.linalg.pinv(information[:size, :size], _MIN_VARIANCE, hermitian=True)
    projection = np.hstack([-information[size:, :size] @ inverse, np.eye(size)])
    score = projection @ sums[SCORE][0]

    columns = _test_score(score, projection, information / unit)
    remarks = [
        (
            "These are score tests of a coefficient that changes linearly with time; a small p-value speaks against"
            " proportional hazards."
        )
    ]
    if is_robust:
        remarks.append("The column p_value treats the rows as independent, and any weights as frequencies.")
    if MEAT in sums:
        robust = _test_score(score, projection, sums[MEAT][0])
        columns |= {"robust_chi_squared": robust["chi_squared"], "robust_p_value": robust["p_value"]}
        remarks.append("The column robust_p_value accounts for clusters and weights as the standard errors do.")
    if np.isnan(list(columns.values())).any():
        remarks.append("A test is missing where too few event times or clusters inform it.")
    return Answer.of([*names, "(global)"], columns, remarks=remarks)


def _test_score(score: Array, projection: Array, extended_variance: Array) -> dict[str, list[float]]:
    """Return the columns of the tests of u, given A and the variance of U. The global test has the rank of S."""
    variance = projection @ extended_variance @ projection.T
    noise = _MIN_VARIANCE * np.diag(extended_variance).max()

    diagonal = np.diag(variance)
    statistics = score**2 / np.where(diagonal > noise, diagonal, np.nan)
    tests = [run_chi_squared_test(float(statistic), 1) for statistic in statistics]

    values, vectors = np.linalg.eigh(variance)
    is_informed = values > noise
    terms = (score @ vectors[:, is_informed]) ** 2 / values[is_informed]
    tests.append(run_chi_squared_test(float(terms.sum()) if len(terms) else np.nan, len(terms)))
    return {name: [test[name] for test in tests] for name in tests[0]}
