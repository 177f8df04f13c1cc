"""Answers by group, per site and with weights equal pandas and statsmodels, and respect the sites' policies."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import (
    Analysis,
    Attrition,
    Balance,
    Cox,
    Histogram,
    PerSite,
    RecordLevelDP,
    Regression,
    Statistics,
    Study,
    TableOne,
)
from hansa.analytics.options import Groupable
from hansa.config import registry
from hansa.errors import ConfigError, DataError, HansaError, PlanError, PolicyRefused
from hansa.plan import DataSpec
from tests.analytics.compound.cohort import PATIENTS, PER_SITE_POLICY, POLICY, SITES, ask, ask_nodes, load, make_plan
from tests.generated.disclosure.attempts import ATTEMPTS
from tests.generated.disclosure.hospitals import make_tables

UNGROUPED = {
    type(query).__name__: query
    for name, query in ATTEMPTS.items()
    if name.startswith(("none/", "secret/")) and isinstance(query, Groupable) and not isinstance(query, Attrition)
}
"""One example of each query that gets ``by`` from the shared setting."""


@pytest.mark.parametrize("secure", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_statistics_by_group_equal_pandas(secure):
    answer = ask(Statistics(("dose",), by="ward"), secure=secure, cohort={"adults": "age >= 50"})

    expected = PATIENTS[PATIENTS.age >= 50].groupby("ward").dose.agg(["count", "mean", "std"])
    assert answer["rows"] == {f"ward={ward}": count for ward, count in expected["count"].items()}
    for ward, row in expected.iterrows():
        assert np.ravel(answer.tables[f"ward={ward}"].values) == pytest.approx(row.tolist(), rel=1e-9)


def test_every_query_has_the_setting_by():
    for name in registry.BUILT_IN["queries"]:
        kind = registry.find("queries", name)
        settings = {field.name for field in dataclasses.fields(kind)}
        wraps_queries = settings & {"query", "analyses", "model"}
        assert "by" in settings or wraps_queries, name


@pytest.mark.slow
@pytest.mark.parametrize("name", UNGROUPED)
def test_a_group_has_the_answer_of_its_rows_alone(name):
    query = UNGROUPED[name]
    frame = pd.concat(make_tables(0, None, "plain").values()).rename(columns={"site": "hospital"})
    options = {"target": "died"}
    grouped = ask(dataclasses.replace(query, by="sex"), frame, options=options)

    for sex, rows in frame.groupby("sex"):
        table = grouped.tables[f"sex={sex}"]
        try:
            alone = ask(query, rows, options=options)
        except HansaError:
            assert table.kind == "withheld"
            continue
        assert table.rows == alone.rows
        np.testing.assert_allclose(table.values, alone.values, rtol=1e-7, atol=1e-9)


def test_groups_match_across_spellings_and_leave_out_missing_values():
    frame = PATIENTS.copy()
    frame["sex"] = np.where(frame.hospital == SITES[0], frame.sex.str.upper(), frame.sex)
    frame.loc[::10, "sex"] = None

    answer = ask(Statistics(("age",), by="sex"), frame)
    assert answer["rows"] == frame.sex.str.lower().value_counts().add_prefix("sex=").to_dict()


def test_groups_of_a_source_that_is_not_tabular():
    x = PATIENTS[["age", "treated"]].to_numpy(np.float32)
    data = hs.data.arrays(x, PATIENTS.ill.to_numpy(), features=["age", "treated"]).partition(hs.data.IID(), parties=3)
    answer = hs.simulate(make_plan(Statistics(("age", "target"), by="treated")), data).results["server"]

    for treated, rows in PATIENTS.groupby("treated"):
        means = answer.tables[f"treated={treated}"]["mean"]
        assert means == pytest.approx({"age": rows.age.mean(), "target": rows.ill.mean()})


def test_weights_multiply_those_of_the_source():
    answer = ask(Statistics(("age",), weights="dose"), options={"weight": "pressure"})

    rows = PATIENTS.dropna()
    assert answer["mean"]["age"] == pytest.approx(np.average(rows.age, weights=rows.dose * rows.pressure))
    assert answer.accounting.rows_used == len(rows)


@pytest.mark.usefixtures("no_output_checker")
def test_negative_weights_are_an_error():
    with pytest.raises(HansaError, match="must be finite and non-negative"):
        ask(Statistics(("age",), weights="centred"), variables={"centred": "age - 60"})


@pytest.mark.slow
def test_per_site_equals_statsmodels_on_each_site():
    smf = pytest.importorskip("statsmodels.formula.api")
    frame = PATIENTS.assign(ill=np.where(PATIENTS.hospital == SITES[1], 0, PATIENTS.ill))
    answer = ask(PerSite(Regression(formula="ill ~ age + ward", family="logistic")), frame, secure=True)

    for site in (SITES[0], SITES[2]):
        fit = smf.logit("ill ~ age + ward", frame[frame.hospital == site]).fit(disp=0, tol=1e-12)
        expected = fit.params.rename({"Intercept": "(intercept)"}).to_dict()
        assert answer.tables[f"site={site}"]["coefficient"] == pytest.approx(expected, rel=1e-6)

    assert answer.tables[f"site={SITES[1]}"].kind == "withheld"
    *failures, method, omission = answer.sentences
    assert f"leaves out site={SITES[1]}" in omission
    assert "Cochran" in method
    assert failures == [
        f"There is no answer for site={SITES[1]}: no row has the event in 'ill'; check the column, and event_value."
    ]


PER_SITE_QUERIES = [
    PerSite(Statistics(("age",))),
    Statistics(("age",), by="site"),
    Attrition(by_site=True),
    Regression(("age", "site"), target="pressure", levels={"site": SITES[:2]}),
]


@pytest.mark.slow
@pytest.mark.parametrize("query", PER_SITE_QUERIES, ids=lambda query: type(query).__name__)
def test_output_per_site_needs_the_permission(query):
    with pytest.raises(HansaError, match=r"per_site_output|PolicyRefused"):
        ask_nodes(query)
    assert ask_nodes(query, PER_SITE_POLICY).rows


def test_a_query_that_is_certain_to_need_the_permission_is_refused_when_offered():
    with pytest.raises(PolicyRefused, match="per_site_output = false"):
        ask_nodes(PerSite(Statistics(("age",))))


@pytest.mark.slow
def test_a_group_that_only_one_site_has_is_withheld():
    frame = PATIENTS.assign(unit=np.where(PATIENTS.hospital == SITES[0], "alone", "shared"))
    answer = ask_nodes(Statistics(("age",), by="unit"), frame=frame)

    assert answer.tables["unit=shared"].rows == ["age"]
    assert answer.tables["unit=alone"].kind == "withheld"
    assert "min_parties" in answer.sentences[0]


@pytest.mark.slow
def test_a_group_may_leave_out_only_a_few_rows():
    frame = PATIENTS.assign(flag=np.where(np.arange(len(PATIENTS)) % 200 == 0, None, "usual"))
    answer = ask_nodes(Statistics(("age",), by="flag"), frame=frame, cohort={"older": "age >= 55"})
    expected = frame.age[frame.flag.notna() & (frame.age >= 55)].mean()
    assert answer.tables["flag=usual"]["mean"]["age"] == pytest.approx(expected)


def test_a_stored_column_hides_the_alias_site():
    frame = PATIENTS.assign(site=PATIENTS.ward)
    assert ask(Statistics(("age",), by="site"), frame).rows == ["site=a", "site=b", "site=c"]
    assert ask(Statistics(("age",), by="@site"), frame).rows == [f"site={site}" for site in SITES]


def test_sites_must_agree_on_whether_site_is_a_column(tmp_path):
    for name, rows in PATIENTS.groupby("hospital"):
        table = rows.assign(site="lung") if name == SITES[0] else rows
        table.to_csv(tmp_path / f"{name}.csv", index=False)

    data = DataSpec("csv:", sites={site: {"path": str(tmp_path / f"{site}.csv")} for site in SITES})
    with pytest.raises(DataError, match="has a column 'site'"):
        hs.simulate(make_plan(Statistics(("age",), by="site"), data=data))


def test_noise_is_rejected_before_the_run():
    analysis = Analysis(query=Histogram("age", (60.0,), by="sex"), record_level_dp=RecordLevelDP(1.0, 1e-6))
    with pytest.raises((ConfigError, PlanError), match="runs as several queries"):
        hs.simulate(hs.Plan(analysis), load())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "kind"),
    [
        (Regression(formula="pressure ~ age + ward"), "withheld"),
        (Cox(formula="age + ward", time="pressure", event="ill", strata="site"), "withheld"),
        (Balance(treatment="treated", columns=("age", "ward")), "balance"),
        (TableOne(("age", "ward")), "table_one"),
    ],
)
def test_a_site_without_any_value_of_a_string_column_does_not_end_the_query(query, kind):
    frame = PATIENTS.assign(ward=PATIENTS.ward.where(PATIENTS.hospital != SITES[0]))
    answer = ask(PerSite(query), frame)

    assert answer.tables[f"site={SITES[0]}"].kind == kind
    assert answer["rows"][f"site={SITES[1]}"] == (PATIENTS.hospital == SITES[1]).sum()


def test_a_variable_named_like_the_site_does_not_lift_the_permission():
    policy = dataclasses.replace(POLICY, expressions="any")
    study = Study({"sites": PerSite(Statistics(("age",)))})
    with pytest.raises(HansaError, match="per_site_output"):
        ask_nodes(study, policy, variables={"@site": "age + 1"})
