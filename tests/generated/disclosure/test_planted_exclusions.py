"""No count of exclusions or of missing values tells of the planted patient, or counts a few people by subtraction."""

import re
from dataclasses import replace
from itertools import combinations, product

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa import analytics as an
from hansa.analytics.accounting.merged_steps import Diagram, Step, merge_small_steps
from tests.generated.disclosure.approved_requests import for_all_worlds
from tests.generated.disclosure.hospitals import MIN_ROWS, POLICY, ask, make_plan, make_tables, simulate_at_nodes
from tests.generated.disclosure.leak_oracle import find_leak

pytestmark = pytest.mark.filterwarnings("ignore:at site")

ADULTS = {"over 40": "age > 40"}
HER_SECRET = {"not her secret": "NOT (age = 97 AND positive = 1)"}
COHORTS = {
    "after her outcome": {"negative": "positive = 0", "under 90": "age < 90"},
    "between large steps": {"negative": "positive = 0", "under 90": "age < 90", **ADULTS},
    "before a large step": {**HER_SECRET, "negative": "positive = 0"},
}
QUERIES = {
    "attrition": an.Attrition(),
    "mean": an.Statistics(("cd4",)),
    "groups": an.Statistics(("cd4",), by="sex"),
    "study": an.Study({"flow": an.Attrition(), "women": an.Statistics(("cd4",), where="sex = 'f'")}),
}


@pytest.mark.slow(except_for=["mean-after her outcome"])
@pytest.mark.parametrize("cohort", COHORTS)
@pytest.mark.parametrize("query", QUERIES)
def test_flow_diagram_does_not_give_her_outcome(query, cohort):
    outcomes = for_all_worlds(lambda world, secrets: ask(QUERIES[query], world, secrets, cohort=COHORTS[cohort]))
    assert isinstance(outcomes[0][0], an.Answer), outcomes[0][0]
    assert not find_leak(outcomes)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["plain", "visits"])
def test_her_only_exclusion_looks_like_none(layout):
    with_her = ask(an.Attrition(), layout=layout, cohort={"under 90": "age < 90"})
    without_her = ask(an.Attrition(), secrets=None, layout=layout, cohort={"under 90": "age < 90"})
    assert str(with_her) == str(without_her)
    assert "Rows: ~360 read, 360 used" in str(with_her)


@pytest.mark.slow
def test_step_must_be_large_at_every_site():
    cohort = {**ADULTS, "under 90": "age < 90 AND (site = 'north' OR age < 60)"}
    answer = ask(an.Attrition(by_site=True), policy=replace(POLICY, per_site_output=True), cohort=cohort)

    assert answer.rows == ["all records", "over 40 and under 90"]
    assert answer.columns["north"] == [121, make_tables(0, 0, "plain")["north"].age.between(41, 89).sum()]


def test_no_stage_of_a_merged_diagram_is_near_another():
    for sizes in product((0, 1, 4, 30), repeat=5):
        steps = [Step((str(index),), (), np.array([size]), np.array([size])) for index, size in enumerate(sizes)]
        exact = Diagram(np.array([100 + sum(sizes)]), steps, np.array([100]))
        diagram = merge_small_steps(exact, 3, 5, has_repeated_people=False)

        shown = [step.rows.item() for step in diagram.steps]
        assert all(rows == 0 or rows >= 5 for rows in shown)
        assert diagram.read.item() == 100 + sum(shown)
        assert diagram.is_read_approximate == (0 in shown)
        assert [name for step in diagram.steps for name in step.criteria] == list("01234")


LACKING = 3
"""The number of people without a BMI and without an arm."""
GRID = (100.0, 300.0, 500.0)
ANALYSES = {
    "one column": an.Statistics(("bmi",)),
    "two columns": an.Statistics(("age", "bmi")),
    "bins": an.Statistics(("age", "bmi"), low=(0.0, 10.0), high=(110.0, 42.0), bins=2),
    "quality": an.DataQuality(("age", "bmi")),
    "quantiles": an.Quantiles(("age", "bmi"), (0.5,)),
    "correlation": an.Correlation(("age", "bmi")),
    "histogram": an.Histogram("bmi", (26.0,)),
    "table of her values": an.TableOne(("bmi", "arm"), "sex"),
    "table of her group": an.TableOne(("cd4", "sex"), "arm"),
    "contingency": an.Contingency("arm", "positive"),
    "comparison": an.GroupComparison("bmi", "sex"),
    "regression": an.Regression(formula="positive ~ bmi + sex", family="logistic"),
    "regression by sex": an.Regression(formula="cd4 ~ bmi", by="sex"),
    "groups": an.Statistics(("cd4",), by="arm"),
    "where": an.Statistics(("cd4",), where="bmi IS NOT NULL"),
    "survival": an.Survival("days", GRID, "died", "arm"),
    "balance": an.Balance("arm", ("cd4",)),
    "frequent values": an.HeavyHitters("arm"),
    "performance": an.Performance("bmi", "cd4", family="linear"),
}


def make_incomplete_tables():
    rng = np.random.default_rng(0)
    tables = {}
    for site, table in make_tables(0, 0, "plain").items():
        tables[site] = table.assign(bmi=rng.normal(26, 3, len(table)), arm=rng.choice(["drug", "placebo"], len(table)))
    tables["north"].loc[tables["north"].age.nlargest(LACKING).index, ["bmi", "arm"]] = None
    return tables


def list_published_totals(answer):
    """Return each number of the printed answer, and the sums of its tables' columns, lines and cells."""
    totals = {float(number) for number in re.findall(r"(?<![\w.])\d+(?![\w.])", str(answer))}

    def add_sums(table):
        values = np.nan_to_num(np.array(table.values, float).reshape(len(table.names), len(table.rows)))
        totals.update([*values.ravel(), *values.sum(axis=0), *values.sum(axis=1), values.sum()])
        for columns in combinations(values, 2):
            totals.update(np.sum(columns, axis=0))
        for lines in combinations(values.T, 2):
            totals.update(np.sum(lines, axis=0))
        for further in table.tables.values():
            add_sums(further)

    add_sums(answer)
    return totals


@pytest.mark.slow(except_for=["two columns-False"])
@pytest.mark.parametrize("has_cohort", [False, True])
@pytest.mark.parametrize("name", ANALYSES)
def test_no_subtraction_counts_the_people_without_a_value(name, has_cohort):
    tables = make_incomplete_tables()
    pooled = pd.concat(tables.values())
    cohort_size = int((pooled.age > 40).sum()) if has_cohort else len(pooled)

    study = an.Study({"flow": an.Attrition(), "everyone": an.TableOne(("age",), "sex"), name: ANALYSES[name]})
    plan = make_plan(study, cohort=ADULTS if has_cohort else {})
    answer = simulate_at_nodes(plan, hs.data.load(tables)).raise_if_failed().results["server"]
    assert answer.tables[name].kind != "withheld", answer

    totals = list_published_totals(answer)
    assert len(totals & {cohort_size, cohort_size - LACKING}) == 1, answer
    assert not re.search(rf"missing +[1-{MIN_ROWS - 1}] ", str(answer))
    assert "missing" not in answer.tables[name].names or np.isnan(answer.tables[name]["missing"]["bmi"])
