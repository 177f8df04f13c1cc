"""A plan's cohort and variables: how they are written, digested and applied to a table."""

import numpy as np
import pytest

import hansa as hs
from hansa import plan as plans
from hansa.analytics import Analysis, Statistics
from hansa.core.study import CohortSelector, Study, find_study_problems, select_cohort
from hansa.core.table import Column, ColumnError, Table
from hansa.errors import ConfigError, PlanError

PLAN = """
target = "disease"
features = ["age", "sex", "age group"]

[protocol]
name = "fedavg"
rounds = 1
cohort = 2

[learner]
name = "softmax"

[cohort]
"aged 35 to 75" = "age BETWEEN 35 AND 75"
"Blutdruck über 0" = "trestbps > 0"

[variables]
disease = "num > 0"
sex = { from = "sex", recode = { 1 = "male", 0 = "female" } }
"age group" = { from = "age", cut = [35, 50, inf], labels = ["young", "old"] }
"""


def make_table(**options):
    numbers = {"age": [30, 40, 50, 60, np.nan], "sex": [0, 1, 1, 2, 0], "weight": [1, 1, 2, 2, 1]}
    return Table({name: Column.from_numbers(np.array(values, float)) for name, values in numbers.items()}, 5, **options)


def parse(text):
    return plans.parse(text, {})[0]


def test_plan_keeps_its_definitions_through_toml():
    plan = parse(PLAN)
    again = parse(plan.to_toml())

    assert again == plan
    assert again.digest == plan.digest
    assert [criterion.name for criterion in again.study.cohort] == ["aged 35 to 75", "Blutdruck über 0"]
    assert set(plan.study.columns) == {"age", "trestbps", "num", "sex"}


def test_python_plan_equals_the_file():
    plan = hs.Plan(
        hs.FedAvg(rounds=1, cohort=2),
        hs.learners.Softmax(),
        target="disease",
        features=["age", "sex", "age group"],
        cohort={"aged 35 to 75": "age BETWEEN 35 AND 75", "Blutdruck über 0": "trestbps > 0"},
        variables={
            "disease": "num > 0",
            "sex": {"from": "sex", "recode": {1: "male", 0: "female"}},
            "age group": {"from": "age", "cut": (35, 50, float("inf")), "labels": ("young", "old")},
        },
    )
    assert plan.digest == parse(PLAN).digest


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('75"\n"Blutdruck', '74"\n"Blutdruck'),
        ('1 = "male", 0 = "female"', '0 = "female", 1 = "male"'),
        ('["age", "sex",', '["sex", "age",'),
        ('["young", "old"]', '["young", "old"], right = true'),
        ('target = "disease"', 'target = "num"'),
    ],
)
def test_each_definition_and_its_order_enter_the_digests(old, new):
    plan = parse(PLAN)
    changed = parse(PLAN.replace(old, new))
    assert changed.digest != plan.digest
    assert changed.study.digest != plan.study.digest


def test_order_of_the_criteria_enters_the_plans_digest():
    protocol = Analysis(query=Statistics(columns=("age",)))
    first = hs.Plan(protocol, cohort={"a": "age > 1", "b": "age < 9"})
    second = hs.Plan(protocol, cohort={"b": "age < 9", "a": "age > 1"})
    assert first.digest != second.digest


def test_layout_of_the_sql_does_not_change_the_studys_digest():
    respaced = parse(PLAN.replace("age BETWEEN 35 AND 75", "age  between 35 and 75"))
    assert respaced.study.digest == parse(PLAN).study.digest


def test_mistakes_are_reported_together_with_their_lines():
    text = PLAN.replace("num > 0", "max(num)").replace("recode =", "recoed =")
    with pytest.raises(PlanError) as raised:
        parse(text)

    disease, sex = raised.value.mistakes
    assert disease.startswith("line 18: [variables.disease]")
    assert sex.startswith("line 19: [variables.sex]")
    assert "recode" in sex


