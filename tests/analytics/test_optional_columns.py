"""A site may lack the plan's optional columns. The answers are those of the other sites, if they are enough."""

import dataclasses
from importlib import import_module

import numpy as np
import pandas as pd
import pytest
from msgspec import structs

import hansa as hs
from hansa.analytics import Analysis, Correlation, DataQuality, Regression, Statistics, Study, TableOne
from hansa.config import registry
from hansa.core.study import select_cohort
from hansa.data.entry_points import calling_user_code
from hansa.data.forms import Tables
from hansa.data.read_context import FOR_QUERY
from hansa.deployment.guard.policy import Policy
from hansa.errors import HansaError
from tests.analytics.separate_tables import OPTIONAL, make_tables


def ask(query, tables, *, options=None, **settings):
    settings = {"aggregation": hs.secure_sum(), "optional_columns": OPTIONAL} | settings
    plan = hs.Plan(Analysis(query=query), **settings)
    data = hs.data.load(tables, **options or {})
    return hs.simulate(plan, data, progress=False).results["server"]


MODEL = Regression(formula="age ~ lactate + ward")
QUERIES = {
    "statistics": {"columns": ("lactate", "seen", "ward=icu")},
    "histogram": {"column": "seen", "edges": ("2020-06-01", "2021-01-01")},
    "quantiles": {"columns": ("lactate", "seen")},
    "table_one": {"columns": ("age", "lactate", "seen"), "by": "ward"},
    "correlation": {"columns": ("lactate", "days")},
    "quality": {"columns": ("lactate",), "low": (1,), "high": (3,), "by": "ward"},
    "contingency": {"rows": "ward", "columns": "arm"},
    "comparison": {"column": "lactate", "by": "ward"},
    "drift": {"column": "lactate", "edges": (2,)},
    "regression": {"formula": "died ~ ns(lactate, df=2) + log(days) + ward", "family": "logistic", "weights": "risk"},
    "survival": {"time": "days", "event": "died", "by": "ward", "grid": (30, 60, 100)},
    "cox": {"columns": ("lactate", "ward"), "time": "days", "event": "treated", "strata": "site"},
    "mixed_model": {"formula": "age ~ lactate + ward"},
    "meta_analysis": {"model": MODEL},
    "performance": {"prediction": "risk", "target": "died"},
    "balance": {"columns": ("lactate", "ward"), "treatment": "treated"},
    "principal_components": {"columns": ("age", "lactate")},
    "kmeans": {"columns": ("age", "lactate"), "clusters": 2, "low": (20, -2), "high": (100, 7)},
    "gaussian_mixture": {"columns": ("age", "lactate"), "n_components": 1, "low": (20, -2), "high": (100, 7)},
    "study": {"analyses": {"model": MODEL}},
    "per_site": {"query": Statistics(("lactate",))},
    "validation": {"model": Regression(formula="died ~ lactate", family="logistic")},
    "quantile_sketch": {"columns": ("lactate",)},
    "frequent_values": {"column": "ward"},
    "frequency_sketch": {"column": "ward", "min_count": 20},
    "distinct_values": {"columns": ("ward",)},
}
"""Settings under which a query needs an optional column in every row. Attrition reads none, and has a test of its own."""
NAMES = sorted(set(registry.names("queries")) - {"attrition"})
BY_SITE = {"meta_analysis", "per_site", "validation"}
LENIENT = {"aggregation": hs.clip(1.0) | hs.secure_sum()}


def assert_contains(answer, expected):
    if expected.rows:
        rows = [answer.rows.index(row) for row in expected.rows] if answer.rows != expected.rows else slice(None)
        np.testing.assert_allclose(np.array(answer.values)[:, rows], expected.values, rtol=1e-5, atol=1e-8)
    for name, table in expected.tables.items():
        assert_contains(answer.tables[name], table)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_query_equals_that_of_the_covering_sites(name):
    query = registry.find("queries", name)(**QUERIES[name])
    tables = make_tables(5, 3)
    settings = LENIENT if name in BY_SITE else {}

    answer = ask(query, tables, **settings)

    assert_contains(answer, ask(query, dict(list(tables.items())[2:]), optional_columns=(), **settings))
    assert "3 of 5 sites" in str(answer) or name in BY_SITE
    assert "is coded" not in str(answer)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(set(NAMES) - BY_SITE))
