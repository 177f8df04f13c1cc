"""The curves of a model's splines, with pointwise 95% Wald intervals.

With the row d(x) of the design matrix and a reference value r, the curve is the contrast c b for c = d(x) - d(r), and its
variance is c V c'. The points lie between the boundary knots, which are public, so they show no person's extreme value.

A spline's *modifiers* are the variables that it interacts with. It gets a curve for each combination of their values.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, product
from typing import Final, final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.disclosure.flags import find_flag_values
from hansa.analytics.formulas.coding import DesignColumn
from hansa.analytics.formulas.splines import Spline
from hansa.analytics.formulas.variables import Variable
from hansa.analytics.inference.coefficients import add_ratios
from hansa.analytics.query import Answer
from hansa.core.tensor import Array
from hansa.presentation.answer_view import COVARIANCE, CURVE, CURVE_PREFIX
from hansa.presentation.svg_charts import ticks

_MAX_STEPS: Final = 80
_MAX_CURVES: Final = 12
"""The maximum number of curves of one spline."""


@final
@dataclass(frozen=True)
class SplineCurves:
    """What the curves need to know of a model.

    Args:
        columns: the columns of the design matrix, without the intercept.
        centre, scale: their means and standard deviations.
        knots: all knots of each spline.
        levels: the levels of each factor.
        hidden: the coefficients that the answer will not show. A curve that depends on one is left out.
    """

    columns: Sequence[DesignColumn]
    centre: Array
    scale: Array
    knots: Mapping[Spline, Sequence[float]]
    levels: Mapping[Variable, Sequence[str]]
    hidden: Collection[str]

    def add_to(self, answer: Answer) -> Answer:
        """Return a model's exact answer with a further table for each curve."""
        variables = _list_variables(self.columns)
        splines = {spline.argument.text: spline for spline in self.knots if spline in variables}
        for spline in splines.values():
            answer = self._add_curves(answer, spline)
        return answer

    def _add_curves(self, answer: Answer, spline: Spline) -> Answer:
        argument = spline.argument.text
        grid, reference = _choose_grid(self.knots[spline])
        labels = [f"{argument}={x:.12g}" for x in grid]

        varying = self._evaluate_along(argument, grid)
        columns = [column for column in self.columns if any(variable in varying for variable, _ in column.parts)]
        modifiers = [variable for variable in _list_variables(columns) if variable not in varying]
        settings = [self._list_settings(variable).items() for variable in modifiers]

        curves = {}
        for combination in islice(product(*settings), _MAX_CURVES):
            values = varying | dict(zip(modifiers, (row for _, row in combination), strict=True))
            rows = np.zeros((len(grid), len(answer.rows)))
            for column in columns:
                parts = [values[variable][..., index] for variable, index in column.parts]
                rows[:, answer.rows.index(column.name)] = math.prod(parts)

            contrasts = rows - rows[reference]
            if not contrasts[:, [name in self.hidden for name in answer.rows]].any():
                condition = " at " + ", ".join(text for text, _ in combination) if combination else ""
                curves[f"{CURVE_PREFIX}{argument}{condition}"] = _tabulate(answer, labels, contrasts)

        remarks = self._describe_related_terms(spline, varying, modifiers)
        n_curves = math.prod(map(len, settings))
        if n_curves > _MAX_CURVES:
            remarks.append(f"{spline.name} has too many curves, so only the first {_MAX_CURVES} are computed.")
        if len(curves) < min(n_curves, _MAX_CURVES):
            remarks.append(f"A curve of {argument} is left out where it would give a hidden coefficient.")
        return replace(answer, tables={**answer.tables, **curves}).with_remarks(*remarks)

    def _evaluate_along(self, argument: str, grid: Array) -> dict[Variable, Array]:
        """Return the columns of the argument and of its splines on the grid, as ``ns(age, 3) + age:arm`` has both."""
        values: dict[Variable, Array] = {}
        for variable in _list_variables(self.columns):
            if isinstance(variable, Spline) and variable.argument.text == argument:
                values[variable] = variable.evaluate(grid, self.knots[variable])
            elif variable.name == argument and variable not in self.levels:
                values[variable] = grid[:, None]
        return values

    def _list_settings(self, modifier: Variable) -> dict[str, Array]:
        """Return the values at which a modifier is held, each as a text with the variable's columns there."""
        if isinstance(modifier, Spline):
            knots = self.knots[modifier]
            grid, reference = _choose_grid(knots)
            points = grid[[0, reference, -1]]
            texts = [f"{modifier.argument.text}={x:.12g}" for x in points]
            return dict(zip(texts, modifier.evaluate(points, knots), strict=True))

        if modifier in self.levels:
            texts = [f"{modifier.columns[0]}={level}" for level in self.levels[modifier]]
            return dict(zip(texts, np.eye(len(texts)), strict=True))

        return {f"{modifier.name}={x:.12g}": np.array([x]) for x in self._choose_numbers(modifier)}

    def _choose_numbers(self, modifier: Variable) -> tuple[float, float]:
        """Return a flag's values, or else two round numbers near the mean and a standard deviation above it."""
        for column, mean, deviation in zip(self.columns, self.centre.tolist(), self.scale.tolist(), strict=False):
            if column.parts == ((modifier, 0),):
                decimals = -math.floor(math.log10(deviation))
                round_numbers = (round(mean, decimals), round(mean + deviation, decimals))
                return find_flag_values(mean, deviation**2) or round_numbers

        return 0.0, 1.0  # A variable without a term of its own has no pooled moments.

    def _describe_related_terms(
        self, spline: Spline, varying: Collection[Variable], modifiers: Sequence[Variable]
    ) -> list[str]:
        """Return the remarks on the terms that a reader could misread beside the curve."""
        argument = spline.argument.text
        with_spline = _list_variables([column for column in self.columns if spline in dict(column.parts)])

        remarks = []
        for variable in _list_variables(self.columns):
            if variable in modifiers and variable in with_spline and not isinstance(variable, Spline):
                remarks.append(
                    f"{variable.name} interacts with {spline.name}, so its own coefficients hold only at the lower"
                    f" boundary knot, {argument} = {self.knots[spline][0]:.6g}."
                )
            if variable not in varying and set(variable.columns) & set(spline.columns):
                remarks.append(f"The curve of {argument} holds {variable.name} constant, although they share a column.")
        return remarks


