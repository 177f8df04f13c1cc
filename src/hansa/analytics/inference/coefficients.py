"""What the answers of all regressions share: the table of coefficients with their ratios, the covariance, and contrasts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.inference.contrasts import parse_contrast
from hansa.analytics.p_values import tabulate_coefficients
from hansa.analytics.query import Answer
from hansa.core.tensor import Array

PERFECT_FIT: Final = "The fit is essentially perfect in the rows that determine"
_RELATIVE_ROUNDING: Final = 1e-15
"""The rounding error of a stored number, relative to its size. R's ``summary.lm`` warns of a perfect fit below it too."""


class Estimates(NamedTuple):
    """A model's coefficients, in the columns' own units.

    Args:
        names, values: their names and values.
        covariance: their covariance matrix.
        dof: the degrees of freedom of their t tests; infinite for z tests.
        ratio: the name of a coefficient's exponential, such as ``"odds_ratio"``; empty if it has no meaning.
        rounding: the covariance that rounding errors alone could cause; None if only a variance of zero is suspect.
    """

    names: Sequence[str]
    values: Array
    covariance: Array
    dof: float = math.inf
    ratio: str = ""
    rounding: Array | None = None

    @property
    def standard_errors(self) -> Array:
        """The standard errors. One that is only rounding error is zero, so that its coefficient is not tested."""
        variances = np.diag(self.covariance)
        negligible = 0.0 if self.rounding is None else np.maximum(np.diag(self.rounding), 0.0)
        return np.sqrt(np.where(variances <= negligible, 0.0, variances))

    def describe_perfect_fit(self) -> list[str]:
        """Return the remark on the coefficients whose standard errors are zero; none if there are none."""
        names = [name for name, error in zip(self.names, self.standard_errors, strict=True) if error == 0]
        if not names:
            return []

        if len(names) == len(self.names):
            remark = (
                "The fit is essentially perfect: its residuals are only rounding errors, so the standard errors are zero"
                " and there are no p-values. Check whether the response is constant, or computed from the covariates."
            )
        else:
            remark = (
                f"{PERFECT_FIT} {', '.join(names)}, which therefore get a"
                " standard error of zero and no p-value. Check whether the response is constant in a group."
            )
        return [remark]

    def tabulate(self) -> dict[str, list[float]]:
        """Return the columns with each coefficient's Wald test and interval, and those of its ratio."""
        return add_ratios(tabulate_coefficients(self.values, self.standard_errors, self.dof), self.ratio)

    def list_tables(self, contrasts: Sequence[str]) -> dict[str, Answer]:
        """Return the further tables ``covariance`` and, if there are any, ``contrasts``."""
        tables = {"covariance": Answer.of(self.names, dict(zip(self.names, self.covariance.tolist(), strict=True)))}
        if contrasts:
            parsed = np.array([parse_contrast(text, self.names) for text in contrasts])
            weights = parsed[:, :-1]
            values = weights @ self.values + parsed[:, -1]
            covariance = weights @ self.covariance @ weights.T
            rounding = None if self.rounding is None else weights @ self.rounding @ weights.T
            combined = Estimates(contrasts, values, covariance, self.dof, self.ratio, rounding)
            tables["contrasts"] = Answer.of(contrasts, combined.tabulate())
        return tables


def estimate_residual_rounding(slopes: Array, centre: Array, scale: Array) -> float:
    """Return the size of the residuals that the rounding of a linear model's columns alone can cause.

    Standardizing a column removes its mean, but not the rounding error of its values, which grows with that mean.

    Args:
        slopes: the coefficients of the covariates, in the columns' own units.
        centre, scale: the mean and the standard deviation of each covariate, and then of the response.
    """
    magnitudes = np.hypot(centre, scale)
    return _RELATIVE_ROUNDING * float(np.abs(slopes) @ magnitudes[:-1] + magnitudes[-1])


def add_ratios(columns: dict[str, list[float]], ratio: str) -> dict[str, list[float]]:
    """Return the columns of coefficients with their exponentials under the name ``ratio``, unless that is empty."""
    if not ratio:
        return columns

    sources = {ratio: "coefficient", f"{ratio}_low": "ci_lower", f"{ratio}_high": "ci_upper"}
    with np.errstate(over="ignore"):
        return columns | {name: np.exp(columns[source]).tolist() for name, source in sources.items()}


def describe_ridge(ridge: float) -> list[str]:
    """Return the remark on a ridge penalty; none if there is no penalty."""
    if not ridge:
        return []

    remark = (
        f"The fit is penalized (ridge = {ridge:g}), which shrinks the coefficients towards 0, so the intervals and"
        " p-values are not those of a maximum likelihood fit. log_likelihood does not include the penalty."
    )
    return [remark]
