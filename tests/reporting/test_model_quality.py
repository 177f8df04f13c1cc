"""Summaries, reports, model cards and comparisons state one figure for a model, and say how to read it."""

import re
from dataclasses import replace

import msgspec
import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

from hansa.artifacts.assessment_text import describe_assessment
from hansa.artifacts.assessments import store_assessments
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import read_run
from hansa.console.feed import curves
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from hansa.presentation.svg_charts import Series, lines
from hansa.reporting.assessments import select_assessments
from hansa.reporting.compare import compare_runs
from hansa.reporting.quality import summarize_quality, summarize_saved
from hansa.reporting.report import render_report, render_sections
from tests.monitoring.folders import record, write
from tests.reporting.html_page import Page

RNG = np.random.default_rng(0)
RISK = 1 / (1 + np.exp(5.5 - 1.2 * RNG.normal(size=8000)))
DIED = (RNG.random(8000) < RISK).astype(int)
RARE = assess(sum_scores(make_layout(2), DIED, RISK), "parties", min_rows=5)


def make_run(folder, **status):
    run = read_run(write(folder, [record(round, {"party_accuracy": 0.99, "party_loss": 3.0}) for round in (1, 2)]))
    return replace(run, status={**run.status, "status": "completed", **status})


def test_rare_outcome_has_its_auc_and_base_rate_but_no_accuracy_in_the_headline():
    headline, base_rate = describe_assessment(RARE, ["alive", "dead"])

    figures = re.fullmatch(r"AUC (\S+) \(95% CI (\S+) to (\S+)\) on 8,000 held-out rows of the sites", headline)
    auc, low, high = map(float, figures.groups())
    assert low < auc < high and auc == pytest.approx(roc_auc_score(DIED, RISK), abs=0.001)
    assert f"{DIED.mean():.1%} of these rows are 'dead'" in base_rate


def test_too_few_events_give_the_reason_and_no_accuracy():
    totals = sum_scores(make_layout(2), (np.arange(8000) < 2).astype(int), RISK)
    text = "\n".join(describe_assessment(assess(totals, "parties", min_rows=5)))
    assert text.startswith("No AUC") and "than 5 people" in text and "accuracy" not in text


def test_fetched_model_of_noise_is_no_better_than_a_constant(tmp_path):
    noise = assess(sum_scores(make_layout(2), DIED, RISK[::-1]), "parties")
    run = make_run(tmp_path, virtual=False, **store_assessments([noise]))
    assert "no better than a constant" in summarize_saved(run)[-1]
    assert "no better than a constant" in render_report(run)


def test_central_test_set_is_shown_only_if_it_has_other_rows():
    same = assess(sum_scores(make_layout(2), DIED, RISK), "central")
    other = assess(sum_scores(make_layout(2), DIED[:4000], RISK[:4000]), "central")
    assert select_assessments([same, RARE], {}) == [RARE]
    assert select_assessments([other, RARE], {}) == [RARE, other]


def test_auc_without_an_assessment_is_called_a_mean():
    last = RoundRecord(1, {"party_roc_auc": 0.8, "party_count": 2}, {"north": {"examples": 90}}, "", 0.0, 0.0)
    (line,) = summarize_quality([last], [], is_short=True, is_private=False)
    assert line.startswith("AUC 0.8000 (mean over sites)")


def test_report_and_comparison_have_the_headline(tmp_path):
    run = make_run(tmp_path, **store_assessments([msgspec.structs.replace(RARE, chose_stopping_round=True)]))
    sections = render_sections(run)
    first_screen = Page(sections["result"]).text
    auc = f"{RARE.metrics['roc_auc']:.4f}"

    assert set(re.findall(r"AUC (0\.\d+)", render_report(run))) == {auc}
    for expected in ("95% CI", "when to stop", "training alone", "ROC curve", "Calibration"):
        assert expected in first_screen
    assert "Thresholds" in sections["predictions"]
    assert re.search(rf"AUC +{auc}\n +95% CI +0", compare_runs([run]).text())


def test_folder_of_an_earlier_release_keeps_its_curve_and_matrix(tmp_path):
    curve = {"label": 1, "fpr": [0, 0.2, 1], "tpr": [0, 0.8, 1], "auc": 0.8}
    run = make_run(tmp_path, classification=[{"source": "central", "confusion": [[8, 2], [2, 8]], "curves": [curve]}])
    text = Page(render_report(run)).text
    assert "AUC 0.8000" in text and "Confusion matrix" in text and "95% CI" not in text


@pytest.mark.parametrize(("values", "lowest"), [([0.997, 0.997], 0), ([-11, 0.3, 0.6], 0), ([0.5, -9], -10)])
def test_axis_ends_at_one_and_is_negative_only_for_a_negative_result(values, lowest):
    chart = lines("score", [Series("test", list(enumerate(values)))], "round", full=1.0)
    marks = [float(mark) for mark in re.findall(r'text-anchor="end">([-\d.]+)<', chart)]
    assert (min(marks), max(marks)) == (lowest, 1)


def test_console_bounds_only_the_axes_of_bounded_metrics(tmp_path):
    assert curves(make_run(tmp_path))["full"] == {"accuracy": 1, "loss": 0}
