"""The report of each registered query shows its question, its whole answer and a plot."""

from __future__ import annotations

import csv
import re
from html import escape, unescape
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
import pytest

import hansa as hs
from hansa import analytics as queries
from hansa.config import registry
from hansa.config.built_in_entries import COMPONENTS
from hansa.presentation.answer_view import make_view
from hansa.presentation.number_formats import format_cell
from hansa.presentation.plots.choice import PLOTS
from hansa.reporting.report import report
from tests.reporting.test_report import Page

COLUMNS = ("age", "chol")
RANGE: dict[str, Any] = {"low": (20.0, 100.0), "high": (90.0, 400.0)}
QUERIES = {
    "statistics": (queries.Statistics(COLUMNS), "mean ± standard deviation"),
    "histogram": (queries.Histogram("age", (40, 50, 60, 70)), "Histogram of age"),
    "quantiles": (queries.Quantiles(COLUMNS), "Quantiles of chol"),
    "quantile_sketch": (queries.QuantileSketch(COLUMNS), "Quantiles of chol"),
    "correlation": (queries.Correlation((*COLUMNS, "months")), "Pearson correlation"),
    "quality": (queries.Quality(COLUMNS, low=(40.0, 170.0), high=(70.0, 300.0)), "missing"),
    "table_one": (queries.TableOne(COLUMNS, by="sex"), "age, mean (SD)"),
    "contingency": (queries.Contingency("sex", "target"), "Counts"),
    "comparison": (queries.Comparison("age", "sex"), "Group means"),
    "drift": (queries.Drift("age", (50, 60)), "Histogram of age"),
    "regression": (queries.Regression((*COLUMNS, "sex"), family="logistic"), "s with 95% confidence"),
    "survival": (queries.Survival("months", grid=(3, 6, 12, 18, 24), by="sex"), "Kaplan-Meier"),
    "balance": (queries.Balance("sex", COLUMNS), "Covariate balance"),
    "cox": (queries.Cox((*COLUMNS, "sex"), "months", grid=(3, 6, 12, 18, 24)), "Hazard ratios"),
    "mixed_model": (queries.MixedModel(columns=("age",), target="chol"), "s with 95% confidence"),
    "meta_analysis": (queries.MetaAnalysis(queries.Regression(COLUMNS, family="logistic")), "Meta-analysis of"),
    "performance": (queries.Performance("age", "chol", family="linear"), "Calibration"),
    "principal_components": (queries.PrincipalComponents((*COLUMNS, "months")), "Explained variance"),
    "kmeans": (queries.KMeans(COLUMNS, 2, rounds=3, **RANGE), "chol"),
    "gaussian_mixture": (queries.GaussianMixture(COLUMNS, 2, rounds=3, **RANGE), "age"),
    "frequent_values": (queries.HeavyHitters("sex", values=(0, 1)), "Rows by sex"),
    "frequency_sketch": (queries.FrequencySketch("sex", 20, width=64), "Rows by sex"),
    "distinct_values": (queries.DistinctValues(("age",), size=512), "Distinct values"),
    "attrition": (queries.Attrition(), "n = 600"),
    "per_site": (queries.PerSite(queries.Histogram("age", (50, 60))), "Histogram of age"),
    "validation": (queries.Validation(queries.Regression(("age",), "chol"), folds=2), "Calibration"),
    "study": (queries.Study({"ages": queries.Histogram("age", (50, 60))}), "Histogram of age"),
}


def analyze(name: str, folder: Path) -> Any:
    rng = np.random.default_rng(0)
    age, sex = rng.normal(55, 9, 600).round(), rng.integers(2, size=600)
    x = np.column_stack([age, rng.normal(150 + 1.5 * age, 35), sex, rng.exponential(20 - 7 * sex).round() + 1])
    sick = (rng.normal(age + 4 * sex, 10) > 52).astype(np.int64)
    data = hs.data.arrays(x, sick, features=[*COLUMNS, "sex", "months"]).partition(hs.data.IID(), parties=3)
    plan = hs.Plan(queries.Analysis(query=QUERIES[name][0]), aggregation=hs.clip(1.0) | hs.secure_sum(), name=name)
    return hs.simulate(plan, data, folder=folder, progress=False).raise_if_failed().results["server"]


def test_every_registered_query_is_covered() -> None:
    assert {registry.standard_name("queries", name) for name in registry.BUILT_IN["queries"]} == {*QUERIES}
    assert all(query.question for query in COMPONENTS["queries"].values())
    assert QUERIES.keys() - PLOTS.keys() == {"per_site"}  # its answer has the kind "groups"


@pytest.mark.parametrize("name", [n if n == "histogram" else pytest.param(n, marks=pytest.mark.slow) for n in QUERIES])
def test_report_shows_question_table_and_plot(tmp_path: Path, name: str) -> None:
    answer = analyze(name, tmp_path)
    page = report(tmp_path)
    result = page.partition('id="result"')[2].partition('id="asked"')[0]
    words = Page(page).text
    assert "Federated analysis" in words and "training" not in words.partition("Data flows")[0]
    assert re.search(r'class="lead">[^…<]+\?<', result) and QUERIES[name][1] in unescape(result)
    if 'class="answer"' in result and answer.accounting:
        assert "<dt>rows read</dt><dd>600" in result and "<dt>sites that contributed</dt><dd>3" in result
    assert all(sentence in words for sentence in answer.sentences)
    assert name == "table_one" or re.search(r"<path ", result)
    assert "to plot" not in result and not re.search(r"\bnan\b", result.replace(",nan", "").partition("<a href")[0])

    shown = [re.findall("<td>(.+?)</td>", body) for body in re.findall("<tbody>.*?</tbody>", result)]
    for _, table in make_view(answer).walk():
        if table.kind == "study":
            assert re.findall(r'href="#analysis-\d+">(.+?)</a><span class="faint"> 600 rows', result) == table.rows
            continue

        rows = list(zip(*table.list_cells(), strict=True))[:200]
        assert not rows or [escape(format_cell(cell)) for row in rows for cell in row] in shown

    (link,) = re.findall('href="data:text/csv;charset=utf-8,(.*?)"', result)
    header, *rows = csv.reader(unquote(link).splitlines())
    assert header[1:] == answer.names and len(rows) == len(answer.rows)
