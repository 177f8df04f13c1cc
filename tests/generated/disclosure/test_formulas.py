"""No formula singles out the planted patient, and nodes answer an ordinary one as the simulation does."""

from dataclasses import replace

import numpy as np
import pytest

from hansa.analytics import Answer, Correlation, Regression
from tests.deployment.federation import drive
from tests.generated.disclosure.hospitals import POLICY, ask, change_rules, make_plan, make_tables
from tests.generated.disclosure.real_nodes import ask_nodes, make_policy, read_answer, start_hospitals

pytest.importorskip("formulaic")
pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("terms", "reason"),
    [
        ("I(1 / (age - 96.999))", "nearly all of the variance"),
        ("ns(age, knots=[50, 90], lower_bound=30, upper_bound=99)", "between the knots 90"),
    ],
)
def test_a_formula_that_sets_the_patient_apart_is_refused(terms, reason):
    assert reason in ask(Regression(formula=f"cd4 ~ room + {terms}", ridge=1e-6))


@pytest.mark.parametrize("terms", ["log(96 - age)", "room + offset(log(96 - age))"])
def test_a_formula_that_leaves_the_patient_out_does_not_depend_on_her_values(terms):
    first, second = (ask(Regression(formula=f"cd4 ~ {terms}"), 0, secrets) for secrets in (0, 1))
    assert first["coefficient"] == pytest.approx(second["coefficient"])


@pytest.mark.parametrize(("term", "named"), [("room:rare", "room:rare"), ("room:I(1 - rare)", "I(1 - rare)")])
def test_a_term_with_a_rare_flag_is_refused_by_name(term, named):
    refusal = ask(Regression(formula=f"cd4 ~ room + {term}"))
    assert isinstance(refusal, str)
    assert f"'{named}'" in refusal and "min_rows" in refusal


def test_the_policy_sees_the_columns_and_the_arithmetic_of_a_formula():
    query = Regression(formula="cd4 ~ sex * log(age)", likelihood_ratio_tests=("sex",))
    assert isinstance(ask(query, policy=change_rules(POLICY, columns=("cd4", "sex", "age"))), Answer)
    assert "'age'" in ask(query, policy=change_rules(POLICY, columns=("cd4", "sex")))
    assert "formula" in ask(query, policy=replace(POLICY, expressions="none"))


def test_nodes_fit_a_formula_with_a_spline_and_a_test(tmp_path):
    query = Regression(
        formula="hiv ~ sex + sex:log(days) + ns(age, df=2)", family="logistic", likelihood_ratio_tests=("sex:days",)
    )

    async def scenario():
        policy = replace(make_policy(), expressions="any")
        async with start_hospitals(tmp_path, make_tables(0, 0, "plain"), policy) as fed:
            return await ask_nodes(fed, query)

    answer = drive(scenario(), patience=300.0)
    assert isinstance(answer, Answer), answer

    expected = ask(query)
    np.testing.assert_allclose(answer.values, expected.values, rtol=1e-6)
    np.testing.assert_allclose(*(each.tables["likelihood ratio tests"].values for each in (answer, expected)))


def test_server_on_a_node_checks_leverage(tmp_path):
    plan = make_plan(Correlation(("age", "stated_age")))
    tables = {
        site: table.assign(stated_age=table.age.clip(upper=90)) for site, table in make_tables(0, 0, "plain").items()
    }

    async def scenario():
        async with start_hospitals(tmp_path, tables, replace(make_policy(), aggregators=("west",))) as fed:
            return await read_answer(fed, await fed.submit(plan.to_toml(), server="west"))

    assert "'stated_age' gives one person so much leverage" in drive(scenario(), patience=300.0)
