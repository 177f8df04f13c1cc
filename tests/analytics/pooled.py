"""A generated cohort, a query on it, and its fit by statsmodels: what the tests of regressions share."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis
from hansa.analytics.table import Table
from tests.analytics.node_settings import simulate_with_policy

pd = pytest.importorskip("pandas")

SECURE = hs.clip(1.0) | hs.secure_sum()


def make_cohort(seed=0, rows=900):
    """Return three hospitals' patients, with missing values, and with a treatment that only one hospital gives."""
    rng = np.random.default_rng(seed)
    age = rng.normal(60, 10, rows).round(1)
    arm = rng.choice(["drug", "placebo", "surgery"], rows, p=[0.4, 0.4, 0.2])
    years = rng.uniform(0.5, 3, rows).round(2)
    effect = 0.04 * (age - 60) + 0.5 * (arm == "placebo")

    columns = {
        "hospital": np.where(arm == "surgery", "a", rng.choice([*"abc"], rows)),
        "age": age,
        "arm": arm,
        "sex": rng.choice(["female", "male"], rows),
        "ward": rng.choice([2, 10], rows),
        "years": years,
        "bmi": np.where(rng.random(rows) < 0.1, np.nan, rng.lognormal(3.2, 0.2, rows).round(2)),
        "pressure": (130 + 10 * effect + rng.normal(0, 8, rows)).round(1),
        "visits": rng.poisson(years * np.exp(effect)),
        "died": (rng.logistic(size=rows) < effect).astype(int),
        "copies": rng.integers(0, 4, rows),
        "label": np.arange(rows) % 2,
    }
    return pd.DataFrame(columns)


def load(frame, folder, options=""):
    file = folder / f"{len([*folder.iterdir()])}.csv"
    frame.to_csv(file, index=False)
    return hs.data.load(f"csv:{file}?party=hospital&missing=keep&target=label{options}")


def ask(query, data, secure=False, node=None):
    protocol = Analysis(query=query, min_rows=5 if secure else 1)
    plan = hs.Plan(protocol, aggregation=SECURE if secure else hs.mean())
    return simulate_with_policy(plan, data, node).raise_if_failed().results["server"]


def open_table(frame):
    """Return a data frame as a party's queries see it."""
    from hansa.core.examples import Examples, Shard
    from hansa.core.table import Column
    from hansa.core.table import Table as TypedTable

    columns = {}
    for name, values in frame.items():
        if pd.api.types.is_numeric_dtype(values):
            columns[name] = Column.from_numbers(values.to_numpy())
        else:
            columns[name] = Column.from_strings(values.fillna("").tolist(), values.notna().to_numpy())

    no_examples = Examples(np.zeros((0, 0), np.float32), np.zeros(0, np.int64))
    return Table(Shard(no_examples, no_examples, table=TypedTable(columns, len(frame))))


def fit_glm(formula, family, frame, **options):
    sm = pytest.importorskip("statsmodels.api")
    families = {"linear": sm.families.Gaussian, "logistic": sm.families.Binomial, "poisson": sm.families.Poisson}
    model = sm.GLM.from_formula(formula, frame, family=families[family](), **options)
    return model.fit(tol=1e-12, use_t=family == "linear")


def assert_equals_fit(answer, expected):
    """Check the coefficients' names, order, values and standard errors."""
    assert [name.replace("(intercept)", "Intercept") for name in answer.rows] == list(expected.params.index)
    np.testing.assert_allclose(answer.columns["coefficient"], expected.params, rtol=1e-6, atol=1e-8)
    np.testing.assert_allclose(answer.columns["standard_error"], expected.bse, rtol=1e-6)
