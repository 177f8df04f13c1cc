"""A split network stops on its validation rows, and every party keeps its weights of the best epoch."""

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import log_loss, roc_auc_score

import hansa as hs
from hansa.attacks import observed_gradients
from hansa.learners import SGD, Adam
from hansa.simulation.engine.network import FaultPlan
from hansa.testing import laws
from hansa.vertical import JointPrediction, SplitLearning
from hansa.vertical.split_learning.messages import EpochVerdict, Representation
from tests.vertical.row_parts import divide_rows
from tests.vertical.split_learning.cases import COLUMNS, data, plan, table

STOPPING = {"epochs": 30, "validation_fraction": 0.5, "patience": 2, "batch_size": 8, "optimizer": Adam(0.2)}


def train(tables=None, **settings):
    return hs.simulate(plan(**STOPPING | settings), tables or data(), record=("guest", "shop"))


def list_losses(run):
    return [record.metrics["validation_loss"] for record in run.history if record.round]


def assert_same_parts(run, other):
    for name in COLUMNS:
        np.testing.assert_allclose(run.results[name].bottom.flat, other.results[name].bottom.flat, atol=1e-6)
    np.testing.assert_allclose(run.results["guest"].top.flat, other.results["guest"].top.flat, atol=1e-6)


@pytest.mark.parametrize("settings", [{}, {"secure_sum": True, "pipeline_depth": 1, "evaluate_every": 1}])
def test_all_parties_keep_the_best_epoch(settings):
    run = train(data(200), **settings)
    n_validation = len(divide_rows(run.results["guest"].alignment).validation)

    # An epoch counts as the best if its total log-likelihood is within 1 of the highest so far.
    losses = np.array(list_losses(run)[:-1])  # the last record repeats the loss of the kept epoch
    is_near_best = n_validation * (losses - np.minimum.accumulate(losses)) <= 1
    best_epoch = int(np.flatnonzero(is_near_best)[-1]) + 1

    assert {run.results[name].epoch for name in COLUMNS} == {best_epoch + 2}
    assert f"keeps epoch {best_epoch}," in run.history[-1].note
    assert_same_parts(run, train(data(200), **settings, epochs=best_epoch))


def test_reported_metrics_are_those_of_the_kept_parts_with_row_weights():
    x, y = table(100)
    weights = 1.0 + np.arange(100) % 3
    guest = hs.data.arrays(x[:, :1], y, ids=range(100), weights=weights)
    tables = data(100) | {"guest": guest}
    run = train(tables)

    later = hs.Plan(JointPrediction(), inputs={"model": "run:network"})
    predictions = hs.simulate(later, tables, inputs={"model": run}).results["guest"]
    risk = predictions.values.array[np.argsort(predictions.rows.array)]
    _, validation, test = divide_rows(run.results["guest"].alignment)

    for name, metric, rows in (
        ("validation_loss", log_loss, validation),
        ("test_log_loss", log_loss, test),
        ("test_roc_auc", roc_auc_score, test),
    ):
        assert run.metrics[name] == pytest.approx(metric(y[rows], risk[rows], sample_weight=weights[rows]), rel=1e-3)


def test_validation_rows_get_no_gradient_and_are_embedded_once_per_epoch():
    run = train(embedding_clip_norm=0.1)
    host = run.results["shop"]
    fitted, validation, test = divide_rows(host.alignment)
    batches = observed_gradients(run.view("shop"), host)
    embeddings = np.concatenate([message.values.array for message in run.view("guest").of(Representation)])

    assert sorted(np.concatenate([rows for rows, _ in batches])) == list(range(len(fitted)))
    assert len(run.view("shop").of(EpochVerdict)) == host.epoch
    assert len(embeddings) == 2 * ((len(fitted) + len(validation)) * host.epoch + len(test))
    assert np.linalg.norm(embeddings, axis=1).max() < 0.1001


def test_label_dp_covers_the_choice_of_the_epoch(monkeypatch):
    x, y = table(40)
    monkeypatch.setattr("hansa.vertical.engine.aligned_labels.randomize_labels", lambda *_: y)
    guests = [hs.data.arrays(x[:, :1], labels, ids=range(40)) for labels in (y, 1 - y)]

    run, flipped = (train(data() | {"guest": guest}, label_epsilon=1.0) for guest in guests)

    assert list_losses(run) == list_losses(flipped)


@pytest.mark.parametrize(("rows", "decay"), [(40, 30 / 500), (1000, 30 / 1000)])
@pytest.mark.slow
def test_ridge_is_a_weight_decay_that_shrinks_with_the_rows(rows, decay):
    settings = {"epochs": 2, "validation_fraction": 0.0, "batch_size": 500, "test": 0.0, "compress_outliers": False}
    run = train(data(rows), **settings, optimizer=SGD(0.3), ridge=30.0)
    assert_same_parts(run, train(data(rows), **settings, optimizer=SGD(0.3, weight_decay=decay), ridge=0.0))


def test_all_epochs_run_if_no_row_is_left_for_validation():
    with pytest.warns(UserWarning, match="no validation row counts"):
        run = train(epochs=4, validation_fraction=0.01)
    assert_same_parts(run, train(epochs=4, validation_fraction=0.0))


