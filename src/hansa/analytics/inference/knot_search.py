"""A regression whose splines leave some knots open: a search for pooled quantiles, and then the fit."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

import msgspec

from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.descriptive.quantiles import Quantiles
from hansa.analytics.formulas.splines import Spline
from hansa.analytics.inference.refitting import Refittable
from hansa.analytics.query import Answer, Query
from hansa.analytics.table import Table
from hansa.errors import MessageRefused, RunError

_FIT: Final = "fit"
_REMEDY: Final = "set its knots, lower_bound and upper_bound, or lower df"


@final
@dataclass(frozen=True)
class KnotSearch(CompoundQuery):
    """What runs for a regression with a spline that has ``df``, or that lacks a boundary knot."""

    query: Refittable

    @property
    def _splines(self) -> dict[str, Spline]:
        return {spline.name: spline for spline in self.query.list_open_splines()}

    def list_stages(self) -> Sequence[Sequence[Query]]:
        searches = [_make_search(spline).query for spline in self._splines.values()]
        example_knots = {name: list(map(float, range(len(spline.knots)))) for name, spline in self._splines.items()}
        return [searches, [self.query.vary(knots=example_knots)]]

    def check(self, table: Table) -> None:
        self.query.check(table)

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        if not all(name in outcomes for name in self._splines):
            return dict.fromkeys(self._splines)
        return {_FIT: {name: _read_knots(spline, outcomes[name]) for name, spline in self._splines.items()}}

    def make_part(self, name: str, inputs: Inputs) -> Part:
        if name != _FIT:
            return _make_search(self._splines[name])

        knots = msgspec.convert(inputs, dict[str, list[float]])
        if not self.query.accepts_knots(knots):
            raise MessageRefused("the server sends knots that do not suit the formula's splines")
        return Part(self.query.vary(knots=knots))

    def combine(self, outcomes: Outcomes) -> Answer:
        remarks = []
        for name, spline in self._splines.items():
            knots = ", ".join(f"{knot:.6g}" for knot in _read_knots(spline, outcomes[name]))
            remarks.append(f"The knots of {name}, from pooled quantiles and including the boundaries, are {knots}.")
        if any(spline.kind != "cr" for spline in self._splines.values()):
            remarks.append(
                "R chooses other knots by default; for the same fit, pass these as knots and Boundary.knots."
            )
        return outcomes[_FIT].with_remarks(*remarks)


def _make_search(spline: Spline) -> Part:
    """Return the part that finds the quantiles of a spline's argument, in all rows that have it."""
    levels = tuple(spline.list_quantile_levels())
    if spline.argument.is_column:
        return Part(Quantiles(tuple(spline.columns), levels, method="linear"))

    name = f"@{spline.argument.text}"
    return Part(Quantiles((name,), levels, method="linear"), columns={name: spline.argument.evaluate})


def _read_knots(spline: Spline, quantiles: Answer) -> list[float]:
    """Return all knots of a spline.

    Raises:
        RunError: a quantile was suppressed, or the knots do not increase.
    """
    knots = spline.fill_knots([column[0] for column in quantiles.values])
    if any(map(math.isnan, knots)):
        raise RunError(f"too few rows lie between or beyond the default knots of {spline.name}", remedy=_REMEDY)
    if not spline.accepts(knots):
        listed = ", ".join(f"{knot:.6g}" for knot in knots)
        raise RunError(f"the default knots of {spline.name} do not increase: {listed}", remedy=_REMEDY)
    return knots