def test_answer_of_one_site_is_withheld(name):
    with pytest.raises(HansaError, match="min_parties"):
        ask(registry.find("queries", name)(**QUERIES[name]), make_tables(3, 1))


@pytest.mark.parametrize("settings", [{}, LENIENT, {"aggregation": hs.mean()}], ids=["checked", "lenient", "open"])
def test_lines_equal_pandas_and_state_their_sites(settings):
    tables = make_tables()
    answer = ask(Statistics(("age", "lactate")), tables, **settings)

    assert answer["mean"] == pytest.approx(pd.concat(tables)[["age", "lactate"]].mean().to_dict())
    assert answer.sentences == ["The values of lactate come from 2 of 3 sites."]


@pytest.mark.slow
def test_definitions_read_an_absent_column_of_any_type():
    tables = make_tables()
    pooled = pd.concat(tables)
    cohort = {"any": "ward IS NULL OR ward LIKE 'i%' OR seen > DATE '2021-01-01' OR lactate > 3"}
    kept = pooled[pooled.ward.isna() | (pooled.ward == "icu") | (pooled.seen > "2021-01-01") | (pooled.lactate > 3)]
    variables = {
        "filled": "COALESCE(lactate, age / 30)",
        "elapsed": "seen - DATE '2020-01-01'",
        "month": "MONTH(seen)",
        "letters": "LENGTH(COALESCE(UPPER(ward), arm))",
        "chained": "LENGTH(COALESCE(unit, arm)) + DAY(COALESCE(day, DATE '2020-01-09'))",
    }
    expected = {
        "filled": kept.lactate.fillna(kept.age / 30).mean(),
        "elapsed": (pd.to_datetime(kept.seen) - pd.Timestamp("2020-01-01")).dt.days.mean(),
        "month": pd.to_datetime(kept.seen).dt.month.mean(),
        "letters": kept.ward.fillna(kept.arm).str.len().mean(),
        "chained": (kept.ward.fillna(kept.arm).str.len() + pd.to_datetime(kept.seen).dt.day.fillna(9)).mean(),
    }

    study = Study({"means": Statistics(tuple(variables)), "flow": hs.analytics.Attrition()})
    with pytest.warns(UserWarning, match="site0"):
        answer = ask(study, tables, cohort=cohort, variables={"unit": "ward", "day": "seen"} | variables)
    assert answer.tables["means"]["mean"] == pytest.approx(expected)
    assert answer.tables["flow"].accounting.rows_used == len(kept)


@pytest.mark.slow
@pytest.mark.parametrize("cohort", [{}, {"adults": "age > 18"}])
@pytest.mark.parametrize("cause", ["absent", "empty", "small"])
def test_study_goes_on_without_what_is_one_sites(cause, cohort):
    tables = make_tables(4, 2 if cause == "small" else 1)
    if cause == "empty":
        tables = {name: table.reindex(columns=tables["site3"].columns) for name, table in tables.items()}
    if cause == "small":
        tables["site2"] = tables["site2"].head(4)

    analyses = {"means": Statistics(("age", "lactate")), "one": TableOne(("age", "ward"), by="arm"), "model": MODEL}
    answers = ask(Study(analyses), tables, cohort=cohort, optional_columns=() if cause == "empty" else OPTIONAL).tables

    assert answers["means"]["mean"]["age"] > 50
    assert np.isnan(answers["means"]["mean"]["lactate"])
    assert answers["one"].kind == "table_one"
    assert "icu" not in str(answers["one"])
    assert answers["model"].kind == "withheld"
    assert all("min_parties" in " ".join(answer.sentences) for answer in answers.values())


