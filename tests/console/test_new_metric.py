"""A metric that is added as docs/internals/components.md says appears in the summary, the report and the console."""

import re

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.saved_run import read_run
from hansa.config import registry
from hansa.learners import metrics
from hansa.reporting.quality import summarize_saved
from tests.reporting.html_page import Page

RNG = np.random.default_rng(0)
X = RNG.normal(size=(600, 3))
SIGNAL = X[:, 0] + RNG.normal(size=600)


def sum_rows(target, score):
    return np.array([len(target)], dtype=float)


def thousands(sums):
    """Return a value that no other figure of a run has: 0.123 for the 123 held-out rows."""
    return float(sums[0]) / 1000


@pytest.fixture
def add_metric(monkeypatch):
    """Return the function that registers ``thousands`` with some traits, and makes it one of the default metrics."""

    def add(is_regression, **traits):
        metric = metrics.Metric(thousands, "larger", "predictions", sum_rows, **traits)
        monkeypatch.setattr(metrics, "thousands", metric, raising=False)
        monkeypatch.setitem(registry.BUILT_IN["metrics"], "thousands", "hansa.learners.metrics:thousands")
        defaults = metrics._METRICS_BY_TASK
        monkeypatch.setitem(defaults, is_regression, (*defaults[is_regression], "thousands"))

    return add


def simulate(learner, target, folder):
    data = hs.data.from_parties({f"site{index}": (X[index::3], target[index::3]) for index in range(3)}, test=0.205)
    assert len(data.central_test) == 123
    return hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=3), learner), data, folder=folder)


@pytest.mark.parametrize("traits", [{}, {"label": "Thousands"}, {"label": "Thousands", "rank": 8}], ids=str)
@pytest.mark.parametrize("is_regression", [False, True])
def test_new_metric_is_in_the_summary_the_report_and_the_console(add_metric, browser, tmp_path, is_regression, traits):
    add_metric(is_regression, **traits)
    if is_regression:
        run = simulate(hs.learners.Linear(metrics=["auto"]), SIGNAL, tmp_path / "run")
    else:
        run = simulate(hs.learners.Softmax(metrics=["auto"]), (SIGNAL > 0).astype(int), tmp_path / "run")

    figure = re.compile(r"thousands\s+0\.123", re.IGNORECASE)
    assert figure.search(run.summary())
    assert figure.search(Page((run.folder / "report.html").read_text(encoding="utf-8")).text)

    # The console's first screen has the headline, and it loads the table of all metrics when that is opened.
    status, _, page = browser.ask("/runs/run" if "rank" in traits else "/runs/run/details/metrics")
    assert status == 200 and figure.search(Page(page).text)

    if "rank" in traits:
        assert "Thousands 0.123" in summarize_saved(read_run(run.folder))[0]


def test_metric_without_a_direction_is_listed_for_the_sites(tmp_path):
    learner = hs.learners.Softmax(metrics=[metrics.Metric(thousands, sums=sum_rows)])
    run = simulate(learner, (SIGNAL > 0).astype(int), tmp_path / "run")
    assert re.search(r"party_thousands +0\.1230 over 3 sites\n", run.summary())