def _list_variables(columns: Sequence[DesignColumn]) -> list[Variable]:
    return list(dict.fromkeys(variable for column in columns for variable, _ in column.parts))


def _choose_grid(knots: Sequence[float]) -> tuple[Array, int]:
    """Return round numbers between the boundary knots, and the index of the one nearest to the median knot."""
    inside = [x for x in ticks(knots[0], knots[-1], _MAX_STEPS) if knots[0] <= x <= knots[-1]]
    grid = np.array(inside if len(inside) > 1 else knots)
    return grid, int(np.abs(grid - np.median(knots)).argmin())


def _tabulate(model: Answer, labels: Sequence[str], contrasts: Array) -> Answer:
    """Return one curve, as a ratio if the model has ratios. ``contrasts`` has the shape (points, coefficients)."""
    fitted = {name: np.array(column) for name, column in model.columns.items()}
    values = contrasts @ fitted["coefficient"]
    variances = (contrasts @ np.array(model.tables[COVARIANCE].values) * contrasts).sum(axis=1)
    errors = np.sqrt(variances.clip(0))

    # The model's own intervals have the right quantile, whether it is of Student's t or of the normal distribution.
    quantile = np.nansum(fitted["ci_upper"] - fitted["coefficient"]) / (np.nansum(fitted["standard_error"]) or 1.0)
    linear = {
        "coefficient": values.tolist(),
        "ci_lower": (values - quantile * errors).tolist(),
        "ci_upper": (values + quantile * errors).tolist(),
    }

    ratio = next((name for name in model.names if name.endswith("_ratio")), "")
    shown = {name: column for name, column in add_ratios(linear, ratio).items() if name.startswith(ratio)}
    return Answer.of(labels, {**shown, "standard_error": errors.tolist()}, kind=CURVE)
