"""The sites' AUC and R² are scikit-learn's on their pooled test rows, and no site's fine counts leave it in the clear."""

import asyncio
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn import metrics

import hansa as hs
from hansa.artifacts.assessments import read_assessments
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.core.patterns.progress import AssessedProgress, list_assessments
from hansa.decentralized import DecentralizedSGD
from hansa.horizontal import Hierarchical
from hansa.horizontal.engine.packed_totals import choose_packing
from hansa.learners import BoostedTrees, Linear, Softmax
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.coarse_totals import coarsen
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from hansa.privacy.statement import statement
from hansa.simulation.plan_data import prepare_data
from tests.horizontal.engine import pooled_runs
from tests.horizontal.engine.pooled_runs import FEDAVG, SECURE, compute_auc, make_data, predict

RANKING = Softmax(metrics=["roc_auc", "accuracy", "average_precision"])
PLANS = {
    "fedavg": lambda: hs.Plan(FEDAVG, RANKING, SECURE),
    "boosting": lambda: hs.Plan(hs.FederatedGBDT(rounds=3), BoostedTrees(max_depth=2, metrics=["auto"]), SECURE),
    "hierarchy": lambda: hs.Plan(Hierarchical(rounds=1, edges=2, cohort=3), RANKING, SECURE),
}


simulate = pooled_runs.simulate


@pytest.mark.slow
@pytest.mark.parametrize("checker", ["none", "new", "consenting", "0.3"])
@pytest.mark.parametrize(("name", "classes"), [*((name, 2) for name in PLANS), ("fedavg", 10)])
def test_auc_is_that_of_the_pooled_rows(name, classes, checker, simulate):
    data = make_data(classes)
    run, seen = simulate(PLANS[name](), data, checker, emulate_secure_sums=checker != "new")
    (assessment,) = run.assessments

    assert run.metrics["party_roc_auc"] == assessment.metrics["roc_auc"]
    assert run.metrics["party_roc_auc"] == pytest.approx(compute_auc(run, data), abs=0.002)
    assert (assessment.rows, assessment.sites) == (len(data.central_test), 6)
    assert bool(seen) == (checker == "none")
    assert "withheld" not in run.history[-1].note
    if checker != "new" and classes == 2:
        assert run.metrics["party_roc_auc_mean"] < run.metrics["party_roc_auc"] - 0.01


def test_tiny_site_and_sites_with_few_events_contribute(simulate):
    data = make_data(sizes=(400,) * 5 + (8,), offset=3.0)
    test = data.central_test
    assert max(data.shard(index).test.y.sum() for index in range(6)) < 5 <= test.y.sum()
    run, _ = simulate(PLANS["fedavg"](), data)

    precision = metrics.average_precision_score(test.y, predict(RANKING, run.params, test))
    assert run.metrics["party_roc_auc"] == pytest.approx(compute_auc(run, data), abs=0.002)
    assert run.metrics["party_average_precision"] == pytest.approx(precision, abs=0.005)
    assert run.metrics["party_loss"] == pytest.approx(run.metrics["test_loss"])
    assert run.metrics["party_count"] == 6
    assert "withheld" not in run.history[-1].note


def test_average_precision_is_withheld_if_scores_were_merged(simulate):
    data = make_data()
    run, _ = simulate(hs.Plan(FEDAVG, RANKING, hs.mean()), data)

    assert run.metrics["party_roc_auc"] == pytest.approx(compute_auc(run, data), abs=0.01)
    assert "party_average_precision" not in run.metrics
    assert "average_precision" in run.history[-1].note


@pytest.mark.slow
def test_default_metrics_pool_weighted_rows(simulate):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"x": rng.normal(size=900), "w": rng.lognormal(size=900)})
    table["y"] = 1 * (table.x + table.w * rng.normal(size=900) > 0)
    data = hs.data.load(table, target="y", weight="w").partition(hs.data.IID(), parties=3)
    run, _ = simulate(hs.Plan(FEDAVG, Softmax(metrics=["auto"]), SECURE), data)

    test = prepare_data(run.plan, data).central_test  # the plan splits and standardizes the table
    expected = metrics.roc_auc_score(test.y, predict(RANKING, run.params, test), sample_weight=test.weights)
    assert run.metrics["party_roc_auc"] == pytest.approx(expected, abs=0.002)


@pytest.mark.slow
def test_fetched_folder_has_the_auc_of_the_nodes_rows(tmp_path):
    pytest.importorskip("grpc")
    from hansa.deployment.outputs import fetching
    from tests.deployment.federation import ANYTHING, drive, federation
    from tests.reporting.networked import log_in

    data = make_data(sizes=(400,) * 3)
    plan = replace(PLANS["boosting"](), protocol=hs.FederatedGBDT(rounds=2, evaluation=hs.Evaluation(parties_every=1)))
    policy = replace(ANYTHING, min_rows=5, disclosure=NEW_NODE_CHECKER.rules, per_site_output=False)

    async def scenario():
        async with federation(tmp_path / "homes", data, policy=policy) as fed:
            view = await fed.end(await fed.submit(plan.to_toml()))
            assert view.status == "completed", view.cause
            await asyncio.to_thread(fetching.fetch, log_in(fed), view.run, tmp_path / "run")

    drive(scenario())
    saved = hs.read_run(tmp_path / "run")
    (assessment,) = (each for each in read_assessments(saved.status) if each.source == "parties")
    expected = metrics.roc_auc_score(data.central_test.y, predict(plan.learner, saved.params, data.central_test))

    assert assessment.metrics["roc_auc"] == pytest.approx(expected, abs=0.002)
    assert (assessment.rows, assessment.sites, assessment.min_rows) == (300, 3, 5)
    assert any("histograms by class" in each.discloses for each in statement(plan).disclosures)


