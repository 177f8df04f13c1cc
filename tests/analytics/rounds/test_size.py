import pytest

from hansa.analytics import Regression, Statistics, Study
from tests.analytics.disclosure.checked_queries import ask, run

VARIABLES = {f"s{period}": f"cd4 * MOD(days, {period})" for period in range(11, 92)}
pytestmark = pytest.mark.slow


def test_many_means_of_one_column_are_refused():
    assert "max_parameters_per_row" in run(Statistics(tuple(VARIABLES)), variables=VARIABLES).cause


@pytest.mark.parametrize(
    "make_query",
    [
        lambda name: Statistics((name,)),
        lambda name: Statistics(("bmi",), weights=name),
        lambda name: Regression(formula=f"bmi ~ {name}"),
    ],
    ids=["means", "weights", "models"],
)
def test_terms_count_over_a_whole_study_and_cost_only_their_analyses(make_query):
    analyses = {name: make_query(name) for name in VARIABLES}
    answer = ask(Study({**analyses, "age": Statistics(("age",))}), variables=VARIABLES)
    assert [name for name, table in answer.tables.items() if table.rows] == ["age"]
    assert "max_parameters_per_row" in answer.sentences[0]


def test_many_variables_from_different_columns_pass():
    variables = {f"{name}{period}": f"MOD({name}, {period})" for name in ("cd4", "days") for period in range(5, 20)}
    assert ask(Statistics(tuple(variables)), variables=variables).rows == list(variables)