def test_open_sums_leave_out_the_line_too():
    answer = ask(Statistics(("age", "lactate")), make_tables(3, 1), aggregation=hs.mean())
    assert np.isnan(answer.columns["mean"]).tolist() == [False, True]


def test_missing_values_of_one_sites_column_are_counted():
    assert ask(DataQuality(("lactate",)), make_tables(3, 1))["missing"] == {"lactate": 240}


@pytest.mark.slow
def test_pair_of_columns_that_only_one_site_has_is_not_correlated():
    tables = make_tables(3, 3)
    del tables["site0"]["lactate"], tables["site1"]["days"]

    correlations = ask(Correlation(("age", "lactate", "days")), tables)["lactate"]
    assert correlations["age"] == pytest.approx(pd.concat(tables).age.corr(pd.concat(tables).lactate))
    assert np.isnan(correlations["days"])


@pytest.mark.parametrize("settings", [{}, LENIENT])
def test_undeclared_and_unknown_columns_are_errors(settings):
    with pytest.raises(HansaError, match="optional_columns"):
        ask(Statistics(("lactate",)), make_tables(), optional_columns=(), **settings)
    with pytest.raises(HansaError, match="no site has the column 'lactat'"):
        ask(Statistics(("lactat",)), make_tables(), optional_columns=["lactat"], **settings)


@pytest.mark.parametrize("option", ["drop", "person", "weight"])
def test_hidden_column_is_refused(option):
    with pytest.raises(HansaError, match="no query may read"):
        ask(Statistics(("days",)), make_tables(3, 3), options={option: "days"})


def test_plan_cannot_supply_the_name_of_a_misspelled_drop():
    study = hs.Plan(Analysis(query=MODEL), optional_columns=["lactat"]).study
    with pytest.raises(HansaError, match="'lactat' for drop"):
        hs.data.load(make_tables(3, 3), drop="lactat", study=study)


def test_setting_is_part_of_the_plan():
    plan = hs.Plan(Analysis(query=MODEL), optional_columns=OPTIONAL)
    assert hs.plan.parse(plan.to_toml(), {})[0] == plan
    assert plan.digest != dataclasses.replace(plan, optional_columns=()).digest


@pytest.mark.parametrize(
    ("covering", "site", "rules", "is_answered"),
    [
        (1, 2, {"per_site_output": True}, True),
        (1, 0, {"per_site_output": True}, False),
        (2, 0, {"min_parties": 3}, True),
        (2, 2, {"min_parties": 3}, False),
        (1, 2, {"profile": "trusted"}, False),
    ],
)
def test_policies_of_the_covering_sites_decide(monkeypatch, covering, site, rules, is_answered):
    get_shard = Tables.shard

    def get_shard_at_node(self, party):
        policy = Policy(**rules) if party == site else Policy()
        return structs.replace(get_shard(self, party), output_checker=policy.output_checker)

    monkeypatch.setattr(Tables, "shard", get_shard_at_node)
    monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: None)
    answer = ask(Statistics(("age", "lactate")), make_tables(3, covering), cohort={"adults": "age > 18"}, **LENIENT)
    assert np.isfinite(answer["mean"]["lactate"]) == is_answered


def test_window_around_an_absent_date_is_missing():
    link = {"table": "labs", "take": "count", "time": "day", "around": "seen", "window": [-7, 7]}
    study = hs.Plan(Analysis(query=MODEL), variables={"tests": link}, optional_columns=["seen"]).study
    people = pd.DataFrame({"id": [1, 2], "age": [50, 60]})
    labs = pd.DataFrame({"id": [1, 2], "day": ["2020-01-01", "2020-02-01"]})

    with calling_user_code(FOR_QUERY):
        table = hs.data.load(people, person="id", tables={"labs": labs}, study=study).raw.table
    assert select_cohort(study, table)["tests"].to_list() == [None, None]
