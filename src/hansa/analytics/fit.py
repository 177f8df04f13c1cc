"""The parameters of a fitted regression, from which a party can predict its own rows."""

from __future__ import annotations

import msgspec


class Fit(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a fit adds to the settings of its query. The two together determine the model's predictions.

    Args:
        names: the names of the coefficients.
        coefficients: their values, in the columns' own units.
        levels: the levels of each factor, as the fit has settled them.
        knots: all knots of each spline for which the formula leaves some to the pooled quantiles.
        left_out: the variables and columns of the design matrix that the output checker has removed.
    """

    names: list[str]
    coefficients: list[float]
    levels: dict[str, list[float | str]] = {}
    knots: dict[str, list[float]] = {}
    left_out: list[str] = []
