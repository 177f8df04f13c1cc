"""A query with ``where`` equals that on a table with only those rows, and is guarded as a criterion of the cohort is."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import (
    Analysis,
    Cox,
    MetaAnalysis,
    ModelVariable,
    RecordLevelDP,
    Regression,
    Statistics,
    Study,
    Validation,
)
from hansa.deployment.guard.run_facts import DefinitionFacts
from hansa.deployment.node.review.definitions import describe_definitions
from hansa.deployment.wire.plan_summary import summary_of
from hansa.deployment.worker.review.definition_review import review_definitions
from hansa.errors import ConfigError, DataError, PolicyRefused
from hansa.plan.queries import list_query_criteria
from hansa.presentation.accounting import AbsentLabel, Exclusion
from tests.analytics.compound.cohort import PATIENTS, ask, ask_nodes, load, make_plan
from tests.analytics.node_settings import PER_SITE_OUTPUT
from tests.analytics.r_oracle import run_r
from tests.generated.disclosure.hospitals import POLICY, change_rules

DOSED = Statistics(("pressure",), where="dose>3")
ILLNESS = Regression(("age", "treated"), "ill", "logistic")


def test_rows_that_fail_or_lack_the_condition_count_as_excluded():
    study = Study({"all": Statistics(("pressure",)), "dosed": DOSED})
    tables = ask_nodes(study, cohort={"older": "age > 50"}).tables
    older = PATIENTS.query("age > 50")
    dosed = older.query("dose > 3")

    assert tables["all"].accounting.rows_used == len(older)
    assert tables["dosed"]["mean"]["pressure"] == pytest.approx(dosed.pressure.mean())
    merged = Exclusion("dose > 3", len(older) - len(dosed), further_reasons=("a missing value in pressure",))
    assert tables["dosed"].accounting.excluded[1:] == [merged]
    assert tables["dosed"].accounting.left_out == []
    assert "restricted to the rows where dose > 3." in str(tables["dosed"])


@pytest.mark.slow
def test_models_equal_those_of_r_with_subset():
    model = replace(ILLNESS, where="dosed AND ward <> 'b'")
    analyses = {
        "plain": model,
        "weighted": replace(model, weights="visits", by="sex"),
        "cox": Cox(("age", "treated"), "pressure", event="ill", strata="site", where=model.where),
        "outer": MetaAnalysis(ILLNESS, terms="age", where=model.where),
        "inner": MetaAnalysis(model, terms="age"),
        "trimmed": Regression(("age",), "pressure", where="risk BETWEEN 0.3 AND 0.6"),
    }
    study = Study(analyses, variables={"risk": ModelVariable("plain")})
    tables = ask(study, variables={"dosed": "dose > 3"}, node=PER_SITE_OUTPUT).tables

    expected = run_r(
        """
        library(survival)
        d$s <- d$dose > 3 & d$ward != "b"
        plain <- glm(ill ~ age + treated, binomial, d, subset = s)
        d$risk <- predict(plain, d, type = "response")
        fits <- list(
          plain = plain,
          weighted = glm(ill ~ age + treated, binomial, d, weights = visits, subset = s & sex == "male"),
          cox = coxph(Surv(pressure, ill) ~ age + treated + strata(hospital), d, subset = s),
          trimmed = lm(pressure ~ age, d, subset = risk >= 0.3 & risk <= 0.6),
          north = glm(ill ~ age + treated, binomial, d, subset = s & hospital == "north"))
        lapply(fits, function(fit) coef(fit)[["age"]])
        """,
        d=PATIENTS,
    )
    for name in ("plain", "cox", "trimmed"):
        assert tables[name]["coefficient"]["age"] == pytest.approx(expected[name])
    assert tables["weighted"].tables["sex=male"]["coefficient"]["age"] == pytest.approx(expected["weighted"])
    for name in ("outer", "inner"):
        assert tables[name]["coefficient"]["north"] == pytest.approx(expected["north"])
        assert "restricted to the rows where dosed" in str(tables[name])


def test_excluded_rows_add_no_group_and_need_no_valid_weight():
    frame = PATIENTS.assign(weight=np.where(PATIENTS.ward == "a", -1, 2))
    answer = ask(Statistics(("age",), where="ward <> 'a'", by="ward", weights="weight"), frame)
    assert answer.rows == ["ward=b", "ward=c"]


def test_validation_scores_only_the_rows_of_its_model():
    model = Regression(("age",), "pressure")
    answer = ask(Validation(replace(model, where="dose > 3"), folds=2))
    expected = ask(Validation(model, folds=2), cohort={"dosed": "dose > 3"})
    np.testing.assert_allclose(answer.values, expected.values)


def test_label_that_a_site_lacks_is_reported():
    with pytest.warns(UserWarning, match="at site 'west'.* ward never equals 'c'"):
        answer = ask(Statistics(("age",), where="ward = 'c'"))
    assert answer.accounting.absent_labels == [AbsentLabel("ward", "c", 1)]


def test_mistakes_are_rejected_before_the_run():
    with pytest.raises(ConfigError, match=r"Statistics\.where"):
        make_plan(replace(DOSED, where="dose >"))
    with pytest.raises(DataError, match=r"'doze'.*dose"):
        ask(replace(DOSED, where="doze > 3"))
    with pytest.raises(ConfigError, match="study cohort in place of by or where"):
        hs.Plan(Analysis(query=DOSED, record_level_dp=RecordLevelDP(1.0, 1e-6)))


@pytest.mark.parametrize("query", [DOSED, Study({"dosed": DOSED})], ids=["alone", "study"])
def test_policy_judges_the_condition_and_its_columns(query):
    with pytest.raises(PolicyRefused, match="a query with where"):
        ask_nodes(query, replace(POLICY, expressions="none"))
    with pytest.raises(PolicyRefused, match="'dose'"):
        ask_nodes(query, change_rules(POLICY, columns=("pressure",)))
    assert ask_nodes(query, change_rules(POLICY, columns=("pressure", "dose"))).rows


def test_summary_has_the_condition():
    plans = [make_plan(replace(DOSED, where=where)) for where in (None, "dose>3", "dose > 3", "dose > 4")]
    plain, dosed, respaced, other = map(summary_of, plans)

    assert "where" not in plans[0].to_toml()
    assert plain.definitions is None
    assert dosed.columns == ("dose", "pressure")
    assert dosed.definitions.digest == respaced.definitions.digest != other.definitions.digest


def test_owner_sees_the_rows_that_each_condition_keeps():
    analyses = {"model": ILLNESS, "dosed": DOSED, "trimmed": replace(DOSED, where="risk < 0.9")}
    plan = make_plan(Study(analyses, variables={"risk": ModelVariable("model")}))
    findings = review_definitions(plan.study, load().raw.get_table(), list_query_criteria(plan))

    facts = DefinitionFacts(definitions=summary_of(plan).definitions, findings=findings, is_approved=False)
    (section,) = describe_definitions(facts)
    dosed, trimmed, _ = section.items
    rows = len(PATIENTS.query("dose > 3"))
    assert dosed.points == ("reads dose", f"restricts an analysis to {rows} of 450 rows")
    assert "cannot be counted" in trimmed.points[1]


@pytest.mark.slow
def test_report_says_whose_rows_it_describes(tmp_path):
    hs.simulate(make_plan(DOSED), load(), folder=tmp_path / "run", progress=False)
    assert "restricted to the records where dose&gt;3" in (tmp_path / "run" / "report.html").read_text()