@pytest.mark.parametrize(
    ("settings", "fragment"),
    [
        ({"cohort": "age > 3"}, "table of names"),
        ({"cohort": {"a": {"from": "age"}}}, "SQL condition"),
        ({"variables": {"a": 3}}, "SQL expression"),
        ({"variables": {"a": "x", "A": "y"}}, "only in case"),
        ({"variables": {"a\nb": "x"}}, "one line"),
        ({"variables": {"a": {"recode": {"1": "x"}}}}, "needs from"),
        ({"variables": {"a": {"from": "x", "recode": {"1": {"5": "x"}}}}}, "in quotes"),
        ({"variables": {"a": {"from": "x", "sql": "x"}}}, "cannot be combined"),
        ({"variables": {"a": {"from": "x", "cut": "1, 2"}}}, "list of numbers"),
        ({"features": "age"}, "expected a list"),
        ({"features": ["y"], "target": "Y"}, "is the target"),
        ({"cohrot": {}}, "cohort"),
    ],
)
def test_invalid_definitions_are_rejected(settings, fragment):
    with pytest.raises(ConfigError, match=fragment):
        Study.from_dict(settings)


def test_protocols_that_cannot_apply_a_study_reject_it():
    with pytest.raises(PlanError, match="vertical"):
        hs.Plan(hs.vertical.SecureBoost(), features=["age"])
    with pytest.raises(PlanError, match="features"):
        hs.Plan(Analysis(query=Statistics(columns=("age",))), features=["age"])


def test_each_row_is_excluded_by_its_first_failed_criterion():
    study = Study.from_dict({"cohort": {"old": "age >= 40", "male": "sex = 1"}})
    cohort = select_cohort(study, make_table())

    assert cohort["age"].to_list() == [40, 50]
    assert cohort.attrition.excluded_by.tolist() == [0, -1, -1, 1, 0]
    assert cohort.attrition.count_remaining() == [5, 3, 2]


def test_variable_hides_a_column_only_from_later_definitions():
    variables = {"before": "age", "AGE": "age / 10", "after": "age"}
    cohort = select_cohort(Study.from_dict({"variables": variables, "cohort": {"c": "age < 4.5"}}), make_table())

    assert cohort.names == ("age", "sex", "weight", "before", "after")
    assert cohort["before"].to_list() == [30, 40]
    assert cohort["after"].to_list() == [3, 4]


def test_parties_of_one_source_get_their_own_rows():
    table = make_table()
    selector = CohortSelector(Study.from_dict({"cohort": {"old": "age >= 40"}}))
    first = selector.select(table.take(np.array([3, 0])))
    second = selector.select(table.take(np.array([1, 2, 4])))

    assert (first["age"].to_list(), first.attrition.count_remaining()) == ([60], [2, 1])
    assert (second["age"].to_list(), second.attrition.count_remaining()) == ([40, 50], [3, 2])


@pytest.mark.parametrize(
    "settings",
    [
        {"cohort": {"c": "weight > 1"}},
        {"variables": {"w": "WEIGHT"}},
        {"variables": {"Weight": "age"}},
        {"target": "weight"},
    ],
)
def test_hidden_columns_can_be_neither_read_nor_replaced(settings):
    table = make_table(weight="weight", auxiliary=frozenset({"weight"})).hide_auxiliary()
    with pytest.raises(ColumnError):
        select_cohort(Study.from_dict(settings), table)


def test_values_that_a_recoding_does_not_list_are_reported():
    def find(**definition):
        return find_study_problems(Study.from_dict({"variables": {"s": {"from": "sex", **definition}}}), make_table())

    (problem,) = find(recode={0: "female", 1: "male"})
    assert "'2' (1 row)" in problem
    assert not find(recode={0: "female", 1: "male", 2: ""})
    assert not find(recode={0: "female"}, default="other")
