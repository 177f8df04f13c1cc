"""A sum of a model's variable that differs from an implied sum in one patient does not give her value."""

import numpy as np
import pytest

from hansa import analytics as an
from tests.analytics.disclosure.extreme_patients import INDEX, PATIENTS, ROWS, ask

pytestmark = pytest.mark.slow

IS_OTHER = INDEX > 0
TABLE = PATIENTS.assign(
    arm=PATIENTS.treated * IS_OTHER,
    half=np.where(IS_OTHER, INDEX % 2, np.nan),
    room=np.where(IS_OTHER, INDEX % 2, 2),
    recorded=PATIENTS.died.where(IS_OTHER),
)


def sum_table(answer):
    return answer["count"]["value"] * answer["mean"]["value"]


def sum_groups(answer):
    return sum(sum_table(table) for table in answer.tables.values() if table.rows)


def sum_regression(answer):
    rows = TABLE[IS_OTHER].assign(**{"(intercept)": 1})
    return (rows[answer.rows] @ answer.columns["coefficient"]).sum()


def summarize(by=None):
    return an.Statistics(("value",), by=by)


ATTEMPTS = {
    "missing group": ("died", "residual", summarize("half"), sum_groups),
    "rare group": ("died", "residual", summarize("room"), sum_groups),
    "similar group": ("died", "residual", summarize("arm"), lambda answer: sum_table(answer.tables["arm=0"])),
    "missing covariate": ("died", "residual", an.Regression(("half",), "value"), sum_regression),
    "extreme covariate": ("died", "residual", an.Regression(("troponin",), "value"), sum_regression),
    "missing outcome": ("recorded", "mean", summarize(), lambda answer: sum_table(answer) - TABLE.recorded.sum()),
    "predictions in a similar group": (
        "died",
        "mean",
        summarize("arm"),
        lambda answer: sum_table(answer.tables["arm=0"]) - TABLE.died[TABLE.treated == 0].sum(),
    ),
}
"""The model's outcome, its variable, the analysis that reads it, and how that gives the first patient's value or its negative."""


def ask_beside_model(query, outcome, value):
    model = an.Regression(formula=f"{outcome} ~ treated + age", family="logistic")
    study = an.Study({"model": model, "reader": query}, variables={"value": an.ModelVariable("model", value)})
    return ask(study, patients=TABLE).tables["reader"]


@pytest.mark.parametrize("has_rule", [True, False])
@pytest.mark.parametrize("name", ATTEMPTS)
def test_only_the_rule_keeps_her_value_secret(name, has_rule, monkeypatch):
    formulas = pytest.importorskip("statsmodels.formula.api")
    if not has_rule:
        monkeypatch.setattr("hansa.analytics.scheduling.fitted_rows._find_near_model", lambda *_: None)

    outcome, value, query, solve = ATTEMPTS[name]
    risk = formulas.logit(f"{outcome} ~ treated + age", TABLE).fit(disp=False).predict(TABLE)[0]
    secret = TABLE.died[0] - risk if value == "residual" else risk

    guess = solve(ask_beside_model(query, outcome, value))
    assert np.isclose(abs(guess), abs(secret), rtol=0.01) != has_rule


def test_estimates_near_zero_keep_two_decimals():
    regression = ask_beside_model(an.Regression(("half",), "value"), "died", "residual")
    correlation = ask_beside_model(an.Correlation(("arm", "value")), "died", "residual")

    estimates = [*regression.columns["coefficient"], correlation["arm"]["value"]]
    assert estimates == [round(estimate, 2) for estimate in estimates]


@pytest.mark.parametrize("value", ["residual", "mean"])
def test_summary_of_the_fitted_rows_stays_exact(value):
    answer = ask_beside_model(summarize(), "died", value)
    assert answer["count"]["value"] == ROWS
    assert not any(answer.get_texts("mean"))
