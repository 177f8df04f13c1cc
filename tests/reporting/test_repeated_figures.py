"""No summary, report or progress line shows a figure that would mislead beside the model's own."""

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import read_run
from hansa.core.examples import Examples
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from hansa.monitoring.progress import format_metrics
from hansa.monitoring.shown_rounds import omit_misleading_accuracy
from hansa.reporting.quality import summarize_saved
from tests.generated.small_protocols import build_protocol

RNG = np.random.default_rng(0)
X = RNG.normal(size=(600, 3))
TIMES = RNG.exponential(np.exp(-X[:, 0])) * np.where(RNG.random(600) < 0.7, 1, -1)


def test_survival_run_has_a_central_c_index_only_with_a_separate_test_set(tmp_path):
    plan = hs.Plan(build_protocol("boosting", 3), hs.learners.BoostedTrees(loss="cox", metrics=["auto"]))
    data = hs.data.from_parties({f"site{index}": (X[index:450:3], TIMES[index:450:3]) for index in range(3)}, test=0.3)

    run = hs.simulate(plan, data, folder=tmp_path / "run")
    assert run.summary().count("C-index") == 1 and "central" not in run.summary()
    assert "central" not in " ".join(summarize_saved(read_run(run.folder)))

    separate = data.with_changes(central=Examples(data.x[:100].copy(), data.y[:100].copy()))
    assert "on the central test set" in hs.simulate(plan, separate).summary()


@pytest.mark.parametrize(("source", "prefix"), [("parties", "party"), ("unseen", "party_unseen")])
@pytest.mark.parametrize(("threshold", "is_shown"), [(0.0, True), (1.5, False), (2.6, False)])
def test_progress_line_has_no_accuracy_for_a_rare_event(source, prefix, threshold, is_shown):
    events = (X[:, 0] > threshold).astype(int)
    risks = 1 / (1 + np.exp(threshold - X[:, 0]))
    assessment = assess(sum_scores(make_layout(2), events, risks), source, min_rows=10)

    metrics = {f"{prefix}_{name}": value for name, value in assessment.metrics.items()}
    record = RoundRecord(1, metrics, {}, "", 0.0, 0.0)
    assert "accuracy" in format_metrics(metrics)
    assert ("accuracy" in format_metrics(omit_misleading_accuracy(record, [assessment]).metrics)) == is_shown
