"""The figures that follow from summed totals equal scikit-learn's on the pooled rows, and keep the disclosure rules."""

import functools
import itertools
import operator

import msgspec
import numpy as np
import pytest
from sklearn import metrics

import hansa as hs
from hansa.core.assessment import Assessment
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.core.tensor import softmax
from hansa.learners.evaluation.assessing import assess, assess_scores
from hansa.learners.evaluation.coarse_totals import coarsen
from hansa.learners.evaluation.model_scores import score_model
from hansa.learners.evaluation.paired import compare_pairs, pair_scores
from hansa.learners.evaluation.score_totals import make_layout, sum_scores


def draw_study(rng, rows, classes, *, strength=1.5, offset=0.0, visits=1, is_weighted=False, is_skewed=False):
    """Return targets, a fixed model's scores, weights and persons. A person's rows are alike, and share the class."""
    people = rows // visits
    persons = np.repeat(np.arange(people), visits)
    weights = rng.lognormal(0, 0.6, len(persons)) if is_weighted else None
    signal = strength * rng.normal(size=(people, max(classes, 1)))
    error = 0.3 * rng.normal(size=(len(persons), signal.shape[1]))

    if not classes:
        noise = rng.exponential(size=people) - 1 if is_skewed else rng.normal(size=people)
        return (offset + signal[:, 0] + noise)[persons], offset + (signal[persons] + error)[:, 0], weights, persons

    if classes == 2:
        signal[:, 0] = -offset
    labels = (signal + rng.gumbel(size=signal.shape)).argmax(axis=1)
    return labels[persons], softmax(signal[persons] + error), weights, persons


def pool(classes, target, scores, weights, persons, sites=4):
    layout = make_layout(classes, is_weighted=weights is not None)
    masks = [persons % sites == site for site in range(sites)]
    parts = [
        sum_scores(layout, target[mask], scores[mask], None if weights is None else weights[mask], persons[mask])
        for mask in masks
    ]
    return functools.reduce(operator.add, parts)


def score_with_sklearn(classes, target, scores, weights):
    if not classes:
        return metrics.r2_score(target, scores, sample_weight=weights)
    scores = scores[:, 1] if classes == 2 else scores
    return metrics.roc_auc_score(target, scores, sample_weight=weights, multi_class="ovr")


STUDIES = {
    "two classes": {"rows": 140, "classes": 2},
    "nearly perfect": {"rows": 200, "classes": 2, "strength": 6.0},
    "rare": {"rows": 4000, "classes": 2, "offset": -6.6},
    "visits": {"rows": 1000, "classes": 2, "visits": 5},
    "rare visits": {"rows": 6000, "classes": 2, "offset": -5.3, "visits": 4},
    "weights": {"rows": 400, "classes": 2, "is_weighted": True},
    "three classes": {"rows": 200, "classes": 3},
    "ten classes": {"rows": 400, "classes": 10},
    "regression": {"rows": 150, "classes": 0},
    "large target": {"rows": 300, "classes": 0, "offset": 1e4, "is_weighted": True},
    "skewed errors": {"rows": 300, "classes": 0, "is_skewed": True},
    "regression on visits": {"rows": 750, "classes": 0, "visits": 5},
}


@pytest.mark.parametrize("min_rows", [0, 5])
@pytest.mark.parametrize("name", STUDIES)
def test_the_headline_is_that_of_the_pooled_rows(name, min_rows):
    classes = STUDIES[name]["classes"]
    target, scores, weights, persons = draw_study(np.random.default_rng(1), **STUDIES[name])

    result = assess(pool(classes, target, scores, weights, persons), "parties", min_rows=min_rows)

    expected = score_with_sklearn(classes, target, scores, weights)
    assert result.metrics[result.headline] == pytest.approx(expected, abs=5e-4 if classes else 1e-6)
    assert result.rows == len(target)
    assert result.beats_constant
    assert msgspec.json.decode(msgspec.json.encode(result), type=Assessment) == result


def crowd(scores):
    """Return scores in the same order, which all share one bin of the sites' grid."""
    return 0.3 + 1e-6 * scores


