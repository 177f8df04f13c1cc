"""The evaluation of a finished model gives the server no total of outcomes that covers fewer than ten people."""

import numpy as np
import pytest
from scipy.special import softmax
from sklearn.metrics import r2_score, roc_auc_score

import hansa as hs
from hansa.core.examples import UNKNOWN_LABEL
from hansa.horizontal.engine.packed_totals import Packing
from hansa.horizontal.model_evaluation import ModelEvaluation
from hansa.learners.evaluation import pooled_totals
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.score_bands import add_rank_correction, choose_bands, hide_classes
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from hansa.learners.evaluation.within_sites import WithinSums
from hansa.simulation.simulate import try_simulate


@pytest.fixture
def received(monkeypatch):
    """The totals that the server reads, from a secure sum or in the clear."""
    totals = []

    def record(read):
        return lambda *arguments: totals.append(read(*arguments)) or totals[-1]

    monkeypatch.setattr(Packing, "unpack", record(Packing.unpack))
    monkeypatch.setattr(pooled_totals, "restore_cells", record(pooled_totals.restore_cells))
    return totals


def find_smallest_band(received):
    histograms = [part.get_tables(weighted=False)[0] for totals in received for part in totals.split()]
    sizes = np.concatenate([by_class.sum(axis=1).ravel() for by_class in histograms if by_class[:, 1].any()])
    return sizes[sizes > 0].min()


def evaluate(classes, sizes, aggregation=hs.secure_sum, **settings):
    """Return the evaluation of a trained model, and each site's held-out targets and scores."""
    rng = np.random.default_rng(classes)

    def draw(rows):
        x = rng.normal(size=(rows, 4))
        noisy = x + rng.normal(size=x.shape)
        return x, noisy[:, :classes].argmax(axis=1) if classes else noisy[:, 0]

    sites = {f"site-{number}": (*draw(100), *draw(rows)) for number, rows in enumerate(sizes)}
    data = hs.data.from_parties(sites)
    learner = hs.learners.Softmax() if classes else hs.learners.Linear()
    training = hs.FedAvg(rounds=3, cohort=len(sizes), evaluation=hs.Evaluation(parties=0))  # it sends no totals
    trained = try_simulate(hs.Plan(training, learner), data)

    plan = hs.Plan(ModelEvaluation(rows="held_out", **settings), learner, aggregation())
    run = try_simulate(plan, data, inputs={"model": trained})

    tests = [data.shard(site).test for site in range(len(sizes))]
    outputs = [learner.predict(trained.params, test.x) for test in tests]
    return run, [test.y for test in tests], [softmax(output, axis=1) if classes else output for output in outputs]


def compute_auc(targets, scores):
    return roc_auc_score(targets, scores[:, 1] if scores.shape[1] == 2 else scores, multi_class="ovr")


@pytest.mark.parametrize("classes", [2, 4])
def test_classes_are_summed_in_bands(received, classes):
    run, targets, scores = evaluate(classes, [200, 100, 6])

    assert find_smallest_band(received) >= 10
    assert WithinSums(*received[-1].within_sums).sites == 2
    expected = compute_auc(np.concatenate(targets), np.concatenate(scores))
    assert run.metrics["party_roc_auc"] == pytest.approx(expected, abs=3e-4)


def test_interval_agrees_with_a_bootstrap(received):
    _, targets, scores = evaluate(2, [200, 100, 100])
    interval = assess(received[-1], "parties").interval

    targets, scores = np.concatenate(targets), np.concatenate(scores)
    samples = np.random.default_rng(0).integers(0, len(targets), (400, len(targets)))
    aucs = [compute_auc(targets[rows], scores[rows]) for rows in samples]
    assert interval == pytest.approx(np.quantile(aucs, [0.025, 0.975]), abs=0.012)


def test_a_single_site_forms_its_own_bands(received):
    run, targets, scores = evaluate(2, [80, 20], hs.mean, site="site-0")

    assert find_smallest_band(received) >= 10
    assert run.metrics["party_roc_auc"] == pytest.approx(compute_auc(targets[0], scores[0]), abs=1e-3)


@pytest.mark.parametrize(("sizes", "has_within_sites"), [([50, 50, 50], True), ([50, 50, 1], False)])
def test_no_subtraction_gives_the_errors_of_a_small_site(received, sizes, has_within_sites):
    run, targets, scores = evaluate(0, sizes)

    assert received[-1].within_sums.any() == has_within_sites
    assert run.metrics["party_r2"] == pytest.approx(r2_score(np.concatenate(targets), np.concatenate(scores)), abs=1e-5)


@pytest.mark.parametrize("classes", [0, 2])
def test_fewer_than_ten_people_give_no_total_of_outcomes(received, classes):
    run, _, _ = evaluate(classes, [3, 3, 3])

    assert run.status == "failed"
    assert "fewer than 10 people" in f"{run.cause} {run.failures}"
    assert len(received) == 1


def test_each_label_has_its_bands_and_a_rarely_known_one_has_no_totals():
    rng = np.random.default_rng(0)
    scores = rng.random((300, 3))
    targets = (rng.random(scores.shape) < scores).astype(int)
    targets[9:, 2] = UNKNOWN_LABEL

    layout = make_layout(2, outputs=3).with_within_sites()
    sites = [sum_scores(layout, targets[first::2], scores[first::2]) for first in range(2)]
    hidden = hide_classes(sites[0]) + hide_classes(sites[1])
    assert not any(part.get_tables(weighted=False)[0][:, 1].any() for part in hidden.split())

    (first, first_ranks), (second, second_ranks) = map(choose_bands(hidden, 10).apply, sites)
    totals = first + second
    add_rank_correction(totals, first_ranks + second_ranks)

    assert find_smallest_band([totals]) >= 10
    assert not totals.split()[2].counts.any() and not totals.split()[2].sums.any()
    for label, result in enumerate(assess(totals, "parties").by_label[:2]):
        assert result.metrics["roc_auc"] == pytest.approx(roc_auc_score(targets[:, label], scores[:, label]), abs=3e-4)


def test_weights_that_follow_the_class_do_not_show_it():
    rng = np.random.default_rng(0)
    scores = rng.random(300)
    targets = (rng.random(300) < scores).astype(int)
    weights = np.where(targets, 5.0, 1.0)

    layout = make_layout(2, is_weighted=True)
    exact = sum_scores(layout, targets, scores, weights)
    opposite = sum_scores(layout, 1 - targets, scores, 6 - weights)
    hidden = hide_classes(exact, hides_weights=True)
    assert np.array_equal(hidden.weighted, hide_classes(opposite, hides_weights=True).weighted)

    totals, rank_sums = choose_bands(hidden, 10).apply(exact, hides_weights=True)
    add_rank_correction(totals, rank_sums, hides_weights=True)
    expected = roc_auc_score(targets, scores, sample_weight=weights)
    assert assess(totals, "parties").metrics["roc_auc"] == pytest.approx(expected, abs=3e-4)
