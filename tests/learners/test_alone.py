"""Training a plan's learner on one party's rows, and `evaluation.compare` for trees."""

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.dp.record_level import RecordLevelDP
from hansa.artifacts.assessments import read_assessments
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.horizontal import PersonalizationBaselines
from hansa.learners.alone import grow_alone, train_alone

KEY = Key.root(0)
TREES = hs.learners.BoostedTrees(max_depth=2, learning_rate=0.5, min_samples_leaf=5, colsample_bynode=1.0)


def make_rows(classes, rows=200):
    """Return rows with few distinct values, so that every method of binning gives the same bins."""
    rng = np.random.default_rng(0)
    x = rng.integers(0, 8, (rows, 3)).astype(np.float32)
    signal = x[:, 0] + x[:, 1] + rng.normal(size=rows)
    return x, np.digitize(signal, [7, 10][: classes - 1]) if classes else signal


@pytest.mark.parametrize("classes", [0, 2, 3])
@pytest.mark.parametrize("is_weighted", [False, True])
def test_local_trees_equal_those_of_the_protocol_with_one_party(classes, is_weighted):
    x, y = make_rows(classes)
    data = hs.data.arrays(x, y, weights=1 + x[:, 2] if is_weighted else None).partition(hs.data.IID(), parties=1)
    run = hs.simulate(hs.Plan(hs.FederatedGBDT(rounds=3, reveal_histograms=True), TREES), data)
    train = data.shard(0).train

    alone = grow_alone(TREES, run.params, train, KEY, rounds=3)

    np.testing.assert_allclose(TREES.predict(alone, train.x), TREES.predict(run.params, train.x), atol=1e-4)


@pytest.mark.parametrize(("classes", "rows"), [(2, 40), (3, 40), (3, 1)])
def test_a_party_with_one_class_gets_a_model_of_all_classes(classes, rows):
    x, y = make_rows(classes)
    like = TREES.init(KEY, Examples(x, y))

    local = train_alone(TREES, like, Examples(x[:rows], np.zeros(rows, np.int64)), KEY, rounds=3)

    assert TREES.predict(local.params, x).shape == TREES.predict(like, x).shape
    assert TREES.evaluate(local.params, Examples(x, 0 * y))["accuracy"] == 1
    assert local.is_validated == (rows > 1)


def test_local_trees_stop_before_they_memorize_noise():
    rng = np.random.default_rng(0)
    train = Examples(rng.normal(size=(300, 3)), rng.normal(size=300))

    assert train_alone(TREES, TREES.init(KEY, train), train, KEY, rounds=1000).rounds < 10


@pytest.mark.slow
@pytest.mark.parametrize("library", ["", "xgboost"])
def test_clients_compare_the_trees_with_their_own(library):
    learner = TREES
    if library:
        pytest.importorskip(library)
        learner = hs.learners.XGBoost({"objective": "binary:logistic", "max_depth": 2})

    data = hs.data.arrays(*make_rows(2, rows=600)).partition(hs.data.IID(), parties=3)
    evaluation = hs.Evaluation(compare=PersonalizationBaselines())
    protocol = hs.FederatedGBDT(rounds=4, reveal_histograms=True, bagging=bool(library), evaluation=evaluation)
    run = hs.simulate(hs.Plan(protocol, learner), data)

    assert run.metrics["party_common_loss"] == pytest.approx(run.metrics["party_loss"])
    for index, name in enumerate(data.names):
        shard = data.shard(index)
        expected = learner.evaluate(grow_alone(learner, run.params, shard.train, KEY, 4), shard.test)
        assert run.gains["loss"].local[name] == pytest.approx(expected["loss"])


@pytest.mark.parametrize(
    ("compare", "noise", "message"),
    [
        ({"models": ("finetuned",)}, None, "trees have no model 'finetuned'"),
        ({"local_epochs": 3}, None, "remove local_epochs"),
        ({}, RecordLevelDP(1.0, 1e-6), "the noise does not cover"),
    ],
)
def test_trees_reject_a_comparison_that_they_cannot_make(compare, noise, message):
    with pytest.raises(ConfigError, match=message):
        hs.FederatedGBDT(evaluation=hs.Evaluation(compare=PersonalizationBaselines(**compare)), record_level_dp=noise)


@pytest.mark.slow
@pytest.mark.parametrize("classes", [0, 2, 3])
def test_baselines_give_the_federated_model_the_figure_of_its_headline(tmp_path, classes):
    data = hs.data.arrays(*make_rows(classes, rows=600)).partition(hs.data.IID(), parties=3)
    plan = hs.Plan(hs.FederatedGBDT(rounds=2, reveal_histograms=True), TREES)
    run = hs.simulate(plan, data, baselines=True, folder=tmp_path / "run")

    saved = hs.read_run(tmp_path / "run")
    (headline,) = [each for each in read_assessments(saved.status) if each.source == "parties"]
    overall = saved.gains.overall
    assert overall == run.gains.overall
    assert overall.federated.rows == overall.alone.rows == headline.rows
    assert overall.federated.metrics == pytest.approx(headline.metrics)
    assert overall.federated.interval == pytest.approx(headline.interval)
    assert overall.alone.metrics != overall.federated.metrics
