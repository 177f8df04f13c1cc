"""The sites' tables, the mix of plans, and the check of each result against the pooled rows."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hansa.remote import RemoteRun

MIX: Final = ("training", "query", "cohort", "query", "query", "study", "query", "cohort", "query", "query")
"""The kinds of ten consecutive runs. A "cohort" is a query on a cohort that nobody has asked about before."""
STARTER: Final = "starter.toml"
"""The file into which ``hansa init`` writes the plan of the trainings."""
_COLUMNS: Final = ("age", "dose", "marker", "ill")
_ROWS: Final = 2000
_NEW_ROWS_PER_MONTH: Final = 100
_SECURE_SUM: Final = 'aggregation = [{ name = "clip", clip_norm = 5.0 }, { name = "secure_sum" }]\n'


def make_rows(site: str, month: int) -> NDArray[np.float64]:
    """Return a site's table. Each month replaces the oldest rows, so that a late run has no more to read than an early one."""
    count = _ROWS + month * _NEW_ROWS_PER_MONTH
    features = np.random.default_rng(list(site.encode())).uniform(-1, 1, (count, 3))[-_ROWS:].round(4)
    is_ill = features[:, 1] + features[:, 2] > 0

    # With a gap between the classes, the held-out loss keeps falling. Early stopping would otherwise end each month's
    # trainings at another round, and their costs could not be compared.
    features[:, 2] += np.where(is_ill, 0.25, -0.25)
    return np.column_stack([features, is_ill])


def write_rows(file: Path, rows: NDArray[np.float64]) -> None:
    """Write a table as CSV."""
    np.savetxt(file, rows, fmt="%g", delimiter=",", header=",".join(_COLUMNS), comments="")


def score_new_patients(result: RemoteRun) -> NDArray[np.float64]:
    """Return a model's probabilities for rows that no site has."""
    columns = dict(zip(_COLUMNS, make_rows("elsewhere", 0).T, strict=True))
    return np.asarray(list(result.artifact().predict_proba(columns).values()), dtype=float)


class Request(NamedTuple):
    """The run with this number."""

    number: int

    @property
    def kind(self) -> str:
        """Its entry in :data:`MIX`."""
        return MIX[self.number % len(MIX)]

    @property
    def column(self) -> str:
        """The column whose mean it asks for."""
        return _COLUMNS[1 + self.number % 2]

    @property
    def min_age(self) -> float:
        """The bound of its cohort. Each hundred runs have cohorts of the same sizes, but none is repeated."""
        if self.kind != "cohort":
            return -1.0
        return round(-0.9 + self.number % 100 * 0.015 + self.number * 1e-6, 6)

    def format_plan(self, starter: str) -> str:
        """Return its plan as TOML. That of a training is ``starter``."""
        if self.kind == "training":
            return starter

        query = f'{{ name = "statistics", columns = ["{self.column}"] }}'
        if self.kind == "study":
            regression = '{ name = "regression", family = "linear", formula = "ill ~ dose" }'
            query = f'{{ name = "study", analyses = {{ summary = {query}, fit = {regression} }} }}'

        cohort = f'cohort = {{ older = "age >= {self.min_age}" }}\n' if self.kind == "cohort" else ""
        return f'{_SECURE_SUM}{cohort}protocol = {{ name = "analysis", query = {query} }}\n'

    def is_answered_by(self, result: RemoteRun, sites: Sequence[str], month: int) -> bool:
        """Return whether a result has the mean of all these sites' current rows, or a model that predicts their labels."""
        rows = np.concatenate([make_rows(site, month) for site in sites])
        if self.kind == "training":
            predictions = np.asarray(result.predict(dict(zip(_COLUMNS, rows.T, strict=True))), dtype=float)
            return bool(np.mean(predictions == rows[:, 3]) > 0.9)

        summary = result.answer.tables["summary"] if self.kind == "study" else result.answer
        expected = rows[rows[:, 0] >= self.min_age, _COLUMNS.index(self.column)].mean()
        return bool(abs(summary["mean"][self.column] - expected) < 1e-5)
