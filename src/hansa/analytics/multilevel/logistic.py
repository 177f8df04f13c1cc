"""The logistic model with a random intercept per site, by maximum likelihood with adaptive Gauss-Hermite quadrature.

The model is logit P(y = 1) = X b + s z, with z ~ N(0, 1) for each site. The log-likelihood is a sum with one term per site:

    sum_i log integral exp(l_i(b, s, z)) phi(z) dz

where l_i is the ordinary log-likelihood of site i. Each site integrates on nodes that it centres on the mode of its
integrand and scales by the curvature there. By Louis's identity, the gradient of its term is the posterior mean of the
gradient of l_i, and its information is the posterior mean of that of l_i, less the posterior covariance of the gradient.

The server takes Newton steps (:mod:`hansa.analytics.inference.newton`) in b and t, where s = s_0 sinh(t), and s_0 is about the
standard error of one site's own intercept. The likelihood is even in t, so a variance of zero is an ordinary maximum and
no boundary. For a large s it is nearly concave in t, which it is not in s.

References: Pinheiro and Bates, "Approximations to the Log-Likelihood Function in the Nonlinear Mixed-Effects Model",
Journal of Computational and Graphical Statistics 4(1), 1995; Louis, "Finding the Observed Information Matrix when Using
the EM Algorithm", Journal of the Royal Statistical Society B 44(2), 1982.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Final

import numpy as np

from hansa.analytics.inference import newton
from hansa.analytics.inference.model_cells import list_penalties
from hansa.analytics.multilevel.estimates import MixedFit, Sample
from hansa.analytics.query import State, Sums
from hansa.core.tensor import Array
from hansa.errors import RunError

_NODE_COUNTS: Final = (31, 101, 301)
_NODE_SPACING: Final = 0.4
"""A site takes the fewest quadrature nodes that lie this close in log odds. One without events needs many, because its
integrand is a wide normal density that the likelihood cuts off sharply."""
LATENT_VARIANCE: Final = math.pi**2 / 3
"""The variance of the standard logistic distribution, which takes the place of a residual variance."""
LARGEST_ACCURATE_SD: Final = 10.0
"""Up to this s, the error of a site's log-likelihood is below 1e-4 even if the site has no events."""
_INITIAL_SD: Final = 0.5
_LARGEST_SD: Final = 25.0
_LARGEST_STEP: Final = 1.0
"""The largest Newton step in t."""
_ZERO: Final = 1e-4
"""A smaller t is reported as a variance of zero."""
_NEAR_MAXIMUM: Final = 1e-2
"""Below this Newton decrement, a step needs no check, and the quadrature's error could make the check fail."""
_MAX_MODE_STEPS: Final = 100


def start(coefficients: Array, sample: Sample) -> State:
    """Return the public state of the first round, at these fixed effects."""
    return newton.start(np.append(coefficients, math.asinh(_INITIAL_SD / _compute_sd_unit(sample))))


def list_shapes(state: State, coefficients: int) -> Mapping[str, tuple[int, ...]]:
    """Return the shapes of a round's sums, for this many coefficients."""
    size = coefficients + 1
    return {"likelihood": (), "gradient": (size,), "information": (size, size)}


def compute_sums(x: Array, y: Array, offset: Array, weights: Array, state: State, sample: Sample) -> Sums:
    """Return a site's marginal log-likelihood, and its gradient and information with respect to b and s."""
    eta = x @ state["at"][:-1] + offset
    sd = _compute_sd_unit(sample) * math.sinh(state["at"][-1])
    nodes, posterior, likelihood = _integrate(eta, y, weights, sd)

    # The nodes are visited one by one, because an array of all rows at all nodes could exhaust the memory.
    gradients = np.zeros((len(nodes), x.shape[1] + 1))
    variance_moments = np.zeros((3, len(y)))  # each row's posterior mean of its variance times 1, z and z^2
    for index in np.flatnonzero(posterior > 1e-20):
        z = nodes[index]
        residuals, variances = _evaluate_rows(eta + sd * z, y)
        scores = weights * residuals
        gradients[index] = np.append(scores @ x, z * scores.sum())
        variance_moments += posterior[index] * np.outer([1, z, z**2], weights * variances)

    cross = variance_moments[1] @ x
    information = np.block([[(variance_moments[0] * x.T) @ x, cross[:, None]], [cross, variance_moments[2].sum()]])

    gradient = posterior @ gradients
    deviations = gradients - gradient
    information -= (posterior * deviations.T) @ deviations
    return {"likelihood": np.asarray(likelihood), "gradient": gradient, "information": information}


def _integrate(eta: Array, y: Array, weights: Array, sd: float) -> tuple[Array, Array, float]:
    """Return a site's quadrature nodes for z, their posterior probabilities, and its marginal log-likelihood."""
    mode, curvature = _find_mode(eta, y, weights, sd)

    # Near its centre, a rule with n nodes has the spacing pi / sqrt(n).
    needed = (math.pi * sd / _NODE_SPACING) ** 2 / curvature
    count = next((count for count in _NODE_COUNTS if count >= needed), _NODE_COUNTS[-1])
    standard_nodes, log_weights = _make_quadrature_rule(count)
    nodes = mode + standard_nodes / math.sqrt(curvature)

    signs = 1 - 2 * y
    likelihoods = np.array([-weights @ np.logaddexp(0, signs * (eta + sd * z)) for z in nodes])
    log_masses = likelihoods + log_weights + (standard_nodes**2 - nodes**2 - math.log(curvature)) / 2

    largest = log_masses.max()
    masses = np.exp(log_masses - largest)
    return nodes, masses / masses.sum(), largest + math.log(masses.sum())


