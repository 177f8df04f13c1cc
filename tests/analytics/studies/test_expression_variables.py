"""A study's variable that is an expression gives statsmodels' estimates, and passes the checks of any definition."""

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import ModelVariable, Regression, Statistics, Study
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError, HansaError
from hansa.privacy.query_text import format_study
from tests.analytics.compound.cohort import PATIENTS, ask, ask_nodes, make_plan

IS_SEEN = np.random.default_rng(3).logistic(1.5 - (PATIENTS.age - 60) / 15) > 0
TABLE = PATIENTS.assign(seen=IS_SEEN.astype(int), pressure=PATIENTS.pressure.where(IS_SEEN))
FORMULAS = {"propensity": "treated ~ age + sex", "share": "treated ~ 1", "follow-up": "seen ~ treated + age"}
VARIABLES = {
    "ipw": ModelVariable("propensity", "ate"),
    "score": ModelVariable("propensity"),
    "marginal": ModelVariable("share", "ate"),
    "p": ModelVariable("share"),
    "censoring": ModelVariable("follow-up", "ate"),
    "stabilized": "ipw / marginal",
}
WEIGHTED = Regression(formula="pressure ~ treated", weights="w")
BY_CASES = "censoring * CASE WHEN treated = 1 THEN p / score ELSE (1 - p) / (1 - score) END"


def make_study(expression, reader=WEIGHTED):
    models = {name: Regression(formula=formula, family="logistic") for name, formula in FORMULAS.items()}
    return Study({"reader": reader, **models}, variables={"w": expression, **VARIABLES})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("asker", "expression"), [(ask, BY_CASES), (ask, "Stabilized * censoring"), (ask_nodes, "stabilized * censoring")]
)
def test_stabilized_censoring_weights_equal_statsmodels(asker, expression):
    smf = pytest.importorskip("statsmodels.formula.api")
    score, share, seen = (smf.logit(formula, TABLE).fit(disp=0, tol=1e-12).predict() for formula in FORMULAS.values())
    weights = np.where(TABLE.treated, share / score, (1 - share) / (1 - score)) / seen
    expected = smf.wls("pressure ~ treated", TABLE[IS_SEEN], weights=weights[IS_SEEN]).fit(cov_type="HC0")

    effect = asker(make_study(expression), frame=TABLE).tables["reader"]
    assert effect.columns["coefficient"] == pytest.approx(expected.params.tolist(), rel=1e-7)
    assert effect.columns["standard_error"] == pytest.approx(expected.bse.tolist(), rel=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize("has_rule", [True, False])
def test_an_exception_for_one_patient_does_not_give_her_residual(has_rule, monkeypatch):
    smf = pytest.importorskip("statsmodels.formula.api")
    if not has_rule:
        monkeypatch.setattr("hansa.analytics.scheduling.fitted_rows._find_near_model", lambda *_: None)

    table = PATIENTS.assign(number=np.arange(len(PATIENTS)))
    study = Study(
        {"model": Regression(formula="ill ~ age", family="logistic"), "reader": Statistics(("others",))},
        variables={"risk": ModelVariable("model"), "others": "CASE WHEN number = 0 THEN 0 ELSE ill - risk END"},
    )
    mean = ask_nodes(study, frame=table).tables["reader"]["mean"]["others"]

    secret = smf.logit("ill ~ age", table).fit(disp=0).resid_response[0]
    assert np.isclose(-mean * len(table), secret, rtol=0.01) != has_rule


@pytest.mark.slow
@pytest.mark.parametrize("expression", ["CASE WHEN age = {oldest} THEN 1e6 ELSE score END", "score * (age = {oldest})"])
def test_a_variable_that_one_patient_dominates_has_no_mean(expression):
    table = TABLE.assign(age=TABLE.age.where(TABLE.index > 0, 91))
    study = make_study(expression.format(oldest=91), Statistics(("w",)))
    reader = ask_nodes(study, frame=table).tables["reader"]
    assert reader.kind == "withheld" or np.isnan(reader["mean"]["w"])


@pytest.mark.slow
@pytest.mark.parametrize("cohort", [{}, {"adults": "age >= 40"}])
def test_answer_names_a_column_that_the_expression_cannot_convert(cohort):
    table = TABLE.assign(arm=TABLE.treated.map({0: "usual", 1: "new"}))
    study = make_study("CASE WHEN arm = 1 THEN 1 / score ELSE 1 / (1 - score) END")
    doubts = ask(study, table, cohort=cohort).tables["reader"].accounting.coding_doubts
    assert [doubt.column for doubt in doubts] == ["arm"]


def test_owner_approves_the_expression_and_sees_its_columns(tmp_path):
    plan = make_plan(make_study("CASE WHEN visits > 3 THEN ipw ELSE 1 END"))
    definitions = summary_of(plan).safeguards.definitions

    assert {item.text: item.columns for item in definitions.items} == {
        "stabilized = ipw / marginal": (),
        "w = CASE WHEN visits > 3 THEN ipw ELSE 1 END": ("visits",),
    }
    assert definitions.digest != summary_of(make_plan(make_study("2 * ipw"))).safeguards.definitions.digest
    assert "visits > 3" in format_study(hs.config.schema.write(plan.protocol.query))["variable w"]

    (tmp_path / "plan.toml").write_text(plan.to_toml())
    assert hs.Plan.load(tmp_path / "plan.toml").protocol.query == plan.protocol.query


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("ipw *", "the variable 'w'"),
        ("2 * age", "reads none of the study's variables"),
        ("w * ipw", "need each other"),
    ],
)
def test_invalid_expression_is_rejected_with_the_plan(expression, message):
    with pytest.raises(ConfigError, match=message):
        make_study(expression)


@pytest.mark.parametrize(
    ("expression", "message"),
    [("ipw * agee", "agee"), ("CASE WHEN score > 0.5 THEN 'high' ELSE 'low' END", "must be a number")],
)
def test_unusable_expression_is_rejected_before_the_run(expression, message):
    with pytest.raises(HansaError, match=message):
        ask(make_study(expression), TABLE)
