"""The methods paragraph and the list of withheld results are true for the run at hand."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa import analytics as queries
from hansa.config import registry
from hansa.presentation.answer_view import make_view
from hansa.reporting.methods.estimators import describe_estimator
from hansa.reporting.methods.withheld import list_withheld
from tests.presentation import answers
from tests.reporting.html_page import Page

AGES = queries.Statistics(("age",), low=(0.0,), high=(120.0,))


def simulate(folder: Path, query: queries.Query, *, secure: bool = True, **settings: Any) -> str:
    """Run a query at three sites, and return its methods paragraph."""
    rng = np.random.default_rng(0)
    age = rng.normal(55, 9, 300).round()
    x = np.column_stack([age, rng.integers(2, size=300), rng.exponential(20, 300).round() + 1, np.ones(300)])
    sick = (rng.normal(age, 10) > 52).astype(np.int64)
    data = hs.data.arrays(x, sick, features=["age", "treated", "months", "one"]).partition(hs.data.IID(), parties=3)

    aggregation = hs.clip(1.0) | hs.secure_sum() if secure else hs.mean()
    plan = hs.Plan(queries.Analysis(query=query, **settings), aggregation=aggregation, cohort={"adults": "age >= 45"})
    hs.simulate(plan, data, folder=folder, replace=True, progress=False)
    return (folder / "answer" / "methods.txt").read_text(encoding="utf-8")


def test_every_registered_query_has_a_description() -> None:
    names = set(registry.BUILT_IN["queries"]) - {"study"}
    assert not [name for name in names if describe_estimator({"name": name}, {}) == f"the query {name}"]


def test_withheld_lists_failures_and_suppressed_cells() -> None:
    reasons = dict(list_withheld(make_view(answers.STUDY), may_suppress=True))
    assert reasons.keys() == {"flow", "table 1", "curves", "rare"}
    assert "720" in reasons["curves"]
    assert "no output per site" in reasons["rare"]
    assert dict(list_withheld(make_view(answers.STUDY), may_suppress=False)).keys() == {"rare"}


@pytest.mark.slow
def test_aggregation_and_minimum_are_those_of_the_plan(tmp_path: Path) -> None:
    secure = simulate(tmp_path / "secure", AGES, min_rows=7)
    assert "only their totals" in secure and "fewer than 7 records" in secure
    assert "3 sites" in secure and "adults (age >= 45)" in secure

    plain = simulate(tmp_path / "plain", AGES, secure=False, min_rows=1)
    assert "each site's own sums" in plain and "not suppressed" in plain
    assert "totals" not in plain


@pytest.mark.slow
def test_noise_replaces_the_claim_of_suppression(tmp_path: Path) -> None:
    methods = simulate(tmp_path, AGES, secure=False, record_level_dp=queries.RecordLevelDP(epsilon=2.0, delta=1e-6))
    assert "epsilon 2" in methods and "with that site's noise" in methods
    assert "No noise" not in methods and "min_rows" not in methods


@pytest.mark.slow
def test_study_names_the_analyses_behind_each_disclosure(tmp_path: Path) -> None:
    analyses = {
        "sites": queries.PerSite(AGES),
        "adjusted": queries.Regression(formula="months ~ age + site"),
        "score": queries.Regression(("age",), target="treated", family="logistic"),
        "effect": queries.Regression(("treated",), family="logistic", weights="ipw"),
        "curve": queries.Survival("months"),
        "hazard": queries.Cox(("age",), "months", strata="site"),
        "pooled": queries.MetaAnalysis(queries.Cox(("age",), "months")),
        "median": queries.Quantiles(("age",)),
        "singular": queries.Regression(("age",), target="one", family="logistic"),
    }
    study = queries.Study(analyses, variables={"ipw": queries.ModelVariable("score", "ate")})
    sentences = simulate(tmp_path, study, secure=False, min_rows=1).replace("\n\n", " ").split(". ")

    def list_subjects(words: str) -> set[str]:
        return {name for name in analyses for sentence in sentences if words in sentence and f"“{name}”" in sentence}

    assert list_subjects("single sites") == {"sites", "adjusted", "pooled"}
    assert list_subjects("exact event times") == {"curve"}
    assert list_subjects("no event time") == {"hazard", "pooled"}
    assert list_subjects("quantile") == {"median"}
    assert list_subjects("sandwich") == {"effect"}
    assert list_subjects("no result") == {"singular"}
    assert list_subjects("” computed") == analyses.keys() - {"singular"}

    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "singular" in page.partition('id="withheld"')[2].partition('id="methods"')[0]
    assert all(
        title in Page(page).text for title in ("Attrition", "Odds ratio (95% CI)", "Number at risk", "Hazard ratios")
    )


@pytest.mark.slow
def test_replaced_run_keeps_no_earlier_table(tmp_path: Path) -> None:
    simulate(tmp_path, queries.Study({"first": AGES}))
    simulate(tmp_path, queries.Study({"second": AGES}))
    assert {path.stem for path in (tmp_path / "answer").glob("*.csv")} == {"answer", "second", "notes"}