def test_too_few_events_in_all_are_withheld(simulate):
    data = make_data(offset=3.7)
    assert 0 < data.central_test.y.sum() < 5
    run, _ = simulate(PLANS["fedavg"](), data)

    assert "party_roc_auc" not in run.metrics
    assert not run.assessments[0].curves
    assert "withheld" in run.history[-1].note


def test_tiny_site_stays_out_if_the_others_are_named(simulate):
    run, _ = simulate(PLANS["fedavg"](), make_data(sizes=(400, 400, 8)), "consenting")

    assert run.assessments[0].rows == 200
    assert "2 of 3 sites" in run.assessments[0].caveats[0]


@pytest.mark.parametrize("aggregation", [SECURE, hs.mean()])
def test_r2_is_that_of_the_pooled_rows(aggregation, simulate):
    data = make_data(classes=0)
    run, _ = simulate(hs.Plan(FEDAVG, Linear(metrics=["r2"]), aggregation), data)

    expected = metrics.r2_score(data.central_test.y, run.plan.learner.predict(run.params, data.central_test.x))
    assert run.assessments[0].metrics["r2"] == pytest.approx(expected, abs=1e-6)
    assert run.metrics["party_r2"] == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize(("checker", "aggregation"), [("new", hs.mean()), ("0.3", hs.mean()), ("site scope", SECURE)])
def test_site_coarsens_what_the_server_is_not_trusted_with(checker, aggregation, simulate):
    data = make_data()
    run, seen = simulate(hs.Plan(FEDAVG, RANKING, aggregation), data, checker)

    assert len(seen) == (0 if aggregation.is_secure else 6)
    assert all(totals.counts[totals.counts > 0].min() >= 5 for totals in seen)
    assert "approximate" in run.assessments[0].caveats[0]
    assert run.metrics["party_roc_auc"] == pytest.approx(compute_auc(run, data), abs=0.01)


def test_coarsening_does_not_flatter_a_rare_class():
    rng = np.random.default_rng(0)
    y = 1 * (np.arange(300) < 8)
    for _ in range(10):
        scores = 1 / (1 + np.exp(3 - 1.5 * y - rng.normal(size=300)))
        coarse = coarsen(sum_scores(make_layout(2), y, scores), 5)
        assert assess(coarse, "site").metrics["roc_auc"] == pytest.approx(metrics.roc_auc_score(y, scores), abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol",
    [
        DecentralizedSGD(rounds=1),
        hs.Cyclic(rounds=2),
        hs.horizontal.Ditto(rounds=1),
        hs.horizontal.FedBuff(rounds=2, concurrency=3, buffer_size=2),
        hs.CrossSiteEvaluation(local_models=False),
    ],
    ids=lambda protocol: type(protocol).__name__,
)
def test_other_protocols_assess_the_models_that_the_sites_use(protocol, simulate):
    run, _ = simulate(hs.Plan(protocol, RANKING), make_data(), "none")
    (assessment,) = run.assessments

    assert assessment.metrics["accuracy"] == pytest.approx(run.metrics["party_accuracy"])
    assert assessment.metrics["roc_auc"] == run.metrics["party_roc_auc"]


@pytest.mark.slow
def test_status_says_which_rows_chose_the_stopping_round(simulate, tmp_path):
    evaluation = hs.Evaluation(parties_every=1, held_out_clients=3)
    stop = hs.EarlyStopping(metric="party_roc_auc", target=0.6)
    protocol = hs.FedAvg(rounds=9, cohort=3, evaluation=evaluation, stop=stop)
    run, _ = simulate(hs.Plan(protocol, RANKING, SECURE), make_data(), folder=tmp_path)

    stored = {each.source: each for each in read_assessments(hs.read_run(tmp_path).status)}
    flags = {source: each.chose_stopping_round for source, each in stored.items()}
    assert flags == {"central": False, "parties": True, "unseen": False}
    assert stored["unseen"].metrics["roc_auc"] == run.metrics["party_unseen_roc_auc"]


def test_no_exact_totals_leave_a_run_with_noise_or_without_an_auc(simulate):
    noisy = hs.clip(1.0) | hs.mean("uniform") | hs.aggregation.gaussian(1.0)
    for plan in (hs.Plan(FEDAVG, RANKING, noisy), hs.Plan(FEDAVG, Softmax(metrics=["accuracy"]))):
        run, seen = simulate(plan, make_data(), "none")
        assert not seen and not run.assessments


@pytest.mark.parametrize("scale", [1e-6, 1.0, 1e9])
def test_packed_totals_add_up_when_one_bin_has_all_rows(scale):
    rows = 2**14 - 1
    layout = make_layout(2, is_weighted=True)
    totals = sum_scores(layout, np.ones(rows), np.full(rows, 0.7), scale * np.linspace(1, 2, rows))
    packing = choose_packing(layout, 4 * 2**14, n_sites=4)

    total = packing.unpack(4 * packing.pack(totals))
    np.testing.assert_array_equal(total.counts, 4 * totals.counts)
    np.testing.assert_allclose(total.weighted, 4 * totals.weighted, rtol=1e-12)


def test_malformed_assessments_are_ignored():
    assert not list_assessments(AssessedProgress(3, {}, assessments=[b"{", b'{"source": "moon"}']))