@pytest.mark.parametrize("min_rows", [0, 5])
@pytest.mark.parametrize("decimals", [1, 8], ids=["ties", "distinct"])
@pytest.mark.parametrize("name", [name for name in STUDIES if STUDIES[name]["classes"]])
def test_one_machine_ranks_close_scores_exactly(name, decimals, min_rows):
    classes = STUDIES[name]["classes"]
    target, scores, weights, persons = draw_study(np.random.default_rng(1), **STUDIES[name])
    scores = crowd(scores.round(decimals))
    if weights is not None:
        weights[::7] = 0
    layout = make_layout(classes, is_weighted=weights is not None)
    examples = Examples(scores, target, weights=weights, persons=persons)

    result = assess_scores(layout, examples, scores, "file", min_rows=min_rows)

    expected = {"roc_auc": [], "average_precision": [], "ks": []}
    for label in [1] if classes == 2 else range(classes):
        task = (target == label, scores[:, label])
        fpr, tpr, _ = metrics.roc_curve(*task, sample_weight=examples.weights)
        expected["roc_auc"].append(metrics.auc(fpr, tpr))
        expected["average_precision"].append(metrics.average_precision_score(*task, sample_weight=examples.weights))
        expected["ks"].append(np.abs(tpr - fpr).max())

    for metric, by_task in expected.items():
        assert result.metrics[metric] == pytest.approx(np.mean(by_task), abs=1e-9)
    assert result.interval[0] < result.metrics["roc_auc"] < result.interval[1]

    # A released curve keeps to the grid's cuts, of which these scores have none.
    assert [curve.auc for curve in result.curves] == pytest.approx([] if min_rows else expected["roc_auc"])


def test_a_comparison_depends_only_on_the_order_of_the_scores():
    rng = np.random.default_rng(3)
    target, scores, _, _ = draw_study(rng, 600, 2)
    worse = softmax(np.log(scores) + 2 * rng.normal(size=scores.shape))
    examples = Examples(scores, target)

    spread = compare_pairs([pair_scores(make_layout(2), scores, worse, examples)], "site")
    crowded = compare_pairs([pair_scores(make_layout(2), crowd(scores), crowd(worse), examples)], "site")

    gain = score_with_sklearn(2, target, scores, None) - score_with_sklearn(2, target, worse, None)
    assert crowded.gain == pytest.approx(gain)
    assert crowded.verdict == "better"
    assert crowded.interval == pytest.approx(spread.interval)
    assert crowded.federated.interval == pytest.approx(spread.federated.interval)


@pytest.mark.parametrize("name", ["two classes", "rare", "weights"])
def test_each_threshold_gives_what_the_table_says(name):
    target, scores, weights, persons = draw_study(np.random.default_rng(2), **STUDIES[name])

    result = assess(pool(2, target, scores, weights, persons), "parties")

    assert len(result.thresholds) >= 5
    for line in result.thresholds:
        flagged = scores[:, 1] >= line.threshold
        assert line.sensitivity == pytest.approx(metrics.recall_score(target, flagged, sample_weight=weights))
        assert line.precision == pytest.approx(metrics.precision_score(target, flagged, sample_weight=weights))

    average_precision = metrics.average_precision_score(target, scores[:, 1], sample_weight=weights)
    confusion = metrics.confusion_matrix(target, scores.argmax(axis=1), sample_weight=weights)
    assert result.metrics["average_precision"] == pytest.approx(average_precision, abs=0.003)
    assert np.allclose(result.confusion, confusion)


@pytest.mark.parametrize("name", ["two classes", "rare", "visits", "rare visits"])
@pytest.mark.parametrize("seed", range(5))
def test_no_difference_between_two_tables_shows_fewer_than_five_people(name, seed):
    target, scores, _, persons = draw_study(np.random.default_rng(seed), **STUDIES[name])

    result = assess(pool(2, target, scores, None, persons), "parties", min_rows=5)

    # Each step of a table is a number of rows from the top, from which a reader can subtract any other step.
    negatives, positives = np.bincount(target)
    steps = {round(line.flagged * len(target)) for line in result.thresholds}
    steps |= set(np.cumsum([round(line.rows) for line in reversed(result.calibration)]))
    steps |= {
        round(x * negatives + y * positives) for x, y in zip(result.curves[0].fpr, result.curves[0].tpr, strict=True)
    }
    if result.confusion:
        steps.add(round(sum(row[1] for row in result.confusion)))

    order = np.argsort(-scores[:, 1])
    assert len(steps) > 3
    for (start, end), label in itertools.product(itertools.pairwise(sorted(steps)), (0, 1)):
        rows = order[start:end]
        assert len(set(persons[rows[target[rows] == label]])) not in (1, 2, 3, 4)


