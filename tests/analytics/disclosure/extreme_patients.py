"""Patients with extreme and rare values, and models that are fitted with and without them."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa import analytics as an
from tests.generated.disclosure.hospitals import POLICY, make_plan, simulate_at_nodes
from tests.generated.disclosure.patients import divide_among_sites

ROWS = 300
INDEX = np.arange(ROWS)


def make_patients():
    rng = np.random.default_rng(3)
    troponin = rng.lognormal(3, 0.6, ROWS)
    treated = 1 * (rng.logistic(size=ROWS) < (troponin - 24) / 12)
    treated[:6] = 1
    return pd.DataFrame(
        {
            "treated": treated,
            "troponin": np.where(INDEX == 0, 25_000, troponin),
            "masked": np.select([INDEX == 0, INDEX == 1], [1e7, 25_000], troponin),
            "age": rng.normal(65, 10, ROWS),
            "dialysis": 1 * np.isin(INDEX, (3, 4, 5)),
            "assigned": treated - (INDEX < 2),
            "frail": 1 * ((INDEX < 2) | ((treated == 0) & (INDEX > 150))),
            "ward": np.where(INDEX < 5, "a", rng.choice(["b", "c"], ROWS)),
            "score": troponin + rng.normal(0, 10, ROWS),
            "died": 1 * (rng.logistic(size=ROWS) < (troponin - 24) / 15),
            "days": rng.integers(1, 700, ROWS),
        }
    )


PATIENTS = make_patients()


def run(query, patients=PATIENTS, policy=POLICY, rare_terms="refuse", **options):
    plan = make_plan(query, rare_terms=rare_terms)
    return simulate_at_nodes(plan, hs.data.load(divide_among_sites(patients), **options), policy)


def ask(query, **options):
    return run(query, **options).raise_if_failed().results["server"]


def ask_without(rows, query, patients=PATIENTS, **options):
    tables = {site: table.drop(rows, errors="ignore") for site, table in divide_among_sites(patients).items()}
    plan = hs.Plan(an.Analysis(query=query, min_rows=1), aggregation=hs.secure_sum())
    run = hs.simulate(plan, hs.data.load(tables, **options), progress=False)
    return run.raise_if_failed().results["server"]


def assert_same_estimates(answer, expected):
    for column in ("coefficient", "standard_error"):
        shown = {name: value for name, value in answer[column].items() if not np.isnan(value)}
        assert shown == pytest.approx(expected[column], rel=1e-5)


MODELS = {
    "linear": lambda terms: an.Regression(formula=f"score ~ {terms}"),
    "weighted": lambda terms: an.Regression(formula=f"score ~ {terms}", weights="age", robust=True),
    "logistic": lambda terms: an.Regression(formula=f"died ~ {terms}", family="logistic"),
    "poisson": lambda terms: an.Regression(formula=f"days ~ {terms}", family="poisson"),
    "cox by site": lambda terms: an.Cox(formula=f"Surv(days, died) ~ {terms}", strata="site"),
    "cox on a grid": lambda terms: an.Cox(formula=f"Surv(days, died) ~ {terms}", grid=(200, 400, 700)),
    "mixed": lambda terms: an.MixedModel(formula=f"score ~ {terms}"),
}
