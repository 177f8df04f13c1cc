import numpy as np
import pytest

from hansa.analytics import Cox, Regression, Statistics
from tests.analytics.disclosure.checked_queries import ask, run
from tests.generated.disclosure.patients import PATIENTS

LOGISTIC = Regression(formula="died ~ planned", family="logistic")
COX = Cox(columns=("planned",), time="days", event="died", strata="site")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "column", "value"),
    [
        (Statistics(("cd4",), weights="days"), "days", -1),
        (Statistics(("cd4",), weights="days"), "days", 1e30),
        (Statistics(("cd4",)), "cd4", np.inf),
        (Regression(formula="cd4 ~ planned"), "cd4", 1e60),
        (Regression(formula="days ~ planned", family="poisson"), "days", -1),
        (Regression(formula="died ~ planned", family="poisson", exposure="days"), "days", -1),
        (LOGISTIC, "died", 9),
        (COX, "died", 9),
    ],
)
def test_one_invalid_value_counts_as_missing(query, column, value):
    def ask_with(value):
        return ask(query, **{column: lambda table: np.where(table.age == 97, value, table[column])})

    answer = ask_with(value)
    np.testing.assert_allclose(answer.values, ask_with(np.nan).values)
    assert answer.accounting.rows_used == PATIENTS - 1


@pytest.mark.parametrize("query", [LOGISTIC, COX], ids=["logistic", "cox"])
def test_outcome_with_another_coding_is_reported(query):
    assert "event_value" in run(query, died=lambda table: table.died + 1).cause