@pytest.mark.slow
def test_interruptions_and_reordering_keep_the_best_epoch():
    noisy = plan(**STOPPING, label_defense="max_norm", label_epsilon=2.0, embedding_clip_norm=1.0, noise_multiplier=0.1)
    laws.survives_state_loss(noisy, data())
    laws.resumes_identically(noisy, data())
    laws.runs_over_a_network(plan(**STOPPING), data())

    mixed = hs.simulate(plan(**STOPPING), data(), faults=FaultPlan(delay=(0.0, 3.0)), amnesia=True)
    assert_same_parts(mixed.raise_if_failed(), train())


@pytest.mark.slow
def test_new_attempt_resumes_from_any_checkpoint():
    stopping = plan(**STOPPING | {"patience": 1, "batch_size": 16})
    laws.survives_network_partitions(stopping, data(hosts=["shop"]))


def test_ridge_does_not_inflate_a_rare_category():
    x = np.eye(40)
    part = train(
        data() | {"host": hs.data.Columns({"shop": hs.data.arrays(x, None, ids=range(40))})}, ridge=1.0
    ).results["shop"]
    assert np.abs(part.standardized(x)).max() < 2


def test_part_compresses_only_outliers_and_only_if_it_was_trained_so():
    z = np.array([-1000.0, -3.0, 0.5, 4.0, 1000.0])

    for is_compressed, expected in ((False, z), (True, [-10.598, -3.0, 0.5, 3.881, 10.598])):
        part = train(epochs=1, compress_outliers=is_compressed).results["shop"]
        x = part.center.array + z[:, None] * part.scale.array
        np.testing.assert_allclose(part.standardized(x)[:, 0], expected, atol=1e-3)


def test_defaults_keep_the_plans_optimizer():
    assert hs.Plan(SplitLearning(optimizer=Adam(0.2))).protocol.optimizer == Adam(0.2)


def test_defaults_add_no_epochs_that_would_weaken_the_embeddings_noise():
    noisy = SplitLearning(embedding_clip_norm=1.0, noise_multiplier=0.5)
    assert hs.Plan(noisy).protocol.epochs == noisy.epochs
    assert hs.Plan(SplitLearning()).protocol.epochs > noisy.epochs


def train_on_files(folder, make_target, rows=600, options="", settings=""):
    """Train at the defaults on 12 columns, of which one at each party decides the target."""
    rng = np.random.default_rng(0)
    x = pd.DataFrame(rng.normal(size=(rows, 12))).add_prefix("x")
    y = make_target(x.x0 + x.x6 + 0.3 * rng.logistic(size=rows))
    x.iloc[:, :6].assign(y=y).to_csv(folder / "bank.csv", index_label="id")
    x.iloc[:, 6:].to_csv(folder / "shop.csv", index_label="id")

    (folder / "plan.toml").write_text(f"""
[protocol]
name = "split_learning"
{settings}
[data.roles]
guest = "csv:{folder}/bank.csv?ids=id&target=y{options}"
host = {{ shop = "csv:{folder}/shop.csv?ids=id" }}
""")
    return hs.simulate(folder / "plan.toml", progress=False), y


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edges", "rows"), [([0], 120), ([2.8], 1500), ([-1, 0, 1], 600)], ids=["tiny", "rare", "four"]
)
def test_default_classifier_beats_a_constant(edges, rows, tmp_path):
    run, y = train_on_files(tmp_path, lambda score: np.digitize(score, edges), rows)
    test = divide_rows(run.results["guest"].alignment).test
    shares = np.bincount(y) / rows

    assert run.metrics["test_log_loss"] < -np.log(shares[y[test]]).mean()
    assert run.metrics["test_roc_auc"] > 0.75


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make_target", "options", "settings"),
    [
        (lambda score: (200_000 + 30_000 * score).round(), "", ""),
        (lambda score: (8 + score).round(), "&task=regression", ""),
        (lambda score: 100 * score.round().clip(-3, 3), "", 'top = { name = "mlp", loss = "mse" }'),
        (lambda score: 1000 * score, "", 'top = { name = "mlp", loss = "auto" }'),
    ],
    ids=["prices", "counts", "few_values", "auto"],
)
def test_numbers_are_predicted_in_their_units(make_target, options, settings, tmp_path):
    run, y = train_on_files(tmp_path, make_target, options=options, settings=settings)

    assert run.metrics["test_r2"] > 0.7
    assert 0.2 < run.metrics["test_root_mean_squared_error"] / y.std() < 0.6


@pytest.mark.slow
def test_summary_says_that_random_labels_were_not_learned(tmp_path):
    run, _ = train_on_files(tmp_path, lambda score: np.arange(len(score)) % 2)
    assert "no better than a constant" in run.summary()


@pytest.mark.slow
def test_valuation_stops_each_training_and_credits_the_host(tmp_path):
    run, _ = train_on_files(tmp_path, lambda score: (score > 0).astype(int), settings="attribution = {}")
    credits = [record.credits for record in run.history if record.credits]
    assert credits[-1]["shop"].value > 0.05