def test_one_person_with_many_events_gets_no_auc_and_no_base_rate():
    target = np.repeat([1, 0], [30, 70])
    persons = np.append(np.zeros(30, int), np.arange(1, 71))

    result = assess(pool(2, target, np.linspace(0.9, 0.1, 100), None, persons), "parties", min_rows=5)

    assert list(result.metrics) == ["accuracy"]
    assert result.class_shares == [None, None]
    assert "fewer than 5 people" in result.caveats[0]


def test_a_small_class_is_hidden_with_another_but_counts_in_the_mean():
    target = np.repeat([0, 1, 2, 3], [80, 60, 40, 2])
    scores = softmax(2 * np.eye(4)[target] + np.random.default_rng(0).normal(size=(182, 4)))

    result = assess(pool(4, target, scores, None, np.arange(182)), "parties", min_rows=5)

    assert result.metrics["roc_auc"] == pytest.approx(score_with_sklearn(4, target, scores, None), abs=1e-3)
    assert [curve.label for curve in result.curves] == [0, 1]
    assert result.class_shares[2:] == [None, None]


@pytest.mark.parametrize("classes", [0, 2, 3])
def test_a_useless_model_does_not_beat_a_constant(classes):
    study = draw_study(np.random.default_rng(3), 300, classes, strength=0.0)

    assert assess(pool(classes, *study), "parties").beats_constant is False


@pytest.mark.parametrize("classes", [0, 2, 3])
def test_damaged_totals_give_a_caveat_and_no_figure(classes):
    totals = pool(classes, *draw_study(np.random.default_rng(4), 100, classes))
    totals.counts[1] = -3

    result = assess(totals, "parties")

    assert not result.metrics
    assert "contradict" in result.caveats[0]


@pytest.mark.slow
@pytest.mark.parametrize("strength", [2.0, 5.0])
def test_merged_scores_of_small_sites_do_not_flatter_the_model(strength):
    rng = np.random.default_rng(6)
    excess = []
    for _ in range(80):
        target, scores, _, _ = draw_study(rng, 150, 2, strength=strength)
        sites = [coarsen(sum_scores(make_layout(2), target[site::3], scores[site::3]), 5) for site in range(3)]
        result = assess(functools.reduce(operator.add, sites), "parties", min_rows=5)
        excess.append(result.metrics["roc_auc"] - score_with_sklearn(2, target, scores, None))

    assert abs(np.mean(excess)) < 0.003


@pytest.mark.slow
def test_a_keras_classifier_with_its_own_loss_gets_no_r2():
    keras = pytest.importorskip("keras")

    def build():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("sgd", lambda y, logit: keras.ops.softplus(logit) - y * logit)
        return model

    x = np.random.default_rng(0).normal(size=(20, 2)).astype(np.float32)
    labelled = Examples(x, np.arange(20) % 2)
    learner = hs.learners.Keras(model=build)
    params = learner.init(Key.root(0), labelled)

    assert score_model(learner, params, labelled) is None
    assert score_model(learner, params, Examples(x, x[:, 0])).rows == 20


def test_a_learners_totals_give_its_own_auc():
    rng = np.random.default_rng(0)
    examples = Examples(rng.normal(size=(300, 4)).astype(np.float32), rng.integers(3, size=300))
    learner = hs.learners.MLP(metrics=["roc_auc", "accuracy"])
    params = learner.init(Key.root(0), examples)

    result = assess(score_model(learner, params, examples), "central")

    expected = learner.evaluate(params, examples)
    assert result.metrics["roc_auc"] == pytest.approx(expected["roc_auc"], abs=2e-3)
    assert result.metrics["accuracy"] == pytest.approx(expected["accuracy"])


@pytest.mark.slow
@pytest.mark.grid(
    keep=["two classes", "three classes", "rare", "weights", "visits", "regression", "regression on visits"]
)
@pytest.mark.parametrize("name", STUDIES)
def test_the_interval_covers_the_score_on_fresh_rows(name):
    rng = np.random.default_rng(5)
    study = STUDIES[name]
    target, scores, weights, _ = draw_study(rng, **study | {"rows": 200 * study["rows"]})
    truth = score_with_sklearn(study["classes"], target, scores, weights)

    intervals = [assess(pool(study["classes"], *draw_study(rng, **study)), "parties").interval for _ in range(600)]

    coverage = np.mean([low <= truth <= high for low, high in intervals])
    assert 0.92 <= coverage <= 0.98
