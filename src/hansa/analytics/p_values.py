"""p-values and confidence intervals, from SciPy's distributions."""

from __future__ import annotations

from types import ModuleType

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import MissingExtra


def import_scipy_special() -> ModuleType:
    """Import and return ``scipy.special``. It has the distribution functions of ``scipy.stats``, and loads much faster.

    Raises:
        MissingExtra: SciPy is not installed.
    """
    try:
        from scipy import special
    except ModuleNotFoundError:
        raise MissingExtra("a query with a significance test", "site") from None
    return special


def compute_log_factorials(counts: Array) -> Array:
    """Return log(n!) for each count n."""
    return np.asarray(import_scipy_special().gammaln(counts + 1))


def run_chi_squared_test(statistic: float, dof: int) -> dict[str, float]:
    """Return a chi-squared test's statistic, degrees of freedom and p-value.

    >>> round(run_chi_squared_test(3.841, 1)["p_value"], 3)
    0.05
    """
    p_value = float(import_scipy_special().chdtrc(dof, np.maximum(statistic, 0))) if dof > 0 else np.nan
    return {"chi_squared": statistic, "degrees_of_freedom": dof, "p_value": p_value}


def compute_t_p_values(statistics: Array | float, dof: float) -> Array:
    """Return the two-sided p-values of t statistics."""
    return np.asarray(2 * import_scipy_special().stdtr(dof, -np.abs(statistics)))


def compute_critical_t(dof: float) -> float:
    """Return the 97.5% quantile of Student's t distribution; NaN without degrees of freedom."""
    return float(import_scipy_special().stdtrit(dof, 0.975))


def compute_q(estimates: Array, variances: Array) -> float:
    """Return Cochran's statistic of heterogeneity."""
    mean = np.average(estimates, weights=1 / variances)
    return float(((estimates - mean) ** 2 / variances).sum())


def tabulate_coefficients(values: Array, errors: Array, dof: float) -> dict[str, list[float]]:
    """Return the columns of a coefficient table, with each coefficient's Wald test and 95% confidence interval.

    Args:
        values, errors: the coefficients and their standard errors.
        dof: the degrees of freedom of Student's t distribution; infinite for the normal distribution.

    A perfect fit has no error, and so no test. Otherwise a coefficient that is only rounding error would be significant.

    >>> tabulate_coefficients(np.array([0.0, 1e-20]), np.zeros(2), 10)["p_value"]
    [nan, nan]
    """
    margin = compute_critical_t(dof) * errors
    statistics = abs(values) / np.where(errors > 0, errors, np.nan)

    columns = {
        "coefficient": values,
        "standard_error": errors,
        "p_value": compute_t_p_values(statistics, dof),
        "ci_lower": values - margin,
        "ci_upper": values + margin,
    }
    return {name: column.tolist() for name, column in columns.items()}
