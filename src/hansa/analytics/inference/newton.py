"""Federated Newton-Raphson for maximum likelihood estimation, on standardized columns.

The parties sum the log-likelihood, its gradient g and the information matrix I (the negative Hessian) at the current
coefficients b, and the server steps to b + d with d = I^-1 g. A step that lowers the likelihood is halved.

Near a finite maximum the Newton decrement g . d falls quadratically. Under complete or quasi-complete separation it
falls only by a factor of e per step, while each step still moves the linear predictor of some rows by about 1. The
step then points along the direction of divergence, which names the columns.

Reference: Albert and Anderson, "On the existence of maximum likelihood estimates in logistic regression models",
Biometrika 71(1), 1984.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.fit import NoEstimate
from hansa.analytics.inference.site_levels import hide_site_levels
from hansa.analytics.query import State, Sums
from hansa.core.tensor import Array
from hansa.errors import RunError

MAX_STEPS: Final = 80
"""The maximum number of steps, halved ones included."""
INTERCEPT: Final = "(intercept)"
_SINGULAR_RATIO: Final = 1e-13
"""The information matrix counts as singular if its smallest eigenvalue is below this fraction of the largest."""
_ROUNDING_RATIO: Final = 1e-14
"""An eigenvalue of a sum of outer products is rounding noise if it is below this fraction of the largest."""
_TOLERANCE: Final = 1e-16
"""The decrement at convergence: a step of 1e-8 standard errors."""
_FLAT: Final = 1e-8
"""Below this decrement, convergence that is not quadratic means separation or rounding noise."""


class Maximum(NamedTuple):
    """The maximum likelihood estimate, its covariance, the log-likelihood, and the number of steps taken."""

    coefficients: Array
    covariance: Array
    likelihood: float
    steps: int


def start(beta: Array) -> State:
    """Return the initial public state at the coefficients ``beta``.

    Its entry ``at`` holds the coefficients at which the next sums are taken, and ``before`` those of the last accepted
    step, whose ``likelihood`` and ``decrement`` it also keeps.
    """
    return {
        "at": beta,
        "before": beta,
        "likelihood": np.array(-np.inf),
        "decrement": np.array(np.inf),
        "steps": np.array(0),
    }


def penalize(total: Sums, beta: Array, penalties: Array) -> Sums:
    """Subtract the ridge penalty sum_j penalties_j b_j^2 / 2 from the log-likelihood and its derivatives."""
    return {
        "likelihood": total["likelihood"] - penalties @ beta**2 / 2,
        "gradient": total["gradient"] - penalties * beta,
        "information": total["information"] + np.diag(penalties),
    }


def step(state: State, total: Sums, names: Sequence[str], *, may_diverge: bool = True) -> State | Maximum:
    """Take a Newton step, and return the next public state or, on convergence, the maximum.

    Args:
        state: this round's public state. Entries that :func:`start` did not make are kept.
        total: the sums ``likelihood`` (the log-likelihood; NaN after an overflow), ``gradient`` and ``information``
            at ``state["at"]``.
        names: the coefficients' names, for error messages.
        may_diverge: false if a finite maximum is certain, as with least squares or a ridge penalty.

    Raises:
        RunError: there is no unique maximum, because of collinearity or separation, or the steps do not converge.
    """
    beta = state["at"]
    steps = int(state["steps"]) + 1
    likelihood = float(total["likelihood"])
    if steps > MAX_STEPS:
        raise NoEstimate(
            f"the fit did not converge in {MAX_STEPS} steps; {_name_largest(beta, names)} has the largest effect",
            remedy="check it for outliers and separation, or set ridge",
        )

    # Reject the last step if it lowered the likelihood, and try half of it.
    previous_likelihood = float(state["likelihood"])
    tolerance = 1e-9 * (1 + abs(previous_likelihood))
    if not likelihood >= previous_likelihood - tolerance:  # also true for NaN
        halfway = (beta + state["before"]) / 2
        return {**state, "at": halfway, "steps": np.array(steps)}

    covariance = invert(total["information"])
    if covariance is None:
        # Collinearity shows in the first step. A matrix that becomes singular later means that there is no maximum.
        if steps == 1 or not may_diverge:
            raise _build_collinearity_error(total["information"], names)
        raise build_separation_error(beta - state["before"], names)

    delta = covariance @ total["gradient"]
    decrement = float(delta @ total["gradient"])
    previous_decrement = float(state["decrement"])

    # A fit has stalled if its decrement is tiny but no longer falls quadratically. If its coefficients still move, it
    # is diverging. Otherwise only rounding noise is left, and it has converged.
    is_stalled = previous_decrement < _FLAT and decrement > 0.1 * previous_decrement
    still_moves = np.abs(delta).max() > 1e-5 * (1 + np.abs(beta).max())
    if is_stalled and may_diverge and still_moves:
        raise build_separation_error(delta, names)
    if steps > 1 and (is_stalled or decrement < _TOLERANCE):
        return Maximum(beta + delta, covariance, likelihood, steps)

    return {
        **state,
        "at": beta + delta,
        "before": beta,
        "likelihood": np.array(likelihood),
        "decrement": np.array(decrement),
        "steps": np.array(steps),
    }


def step_within(
    free: slice, state: State, total: Sums, names: Sequence[str], *, may_diverge: bool = True
) -> State | Maximum:
    """Take a :func:`step` in the coefficients that ``free`` selects. The others keep their values, and have no variance."""

    def restore(values: Array) -> Array:
        beta = state["at"].copy()
        beta[free] = values
        return beta

    narrow_state = {**state, "at": state["at"][free], "before": state["before"][free]}
    narrow_total = {
        "likelihood": total["likelihood"],
        "gradient": total["gradient"][free],
        "information": total["information"][free, free],
    }
    result = step(narrow_state, narrow_total, names[free], may_diverge=may_diverge)
    if not isinstance(result, Maximum):
        return {**result, "at": restore(result["at"]), "before": restore(result["before"])}

    covariance = np.zeros_like(total["information"])
    covariance[free, free] = result.covariance
    return result._replace(coefficients=restore(result.coefficients), covariance=covariance)


def require_full_rank(information: Array, names: Sequence[str]) -> None:
    """Check that a matrix of cross-products is not singular.

    Raises:
        RunError: it is. The error names the collinear columns.
    """
    if invert(information) is None:
        raise _build_collinearity_error(information, names)


def compute_sandwich(bread: Array, meat: Array) -> Array:
    """Return the robust covariance B M B, given the inverse information B and the sum M of the scores' outer products.

    With collinear columns under a small ridge penalty, B is huge in a direction in which M holds only rounding noise. That
    noise is removed first, since the product would amplify it into the standard errors.
    """
    diagonal = np.diag(meat)
    scale = np.sqrt(np.where(diagonal > 0, diagonal, 1.0))
    values, vectors = np.linalg.eigh(meat / np.outer(scale, scale))
    is_signal = values > _ROUNDING_RATIO * values[-1]

    root = bread @ (scale[:, None] * vectors[:, is_signal] * np.sqrt(values[is_signal]))
    covariance: Array = root @ root.T
    return covariance


def invert(information: Array) -> Array | None:
    """Invert a symmetric matrix; return None if it is numerically singular."""
    # Scaling to a unit diagonal makes the test independent of the columns' units. eigh() sorts in ascending order.
    scale = _compute_divisors(information)
    values, vectors = np.linalg.eigh(information / scale)
    if not values[0] > _SINGULAR_RATIO * values[-1]:
        return None
    return (vectors / values) @ vectors.T / scale


def _compute_divisors(information: Array) -> Array:
    """Return the divisors that scale a matrix to unit diagonal. A diagonal entry that is rounding noise stays small."""
    diagonal = np.diag(information)
    is_significant = diagonal > 1e-12
    root = np.sqrt(np.where(is_significant, diagonal, 1e6))  # The large divisor shrinks rounding noise further.
    return np.outer(root, root)


def _build_collinearity_error(information: Array, names: Sequence[str]) -> RunError:
    """Build the error that names the columns in the null space."""
    values, vectors = np.linalg.eigh(information / _compute_divisors(information))
    threshold = max(values[0], _SINGULAR_RATIO * values[-1])
    null_space = vectors[:, values <= threshold]
    loadings = np.linalg.norm(null_space, axis=1)
    collinear = [name for name, loading in zip(names, loadings, strict=True) if loading > 1e-4 and name != INTERCEPT]

    columns = hide_site_levels(", ".join(collinear))
    return NoEstimate(f"the columns {columns} are collinear or constant", remedy="remove one of them, or set ridge")


def _name_largest(direction: Array, names: Sequence[str], fraction: float = 1.0) -> str:
    """Name the covariates whose entries are at least ``fraction`` of the largest, largest first."""
    # The intercept is named only if it is the sole coefficient.
    is_ignored = [name == INTERCEPT and len(names) > 1 for name in names]
    sizes = np.where(is_ignored, -1.0, np.abs(direction))
    threshold = fraction * sizes.max()
    return ", ".join(f"'{names[index]}'" for index in np.argsort(-sizes) if sizes[index] >= threshold)


def build_separation_error(direction: Array, names: Sequence[str]) -> RunError:
    """Build the error for a likelihood that rises without end along ``direction``."""
    return NoEstimate(
        f"perfect separation (complete or quasi-complete) by {_name_largest(direction, names, fraction=0.1)}: "
        "the maximum likelihood estimate is infinite, or too large to determine",
        remedy="remove the column or level, or set ridge",
    )