@cache
def _make_quadrature_rule(count: int) -> tuple[Array, Array]:
    """Return the Gauss-Hermite nodes for the standard normal distribution, and the logarithms of their weights."""
    nodes, weights = np.polynomial.hermite_e.hermegauss(count)
    return nodes, np.log(weights / weights.sum())


def _find_mode(eta: Array, y: Array, weights: Array, sd: float) -> tuple[float, float]:
    """Return the posterior mode of a site's z, and the negative second derivative of the log posterior there."""
    # The log posterior is concave, so the sign of its slope brackets the mode. Bisection replaces a step that overshoots.
    high = abs(sd) * float(weights.sum())
    low = -high
    z = 0.0
    curvature = 1.0
    previous_step = math.inf
    for _ in range(_MAX_MODE_STEPS):
        residuals, variances = _evaluate_rows(eta + sd * z, y)
        slope = sd * float(weights @ residuals) - z
        curvature = sd**2 * float(weights @ variances) + 1
        step = slope / curvature
        if abs(step) < 1e-12 * (1 + abs(z)):
            break

        if slope > 0:
            low = z
        else:
            high = z
        if not low < z + step < high or abs(step) > 2 * previous_step:
            step = (low + high) / 2 - z

        previous_step = abs(step)
        z += step

    return z, curvature


def _evaluate_rows(eta: Array, y: Array) -> tuple[Array, Array]:
    """Return each row's residual y - p and variance p (1 - p), precisely even where p is close to 0 or 1."""
    odds_of_rarer = np.exp(-np.abs(eta))
    commoner = 1 / (1 + odds_of_rarer)
    rarer = odds_of_rarer * commoner

    is_commoner_outcome = (eta > 0) == (y == 1)
    return (2 * y - 1) * np.where(is_commoner_outcome, rarer, commoner), rarer * commoner


def advance(state: State, total: Sums, sample: Sample, names: Sequence[str]) -> State | MixedFit:
    """Return the next public state or, on convergence, the fit on the standardized columns.

    Raises:
        RunError: there is no unique maximum, because of collinearity or separation, or the steps do not converge.
    """
    unit = _compute_sd_unit(sample)
    t = float(state["at"][-1])
    if abs(unit * math.sinh(t)) > _LARGEST_SD:
        raise RunError(
            f"the mixed model did not converge: the sd of the sites' intercepts exceeds {_LARGEST_SD:g}, because the site and"
            " the covariates all but determine the outcome",
            remedy="check that the outcome varies within the sites, and look for separation",
        )

    if state["decrement"] < _NEAR_MAXIMUM:
        state = {**state, "likelihood": np.array(-np.inf)}

    parameters = [*names, "(site variance)"]
    penalized = newton.penalize(_convert_to_t(total, unit, t), state["at"], list_penalties(state, parameters))
    result = newton.step(state, _limit_step(penalized), parameters)
    if not isinstance(result, newton.Maximum):
        return result
    return _build_fit(result, unit)


def _compute_sd_unit(sample: Sample) -> float:
    """Return s_0: the standard error of the log odds at a site of the mean size, if half of its rows have the event."""
    return min(2 / math.sqrt(sample.mean_site_size), 1.0)


def _convert_to_t(total: Sums, unit: float, t: float) -> Sums:
    """Return the derivatives with respect to b and t, given those with respect to b and s."""
    jacobian = np.ones(len(total["gradient"]))
    jacobian[-1] = unit * math.cosh(t)

    information = total["information"] * np.outer(jacobian, jacobian)
    information[-1, -1] -= total["gradient"][-1] * unit * math.sinh(t)
    return {"likelihood": total["likelihood"], "gradient": total["gradient"] * jacobian, "information": information}


def _limit_step(sums: Sums) -> Sums:
    """Return the derivatives with enough information about t that Newton's step in it goes uphill, and not too far.

    The log-likelihood is concave in b, but need not be in t. Near the maximum nothing changes.
    """
    information = sums["information"].copy()
    regression = np.linalg.lstsq(information[:-1, :-1], information[:-1, -1], rcond=None)[0]
    profile_slope = sums["gradient"][-1] - regression @ sums["gradient"][:-1]
    profile_information = information[-1, -1] - regression @ information[:-1, -1]

    information[-1, -1] += max(abs(profile_slope) / _LARGEST_STEP - profile_information, 0)
    return {**sums, "information": information}


def _build_fit(maximum: newton.Maximum, unit: float) -> MixedFit:
    """Return the fit, with the standard errors of the variance by the delta method."""
    t = abs(float(maximum.coefficients[-1]))
    site_variance = 0.0
    site_error = math.nan
    if t > _ZERO:
        site_variance = (unit * math.sinh(t)) ** 2
        site_error = unit**2 * math.sinh(2 * t) * math.sqrt(maximum.covariance[-1, -1])

    return MixedFit(
        coefficients=maximum.coefficients[:-1],
        covariance=maximum.covariance[:-1, :-1],
        site_variance=site_variance,
        site_variance_error=site_error,
        residual_variance=LATENT_VARIANCE,
        residual_variance_error=math.nan,
        icc_error=site_error * LATENT_VARIANCE / (site_variance + LATENT_VARIANCE) ** 2,
        log_likelihood=maximum.likelihood,
    )


def predict_site_effect(eta: Array, y: Array, weights: Array, site_variance: float) -> Array:
    """Return the conditional mode of a site's intercept, and its conditional variance from the curvature there."""
    sd = math.sqrt(site_variance)
    mode, curvature = _find_mode(eta, y, weights, sd)
    return np.array([sd * mode, site_variance / curvature])
