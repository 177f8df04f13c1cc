"""A study gives the answers of its analyses, survives the failure of one, and resumes."""

import dataclasses

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.analytics import (
    Analysis,
    Balance,
    Histogram,
    MixedModel,
    ModelVariable,
    PerSite,
    Regression,
    Statistics,
    Study,
    TableOne,
)
from hansa.analytics.disclosure.output_checks import PublicState
from hansa.analytics.rounds.party import PartyRows
from hansa.analytics.rounds.setup import DEFAULT_MAX_ABS_SUM, QuerySetup
from hansa.analytics.scheduling import batch
from hansa.analytics.scheduling.parts import PartName
from hansa.core.table import StudyOutline
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError, HansaError, MessageRefused, PolicyRefused
from hansa.simulation import Crash, FaultPlan
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from tests.analytics.compound.cohort import PATIENTS, POLICY, SITES, ask, ask_nodes, load, make_plan
from tests.analytics.node_settings import PER_SITE_OUTPUT
from tests.generated.disclosure.hospitals import change_rules

ANALYSES = {
    "summary": Statistics(("age", "dose")),
    "ages": Histogram("age", (50.0, 60.0, 70.0)),
    "model": Regression(("age", "ward"), target="ill", family="logistic"),
}
PROPENSITY = Regression(formula="treated ~ age + dose", family="logistic")


@pytest.mark.slow
@pytest.mark.parametrize("asker", [ask, ask_nodes])
def test_each_analysis_equals_the_query_alone(asker):
    answer = asker(Study(ANALYSES), cohort={"adults": "age >= 45"})

    assert list(answer.tables) == list(ANALYSES)
    for name, query in ANALYSES.items():
        alone = asker(query, cohort={"adults": "age >= 45"})
        assert str(answer.tables[name]) == str(alone)
        assert answer["rows"][name] == alone.accounting.rows_used


def test_analyses_share_their_exchanges():
    def count_exchanges(analyses):
        return len(hs.simulate(make_plan(Study(analyses)), load(), progress=False).history)

    many = {str(edge): Histogram("age", (float(edge),)) for edge in range(50, 70)}
    assert count_exchanges(many) == count_exchanges({"one": many["50"]})


@pytest.mark.slow
@pytest.mark.parametrize(("estimand", "clip"), [("ate", 0.0), ("ate", 0.3), ("att", 0.0), ("overlap", 0.0)])
def test_propensity_weights_equal_statsmodels(estimand, clip):
    smf = pytest.importorskip("statsmodels.formula.api")
    study = Study(
        {"effect": Regression(formula="pressure ~ treated", weights="ipw"), "propensity": PROPENSITY},
        variables={"ipw": ModelVariable("propensity", estimand, clip=clip)},
    )
    effect = ask(study).tables["effect"]

    rows = PATIENTS.dropna()
    score = smf.logit("treated ~ age + dose", rows).fit(disp=0, tol=1e-12).predict(rows).clip(clip, 1 - clip)
    weights = {
        "ate": np.where(rows.treated, 1 / score, 1 / (1 - score)),
        "att": np.where(rows.treated, 1, score / (1 - score)),
        "overlap": np.where(rows.treated, 1 - score, score),
    }
    expected = smf.wls("pressure ~ treated", rows, weights=weights[estimand]).fit(cov_type="HC0")
    assert effect.columns["coefficient"] == pytest.approx(expected.params.tolist(), rel=1e-7)
    assert effect.columns["standard_error"] == pytest.approx(expected.bse.tolist(), rel=1e-7)
    assert effect.accounting.rows_used == len(rows)


