"""The default rules leave an ordinary study of real hospitals intact."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Regression
from hansa.deployment.machine.policy import Policy
from tests.generated.disclosure.hospitals import POLICY, simulate_at_nodes

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
COLUMNS = {0: "age", 1: "sex", 3: "pressure", 7: "heart_rate", 8: "angina", 9: "depression", 13: "diagnosis"}
PREDICTORS = ("age", "sex", "pressure", "heart_rate", "angina", "depression")


def read_hospital(path):
    table = pd.read_csv(path, header=None, na_values="?", usecols=list(COLUMNS)).rename(columns=COLUMNS)
    return table.assign(diagnosis=(table.diagnosis > 0).astype(int))


@pytest.mark.slow
def test_regression_on_the_heart_disease_hospitals_equals_the_pooled_one(real_data):
    statsmodels = pytest.importorskip("statsmodels.api")
    folder = real_data("heart-disease-4-hospitals")
    tables = {name: read_hospital(folder / f"processed.{name}.data") for name in HOSPITALS}

    query = Regression(PREDICTORS, target="diagnosis", family="logistic")
    plan = hs.Plan(Analysis(query=query), aggregation=hs.clip(1.0) | hs.secure_sum())
    policy = dataclasses.replace(POLICY, min_rows=Policy().min_rows)
    run = simulate_at_nodes(plan, hs.data.load(tables, target="diagnosis", missing="keep"), policy).raise_if_failed()

    pooled = pd.concat(tables.values()).dropna()
    fit = statsmodels.Logit(pooled.diagnosis, statsmodels.add_constant(pooled[list(PREDICTORS)])).fit(disp=False)
    answer = run.results["server"]
    np.testing.assert_allclose(answer.columns["coefficient"], fit.params, rtol=1e-6)
    np.testing.assert_allclose(answer.columns["standard_error"], fit.bse, rtol=1e-5)
