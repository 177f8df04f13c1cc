"""ROC curves and confusion matrices equal scikit-learn's, and no counts leave a party unless the plan says so."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn import metrics

import hansa as hs
from hansa.artifacts.classification import Classification, measure_central, read_pooled, read_results
from hansa.artifacts.prediction import probabilities
from hansa.core.examples import Examples
from hansa.core.message import encode
from hansa.core.patterns.progress import PooledProgress
from hansa.core.protocol import Progress
from hansa.errors import PlanError
from hansa.learners.evaluation.pooled_roc import count_scores
from hansa.privacy.statement import statement
from hansa.reporting.report import report

POOLED = hs.learners.Softmax(metrics=("accuracy", "pooled_roc_auc"))


def make_data(classes: int) -> Any:
    rng = np.random.default_rng(classes)
    y = rng.integers(classes, size=900)
    return hs.data.arrays(rng.normal(size=(900, 5)) + np.eye(5)[y], y).partition(hs.data.IID(), parties=3, test=0.4)


def check(result: Classification, learner: Any, params: Any, test: Examples) -> None:
    scores = probabilities(learner, params, test.x, learner.predict(params, test.x))
    expected = metrics.confusion_matrix(test.y, scores.argmax(axis=1), sample_weight=test.weights)
    np.testing.assert_allclose(result.confusion, expected)
    assert [curve.label for curve in result.curves] == ([1] if len(expected) == 2 else [*range(len(expected))])
    for curve in result.curves:
        task = test.y == curve.label, scores[:, curve.label]
        assert curve.auc == pytest.approx(
            metrics.roc_auc_score(*task, sample_weight=test.weights), abs=curve.error + 1e-9
        )
        assert curve.error < 0.03 + 3 / len(test) and (curve.fpr[0], curve.tpr[0], curve.fpr[-1], curve.tpr[-1]) == (
            0,
            0,
            1,
            1,
        )
        corners = np.column_stack(metrics.roc_curve(*task, sample_weight=test.weights, drop_intermediate=False)[:2])
        for point in zip(curve.fpr, curve.tpr, strict=True):
            assert np.abs(corners - point).max(axis=1).min() < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("classes", [2, 4])
def test_simulation_matches_scikit_learn(tmp_path: Path, classes: int) -> None:
    data, plan = make_data(classes), hs.Plan(hs.FedAvg(rounds=3, cohort=3), POOLED)
    run = hs.simulate(plan, data, folder=tmp_path, progress=False)
    central, pooled = read_results(hs.read_run(tmp_path).status)
    assert (central.source, pooled.source) == ("central", "parties")
    for result in (central, pooled):  # the central test set is the union of the parties'
        check(result, plan.learner, run.params, data.central_test)
    assert run.metrics["party_pooled_roc_auc"] == pytest.approx(np.mean([curve.auc for curve in pooled.curves]))
    page = report(tmp_path)  # of two results on the same rows, it shows the sites'
    assert "Confusion matrix" in page and f"AUC {pooled.curves[0].auc:.4f}" in page and "There is no ROC" not in page

    weighted = Examples(data.central_test.x, data.central_test.y, weights=np.arange(len(data.central_test)) % 3 + 0.5)
    measured = measure_central(plan.learner, run.params, weighted)
    assert measured is not None
    check(measured, plan.learner, run.params, weighted)


@pytest.mark.parametrize(("offset", "spread"), [(0.0, 0.2), (0.0, 2.0), (-5.0, 1.0), (0.0, 8.0)])
def test_binned_auc_is_close_for_weak_rare_and_saturated_scores(offset: float, spread: float) -> None:
    rng = np.random.default_rng(0)
    y = rng.integers(2, size=4000)
    score = 1 / (1 + np.exp(-(offset + spread * (rng.normal(size=4000) + y - 0.5))))
    result = read_pooled(PooledProgress(1, {}, counts=count_scores(y, score).tolist()))
    assert result is not None and result.curves[0].auc == pytest.approx(metrics.roc_auc_score(y, score), abs=0.005)


@pytest.mark.parametrize("counts", [[1.0], [-1.0] * 260, [float("nan")] * 260, [float("inf")] * 260])
def test_malformed_counts_are_ignored(counts: list[float]) -> None:
    assert read_pooled(PooledProgress(1, {}, counts=counts)) is None


def test_counts_leave_a_party_only_when_declared_and_never_under_dp() -> None:
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3), POOLED, hs.clip(1.0) | hs.mean("uniform"))
    assert any("score bin" in warning for warning in statement(plan).warnings)
    assert b"counts" not in encode(Progress(1, {}))
    noise = hs.clip(1.0) | hs.mean("uniform") | hs.aggregation.gaussian(1.0)
    for change in ({"privacy": hs.privacy.PrivacyBudget(3.0)}, {"aggregation": noise}):
        with pytest.raises(PlanError, match="pooled_roc_auc sends exact counts"):
            replace(plan, **change)


def test_report_says_why_there_is_no_curve(tmp_path: Path) -> None:
    unevaluated = hs.FedAvg(rounds=1, cohort=3, evaluation=hs.horizontal.Evaluation(every=0, pool_scores=False))
    hs.simulate(hs.Plan(unevaluated, hs.learners.Softmax()), make_data(2), folder=tmp_path / "a", progress=False)
    assert not read_results(hs.read_run(tmp_path / "a").status) and "pooled_roc_auc" in report(tmp_path / "a")
    regression = hs.data.arrays(np.eye(20), np.linspace(0, 1, 20)).partition(hs.data.IID(), parties=2)
    hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Linear()), regression, folder=tmp_path / "b")
    assert not read_results(hs.read_run(tmp_path / "b").status) and "pooled_roc_auc" not in report(tmp_path / "b")


@pytest.mark.slow
def test_networked_run_matches_scikit_learn(tmp_path: Path) -> None:
    pytest.importorskip("grpc")
    from hansa.deployment.outputs import fetching
    from tests.deployment.federation import drive
    from tests.reporting.networked import DATA, hospitals, log_in

    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=3), POOLED)
    runs = {
        "hub": (plan, {}),
        "peers": (replace(plan, protocol=hs.decentralized.DecentralizedSGD(rounds=2)), {}),
        "node": (replace(plan, learner=hs.learners.Softmax()), {"server": "node-0", "parties": ("node-1", "node-2")}),
    }

    async def scenario() -> None:
        async with hospitals(tmp_path / "homes", "horizontal") as fed:
            for name, (variant, fields) in runs.items():
                text = variant.to_toml().replace("cohort = 3", "cohort = 2") if fields else variant.to_toml()
                view = await fed.end(await fed.submit(text, **fields))
                assert view.status == "completed", view.cause
                await asyncio.to_thread(fetching.fetch, log_in(fed), view.run, tmp_path / name)

    drive(scenario())
    saved = hs.read_run(tmp_path / "hub")
    results = read_results(saved.status)
    assert len(results) == 2
    for result in results:
        check(result, plan.learner, saved.params, DATA.central_test)
    (pooled,) = read_results(hs.read_run(tmp_path / "peers").status)
    assert np.trace(pooled.confusion) / np.sum(pooled.confusion) == pytest.approx(
        hs.read_run(tmp_path / "peers").metrics["party_accuracy"]
    )
    # The scores of a node's test set stay on that node.
    assert not read_results(hs.read_run(tmp_path / "node").status) and "server&#39;s node" in report(tmp_path / "node")
