"""The parameters of a fitted regression, from which a party can predict its own rows."""

from __future__ import annotations

import msgspec

from hansa.analytics.exclusions import ExclusionRule
from hansa.errors import RunError


class NoEstimate(RunError):
    """The rows determine no finite estimate, whatever the disclosure rules are."""


class Fit(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a fit adds to the settings of its query. The two together determine the model's predictions.

    Args:
        names: the names of the coefficients.
        coefficients: their values, in the columns' own units.
        levels: the levels of each factor, as the fit has settled them.
        knots: all knots of each spline for which the formula leaves some to the pooled quantiles.
        left_out: the columns of the design matrix that have no coefficient, because the others determine them.
        exclusions: the rules by which the sites find the people whom the fit leaves out. They describe those people, so
            only the analyses of the same run get them, and its answer has none.
    """

    names: list[str]
    coefficients: list[float]
    levels: dict[str, list[float | str]] = {}
    knots: dict[str, list[float]] = {}
    left_out: list[str] = []
    exclusions: list[ExclusionRule] = []