@pytest.mark.slow
def test_a_model_can_build_on_the_variable_of_another():
    smf = pytest.importorskip("statsmodels.formula.api")
    study = Study(
        {
            "first": Regression(formula="pressure ~ age"),
            "second": Regression(formula="ill ~ Residual + treated", family="logistic"),
            "summary": Statistics(("risk", "log_odds"), by="sex"),
        },
        variables={
            "residual": ModelVariable("first", "residual"),
            "risk": ModelVariable("second"),
            "log_odds": ModelVariable("second", "link"),
        },
    )
    women = ask(study).tables["summary"].tables["sex=female"]

    rows = PATIENTS.assign(residual=smf.ols("pressure ~ age", PATIENTS).fit().resid)
    second = smf.logit("ill ~ residual + treated", rows).fit(disp=0, tol=1e-12)
    is_woman = rows.sex == "female"
    expected = {"risk": second.predict(rows)[is_woman].mean(), "log_odds": second.fittedvalues[is_woman].mean()}
    assert women["mean"] == pytest.approx(expected, rel=1e-7)


def test_a_failure_takes_only_the_analyses_that_depend_on_it():
    study = Study(
        {
            "uses it": Statistics(("score",)),
            "collinear": Regression(("age", "twice"), target="pressure"),
            "summary": ANALYSES["summary"],
        },
        variables={"score": ModelVariable("collinear")},
    )
    answer = ask(study, variables={"twice": "2 * age"})

    assert [table.kind == "withheld" for table in answer.tables.values()] == [True, True, False]
    assert "needs a variable from 'collinear'" in answer.sentences[0]
    assert "collinear or constant" in answer.sentences[1]


def test_a_study_without_any_answer_fails_with_the_cause():
    study = Study(
        {"uses it": Statistics(("score",)), "collinear": Regression(("age", "twice"), target="pressure")},
        variables={"score": ModelVariable("collinear")},
    )
    with pytest.raises(HansaError, match="collinear or constant"):
        ask(study, variables={"twice": "2 * age"})


@pytest.mark.slow
def test_a_policy_withholds_single_analyses():
    study = Study({**ANALYSES, "sites": PerSite(ANALYSES["summary"])})
    answer = ask_nodes(study, change_rules(POLICY, max_parameters_per_row=0.005))

    assert [name for name, table in answer.tables.items() if table.kind == "withheld"] == ["model", "sites"]
    assert "max_parameters_per_row" in answer.sentences[0]
    assert "at 3 of 3 sites, the policy's per_site_output" in answer.sentences[1]


def test_a_misspelt_column_is_found_before_the_run():
    with pytest.raises(HansaError, match="no column 'dosis'"):
        hs.simulate(make_plan(Study({**ANALYSES, "typo": Statistics(("dosis",), by="sex")})), load())


@pytest.mark.parametrize(
    ("analyses", "variables", "message"),
    [
        ({}, {}, "at least one query"),
        ({"model": PROPENSITY}, {"w": ModelVariable("modle")}, "did you mean"),
        (ANALYSES, {"w": ModelVariable("summary")}, "must be a regression"),
        ({"model": Regression(("age",))}, {"w": ModelVariable("model", "ate")}, "family = 'logistic'"),
        ({"model": dataclasses.replace(PROPENSITY, weights="w")}, {"w": ModelVariable("model")}, "from each other"),
    ],
)
def test_invalid_studies_are_rejected(analyses, variables, message):
    with pytest.raises(ConfigError, match=message):
        Study(analyses, variables=variables)


def test_plan_file_keeps_the_analyses_and_their_order(tmp_path):
    study = Study({"z": PROPENSITY, "a": Statistics(("age",), weights="w")}, variables={"w": ModelVariable("z", "att")})
    plan = make_plan(study)
    (tmp_path / "plan.toml").write_text(plan.to_toml(), encoding="utf-8")

    loaded = hs.Plan.load(tmp_path / "plan.toml")
    assert loaded.digest == plan.digest
    assert list(loaded.protocol.query.analyses.items()) == list(study.analyses.items())


def test_each_analysis_counts_as_a_query_and_names_its_columns():
    summary = summary_of(make_plan(Study(ANALYSES)))
    assert len(summary.queries) == len(ANALYSES)
    assert summary.columns == ("age", "dose", "ill", "ward")


@pytest.mark.slow
def test_resumes_from_every_checkpoint():
    study = Study(
        {"model": Regression(("age",), target="pressure"), "fit": Statistics(("fitted",))},
        variables={"fitted": ModelVariable("model")},
    )
    laws.resumes_identically(make_plan(study, secure=True, min_rows=5), load())


