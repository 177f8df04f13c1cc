"""The examples of studies and cohorts in the manual of 0.4.0."""

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis, Balance, ModelVariable, PerSite, Regression, Statistics, Study, Validation

rng = np.random.default_rng(0)


def make_clinic(rows):
    age = rng.integers(40, 85, rows)
    treated = rng.random(rows) < age / 120
    pressure = 100 + 0.6 * age - 8 * treated + rng.normal(0, 10, rows)
    return pd.DataFrame({"age": age, "sex": rng.choice(["f", "m"], rows), "treated": treated, "pressure": pressure})


clinics = hs.data.load({"north": make_clinic(200), "south": make_clinic(150), "west": make_clinic(100)})


def ask(query):
    plan = hs.Plan(Analysis(query=query), aggregation=hs.clip(1.0) | hs.secure_sum())
    return hs.simulate(plan, clinics, progress=False).raise_if_failed().results["server"]

study = Study(
    {
        "crude": Regression(formula="pressure ~ treated"),
        "propensity": Regression(formula="treated ~ age", family="logistic"),
        "weighted": Regression(formula="pressure ~ treated", weights="ipw"),
        "balance": Balance("treated", ("age", "sex"), weights="ipw"),
        "validation": Validation(Regression(formula="pressure ~ age + treated"), folds=3),
    },
    variables={"ipw": ModelVariable("propensity", "ate")},
)
results = ask(study).tables

effects = {name: results[name].to_pandas().loc["treated"] for name in ("crude", "weighted")}
print(pd.DataFrame(effects).T[["coefficient", "ci_lower", "ci_upper"]].round(1), end="\n\n")
print(results["balance"].to_pandas().round(2), end="\n\n")
print(results["validation"].to_pandas()[["rmse", "r_squared", "calibration_slope"]].round(2))

print(ask(Statistics(("pressure",), by="sex")))

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis, Statistics

rng = np.random.default_rng(0)


def make_clinic(size):
    columns = {"age": rng.integers(10, 90, size), "pressure": rng.choice([np.nan, 120, 130, 140], size)}
    return pd.DataFrame(columns | {"weight": rng.normal(78, 14, size), "height": rng.normal(172, 9, size)})


plan = hs.Plan(
    Analysis(query=Statistics(columns=("bmi", "obese"))),
    cohort={"adults": "age >= 18", "pressure recorded": "pressure > 0"},
    variables={"bmi": "weight / POWER(height / 100, 2)", "obese": "bmi >= 30"},
)
clinics = hs.data.load({"north": make_clinic(200), "south": make_clinic(150), "west": make_clinic(100)})
print(hs.simulate(plan, clinics, progress=False).raise_if_failed().results["server"])
