"""A unit conversion or a ratio costs a model its extreme person, as a stored column does. A crafted covariate is refused."""

import pytest

import hansa as hs
from hansa import analytics as an
from tests.analytics.disclosure.extreme_patients import MODELS, PATIENTS, ask_without, assert_same_estimates
from tests.generated.disclosure import hospitals
from tests.generated.disclosure.patients import divide_among_sites

pytestmark = pytest.mark.slow

REFUSAL = "nearly all of the variance"


def run(query, **variables):
    plan = hospitals.make_plan(query, variables=variables)
    return hospitals.simulate_at_nodes(plan, hs.data.load(divide_among_sites(PATIENTS)))


@pytest.mark.parametrize("is_variable", [False, True])
@pytest.mark.parametrize(
    ("model", "expression"),
    [
        *((model, "troponin / 1000") for model in MODELS),
        ("linear", "(troponin - 32) * 5 / 9"),
        ("linear", "troponin / (age / 100) ** 2"),
    ],
)
def test_model_equals_that_without_the_extreme_person(model, expression, is_variable):
    query = MODELS[model]("treated + marker" if is_variable else f"treated + I({expression})")
    variables = {"marker": expression} if is_variable else {}
    answer = run(query, **variables).raise_if_failed().results["server"]

    assert_same_estimates(answer, ask_without([0], query, PATIENTS.assign(marker=PATIENTS.eval(expression))))
    assert "Some people are left out" in answer.sentences[0]


@pytest.mark.parametrize(
    ("term", "variables"),
    [
        ("I(1 / (age - 96.999))", {}),
        ("I((age / 80) ** 60)", {}),
        ("I(days + 1000000 * rare)", {}),
        ("I(dose * days + 1e12)", {"dose": "dose * dose"}),
        ("I(1 / gap)", {"gap": "age - 96.999"}),
        ("I(1 / GAP)", {"gap": "age - 96.999"}),
        ("I(1 / age)", {"age": "age - 96.999"}),
        ("probe", {"gap": "age - 96.999", "probe": "1 / gap"}),
        ("probe", {"probe": "CASE WHEN age = 97 AND days > 200 THEN 1000000 ELSE age END"}),
    ],
)
def test_covariate_that_aims_at_a_person_is_refused(term, variables):
    assert REFUSAL in hospitals.ask(an.Regression(formula=f"cd4 ~ female + {term}"), variables=variables)


@pytest.mark.parametrize(
    "query",
    [
        an.Regression(formula="marker ~ age"),
        an.Regression(formula="I(troponin / 1000) ~ age"),
        an.Regression(formula="score ~ age + marker + offset(marker)"),
        an.Regression(("age", "marker"), "score", offset="marker"),
    ],
)
def test_outcome_and_offset_are_not_exempt(query):
    assert REFUSAL in run(query, marker="troponin / 1000").cause


def test_variable_of_a_model_is_no_stored_column():
    analyses = {
        "shift": an.Regression(formula="I(age - 96.999) ~ age"),
        "probe": an.Regression(formula="cd4 ~ I(1 / gap)"),
    }
    answer = hospitals.ask(an.Study(analyses, variables={"gap": an.ModelVariable("shift")}))
    assert REFUSAL in " ".join(answer.sentences)