def test_a_site_that_is_down_at_the_start_is_left_out_of_every_analysis():
    plan = hs.Plan(Analysis(query=Study(ANALYSES), min_rows=1, quorum=0.5, deadline=5.0), aggregation=hs.mean())
    faults = FaultPlan(crashes=(Crash(SITES[2], at=0.1),), delay=(0.6, 0.6))
    answer = hs.simulate(plan, load(), faults=faults, progress=False).results["server"]

    assert set(answer["rows"].values()) == {(PATIENTS.hospital != SITES[2]).sum()}
    assert "omits 1 of the sites" in answer.sentences[-1]


def test_a_later_dropout_ends_the_run():
    plan = hs.Plan(Analysis(query=Study(ANALYSES), min_rows=1, quorum=0.5, deadline=5.0), aggregation=hs.mean())
    faults = FaultPlan(crashes=(Crash(SITES[2], at=3.0),), delay=(0.6, 0.6))
    assert try_simulate(plan, load(), faults=faults, progress=False).status != "completed"


def make_setup(query):
    return QuerySetup(
        query=query,
        study=StudyOutline(),
        min_rows=1,
        max_abs_sum=DEFAULT_MAX_ABS_SUM,
        is_secure=True,
        has_noise=False,
        has_row_noise=False,
    )


def encode_request(*path):
    state = PublicState(ANALYSES["summary"].first())
    return batch.encode_requests([batch.Request([PartName.of(*step) for step in path], (), "sums", state)])


@pytest.mark.parametrize("path", [[], [("other", {})], [("summary", 3)], [("summary", {}), ("deeper", {})]])
def test_a_party_refuses_a_part_that_the_plan_lacks(path):
    with pytest.raises(MessageRefused):
        batch.decode_requests(make_setup(Study(ANALYSES)), encode_request(*path))


def test_a_server_that_skips_the_consent_gets_no_output_per_site():
    setup = make_setup(PerSite(ANALYSES["summary"]))
    group = {"column": "sex", "levels": [SITES[0]], "index": 0}
    requests = batch.decode_requests(setup, encode_request(("any name", group)))

    data = hs.data.arrays(
        PATIENTS[["age", "dose"]].fillna(0).to_numpy(), PATIENTS.ill.to_numpy(), features=["age", "dose"]
    )
    shard = data.partition(hs.data.IID(), parties=1).shard(0)
    shard = msgspec.structs.replace(shard, output_checker=POLICY.output_checker)
    with pytest.raises(PolicyRefused, match="per_site_output"):
        batch.compute_vector(setup, PartyRows(shard, SITES[0]), requests, len(SITES))


@pytest.mark.slow
def test_a_remark_says_where_propensity_weights_leave_the_errors_invalid():
    analyses = {
        "propensity": PROPENSITY,
        "robust": Regression(formula="pressure ~ treated", weights="ipw"),
        "balance": Balance(treatment="treated", columns=("age",), weights="ipw"),
        "means": Statistics(("age",), weights="ipw"),
        "frequencies": MixedModel(formula="pressure ~ treated", weights="visits"),
        "mixed": MixedModel(formula="pressure ~ treated", weights="ipw"),
        "tables": PerSite(TableOne(("age",), by="treated", weights="ipw")),
    }
    answer = ask(Study(analyses, variables={"ipw": ModelVariable("propensity", "ate")}), node=PER_SITE_OUTPUT)

    warned = [name for name, table in answer.tables.items() if "not valid" in " ".join(table.sentences)]
    assert warned == ["mixed", "tables"]


@pytest.mark.parametrize("variable", ["risk", "dead", "logistic"])
def test_a_model_does_not_wait_for_a_variable_that_only_shares_a_word_with_its_settings(variable):
    model = Regression(formula="status ~ `risk group`", family="logistic", event_value="dead")
    adjusted = Regression(formula=f"pressure ~ log({variable})")
    study = Study({"adjusted": adjusted, "model": model}, variables={variable: ModelVariable("model")})

    assert study.list_stages() == [[model], [adjusted]]
