"""data/expressions: five filters and ten derived columns on a million rows, against the same steps in pandas."""

from __future__ import annotations

from typing import Any

import numpy as np

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.core.study import Study, select_cohort
from hansa.core.table import Column, Table

ROWS = 1_000_000
FILTERS = {
    "adult": "age BETWEEN 18 AND 90",
    "pressure recorded": "pressure > 0",
    "ward": "ward IN ('cardiology', 'medicine', 'surgery')",
    "recent": "admitted >= DATE '2016-01-01'",
    "measured": "weight IS NOT NULL AND (height > 140 OR sex = 'female')",
}
PAIN = {1: "typical", 2: "atypical", 3: "non-anginal", 4: "asymptomatic"}
AGE_EDGES = (0, 40, 65, 80, np.inf)
AGE_BANDS = ("young", "middle", "old", "very old")
VARIABLES = {
    "bmi": "weight / POWER(height / 100, 2)",
    "disease": "stage > 0",
    "mg_per_dl": "NULLIF(cholesterol, 0) * 38.67",
    "log_pressure": "LN(pressure)",
    "stay": "discharged - admitted",
    "year": "YEAR(admitted)",
    "diabetes": "code LIKE 'E1%'",
    "target": "CASE WHEN sex = 'male' THEN pressure - 5 ELSE COALESCE(pressure, 120) END",
    "pain_type": {"from": "pain", "recode": {str(code): label for code, label in PAIN.items()}},
    "age_band": {"from": "age", "cut": list(AGE_EDGES), "labels": list(AGE_BANDS)},
}


def measure(size: Size) -> Figures:
    """Time both from typed columns in memory to the cohort's rows with their derived columns.

    Raises:
        Disagreement: the two cohorts differ.
    """
    rows = size.of(ROWS, 2_000)
    table = _generate_table(rows)
    frame = _to_frame(table)
    _check_agreement(_run_hansa(table), _run_pandas(frame))

    repeats = size.of(5, 1)
    seconds = time_interleaved({"hansa": lambda: _run_hansa(table), "pandas": lambda: _run_pandas(frame)}, repeats)

    large = _generate_table(10 * rows)
    scaling = time_interleaved({"small": lambda: _run_hansa(table), "large": lambda: _run_hansa(large)}, size.of(3, 1))
    return [
        Figure("data/expressions", seconds["hansa"], "s", "pandas", seconds["pandas"]),
        Figure("data/expressions/rows", scaling["large"], "s", "a tenth of the rows", scaling["small"]),
    ]


def _generate_table(rows: int) -> Table:
    random = np.random.default_rng(0)
    is_present = np.ones(rows, bool)

    def draw_measurements(mean: float, deviation: float) -> Column:
        numbers = random.normal(mean, deviation, rows).round(1)
        return Column.from_numbers(np.where(random.random(rows) < 0.05, np.nan, numbers), "real")

    def draw_categories(*categories: str) -> Column:
        return Column("string", random.integers(len(categories), size=rows, dtype=np.int32), is_present, categories)

    admitted = random.integers(16_436, 20_089, rows).astype(np.float64)
    columns = {
        "age": Column.from_numbers(random.integers(10, 100, rows)),
        "pain": Column.from_numbers(random.integers(1, 5, rows)),
        "stage": Column.from_numbers(random.integers(0, 5, rows)),
        "pressure": draw_measurements(130, 20),
        "weight": draw_measurements(75, 12),
        "height": draw_measurements(170, 10),
        "cholesterol": draw_measurements(5, 1),
        "sex": draw_categories("female", "male"),
        "ward": draw_categories("cardiology", "medicine", "obstetrics", "surgery"),
        "code": draw_categories(*(f"{letter}{number}.9" for letter in "EI" for number in range(10, 99))),
        "admitted": Column("date", admitted, is_present),
        "discharged": Column("date", admitted + random.integers(0, 30, rows), is_present),
    }
    return Table(columns, rows)


def _to_frame(table: Table) -> Any:
    """Return the table in pandas' fastest types, with text as categoricals."""
    import pandas as pd

    columns: dict[str, Any] = {}
    for name in table.names:
        column = table[name]
        if column.kind == "string":
            columns[name] = pd.Categorical.from_codes(column.values, pd.Index(column.categories))
        elif column.kind == "date":
            columns[name] = pd.to_datetime(column.values, unit="D")
        else:
            columns[name] = column.values
    return pd.DataFrame(columns)


def _run_hansa(table: Table) -> dict[str, Column]:
    study = Study.from_dict({"cohort": FILTERS, "variables": VARIABLES})
    cohort = select_cohort(study, table)
    return {name: cohort[name] for name in VARIABLES}


def _run_pandas(frame: Any) -> Any:
    import pandas as pd

    variables = {
        "bmi": frame.weight / (frame.height / 100) ** 2,
        "disease": frame.stage > 0,
        "mg_per_dl": frame.cholesterol.mask(frame.cholesterol == 0) * 38.67,
        "log_pressure": np.log(frame.pressure),
        "stay": (frame.discharged - frame.admitted).dt.days,
        "year": frame.admitted.dt.year,
        "diabetes": frame.code.str.startswith("E1"),
        "target": (frame.pressure - 5).where(frame.sex == "male", frame.pressure.fillna(120)),
        "pain_type": frame.pain.astype("category").cat.rename_categories(PAIN),
        "age_band": pd.cut(frame.age, AGE_EDGES, labels=AGE_BANDS, right=False),
    }
    is_selected = (
        frame.age.between(18, 90)
        & (frame.pressure > 0)
        & frame.ward.isin(["cardiology", "medicine", "surgery"])
        & (frame.admitted >= "2016-01-01")
        & frame.weight.notna()
        & ((frame.height > 140) | (frame.sex == "female"))
    )
    return pd.DataFrame(variables, copy=False)[is_selected]


def _check_agreement(columns: dict[str, Column], frame: Any) -> None:
    for name, column in columns.items():
        if len(column) != len(frame):
            raise Disagreement("the filters select other rows than pandas")

        if column.kind == "string":
            agrees = column.to_list() == frame[name].tolist()
        else:
            agrees = np.allclose(column.to_float64(), frame[name].to_numpy(float), rtol=1e-12, equal_nan=True)
        if not agrees:
            raise Disagreement(f"the column {name} differs from pandas'")
