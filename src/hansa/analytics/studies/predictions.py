"""A fitted regression as a variable: its predictions, and the propensity weights that follow from them.

With the treatment z and the propensity score e, a row's weight is

    ate      z / e + (1 - z) / (1 - e)
    att      z + (1 - z) e / (1 - e)
    overlap  z (1 - e) + (1 - z) e

Reference: Li, Morgan and Zaslavsky, "Balancing Covariates via Propensity Score Weighting", Journal of the American
Statistical Association 113(521), 2018.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import Final, Literal, final

import numpy as np

from hansa.analytics.compound.weighted import read_weights
from hansa.analytics.fit import Fit
from hansa.analytics.inference.regression import Regression
from hansa.analytics.table import Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.tensor import Array
from hansa.errors import ConfigError

_WEIGHTS: Final = ("ate", "att", "overlap")


@final
@dataclass(frozen=True)
class ModelVariable:
    """A variable of a :class:`~hansa.analytics.Study` that each site computes from one of the study's regressions.

    It is missing in a row that lacks a covariate, that has a level which the fit lacks, or whose person the fit leaves out.

    Args:
        model: the name of the analysis that fits the regression.
        value: ``"mean"`` for the prediction, such as a probability, ``"link"`` for the linear predictor, or ``"residual"``
            for the response less the prediction. ``"ate"``, ``"att"`` and ``"overlap"`` are the propensity weights of a
            logistic model of the treatment, for the effect in everyone, in the treated, and in the overlap population.
        clip: for weights, the propensity score is first limited to the range from ``clip`` to ``1 - clip``.
    """

    model: str
    value: Literal["mean", "link", "residual", "ate", "att", "overlap"] = "mean"
    _: KW_ONLY
    clip: float = 0.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.choice("ModelVariable.value", self.value, ("mean", "link", "residual", *_WEIGHTS))
        if not 0 <= self.clip < 0.5:
            raise ConfigError(f"ModelVariable.clip must be at least 0 and below 0.5, not {self.clip:g}")
        if self.clip and not self.is_weight:
            raise ConfigError(f"ModelVariable: clip applies to propensity weights, and not to the value {self.value!r}")

    @property
    def is_weight(self) -> bool:
        """Whether the variable is a propensity weight."""
        return self.value in _WEIGHTS

    def compute(self, table: Table, regression: Regression, fit: Fit) -> Array:
        """Return the variable's value in each row."""
        values = self._evaluate(table, regression, fit)
        if not fit.exclusions:
            return values

        # The other residuals add up to zero, so a mean over all rows would give those of the people who are left out.
        weights = None if regression.weights is None else read_weights(table, regression.weights)
        return np.where(regression.find_excluded_rows(table, fit, weights), np.nan, values)

    def _evaluate(self, table: Table, regression: Regression, fit: Fit) -> Array:
        if self.value == "link":
            return regression.predict(table, fit)

        mean = regression.predict_mean(table, fit)
        if self.value == "mean":
            return mean

        response = regression.read_response(table)
        if self.value == "residual":
            residuals: Array = response - mean
            return residuals

        score = np.clip(mean, self.clip, 1 - self.clip)
        return np.where(np.isnan(response + score), np.nan, self._weigh(response == 1, score))

    def compute_weights(self, table: Table, regression: Regression, fit: Fit) -> Array:
        """Return the variable for use as sample weights, which adjust for site without showing any site's value."""
        weights = self.compute(table, regression, fit)
        if regression.adjusts_for_site:
            table.excuse_site_term()
        return weights

    def _weigh(self, is_treated: Array, score: Array) -> Array:
        """Return the target population's density at each score, over the probability of the row's own treatment."""
        if self.value == "overlap":
            return np.where(is_treated, 1 - score, score)

        probability = np.where(is_treated, score, 1 - score)
        density = score if self.value == "att" else 1.0
        with np.errstate(divide="ignore", invalid="ignore"):  # an infinite weight is rejected where it is used
            weights: Array = density / probability
        return weights
