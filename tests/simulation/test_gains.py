"""A run's gains on each party's own test rows, against scikit-learn and NumPy on the same rows."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pytest
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.metrics import mean_squared_error, roc_auc_score

import hansa as hs
from hansa.attacks.poisoning import LabelFlip
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.horizontal import PersonalizationBaselines
from hansa.learners import DPSGDConfig
from hansa.learners.training.local_models import split_validation
from hansa.reporting.report import report, result_picture

SOFTMAX = hs.learners.Softmax(optimizer=hs.SGD(0.3))


def make_parties(parties=3, rows=60, features=3, shared=True):
    """Each party's label is the sign of one feature: of the same one if ``shared``, or else of its own."""
    rng = np.random.default_rng(0)
    tables = {}
    for index in range(parties):
        x = rng.normal(size=(rows, features)).astype(np.float32)
        tables[f"p{index}"] = (x, (x[:, 0 if shared else index] > 0).astype(int))
    return tables


def simulate(protocol, data, learner=SOFTMAX, *aggregation, **options):
    return hs.simulate(hs.Plan(protocol, learner, *aggregation), data, baselines=True, **options)


def score_accuracy(learner, params, test):
    return np.mean(learner.predict(params, test.x).argmax(axis=1) == test.y)


@pytest.mark.slow
def test_every_output_says_that_all_parties_lose(tmp_path):
    data = hs.data.from_parties(make_parties(rows=300, shared=False), test=0.3)
    run = simulate(hs.FedAvg(rounds=5, cohort=3), data, folder=tmp_path)

    accuracy = run.gains["accuracy"]
    for index, name in enumerate(data.names):
        shard = data.shard(index)
        alone = LogisticRegression().fit(shard.train.x, shard.train.y).score(shard.test.x, shard.test.y)
        assert accuracy.local[name] == pytest.approx(alone, abs=0.04)
        assert accuracy.federated[name] == pytest.approx(score_accuracy(SOFTMAX, run.params, shard.test))
    assert accuracy.gain().losses == 3
    assert run.baselines["local only"]["accuracy"] < run.metrics["test_accuracy"]  # the pooled rows say the opposite

    page = report(tmp_path)
    for output in (page, result_picture(tmp_path), run.summary(), run._repr_html_(), str(hs.read_run(tmp_path).gains)):
        assert "Federation does not help" in output and "better than local" not in output
    assert page.index("Federation does not help") < page.index("on the central test set")

    # A folder of an earlier release has only the scores on the central test set.
    status = json.loads((tmp_path / "status.json").read_text())
    del status["gains"]
    (tmp_path / "status.json").write_text(json.dumps(status))
    assert hs.read_run(tmp_path).gains is None
    assert "does not show whether any site gains" in report(tmp_path)


@pytest.mark.slow
def test_weighted_regression_matches_least_squares():
    rng = np.random.default_rng(0)
    parties = {}
    for index in range(3):
        x = rng.normal(size=(200, 2))
        y = x @ [1.0, index] + rng.normal(0, 0.3, 200)
        parties[f"p{index}"] = hs.data.arrays(x, y, weights=rng.uniform(0.1, 3, 200))
    data = hs.data.from_parties(parties)
    learner = hs.learners.Linear(optimizer=hs.SGD(0.2), batch_size=1000)
    run = simulate(hs.FedAvg(rounds=20, cohort=3), data, learner)

    scores = run.gains.primary
    assert (scores.metric, scores.better) == ("mse", "smaller")
    for index, name in enumerate(data.names):
        shard = data.shard(index)
        alone = LinearRegression().fit(shard.train.x, shard.train.y, shard.train.weights).predict(shard.test.x)
        federated = learner.predict(run.params, shard.test.x)
        for model, predicted, tolerance in (("local", alone, 0.15), ("federated", federated, 1e-4)):
            expected = mean_squared_error(shard.test.y, predicted, sample_weight=shard.test.weights)
            assert scores.get_scores(model)[name] == pytest.approx(expected, rel=tolerance)
    assert scores.gain().mean == pytest.approx(scores.mean("local") - scores.mean("federated"))


@pytest.mark.slow
def test_local_models_ignore_the_runs_protection_and_cohort():
    data = hs.data.from_parties(make_parties(parties=4))
    plain = simulate(hs.FedAvg(rounds=3, cohort=4), data).gains["loss"]
    clipped = simulate(hs.FedAvg(rounds=3, cohort=1), data, SOFTMAX, hs.clip(0.01) | hs.mean()).gains["loss"]
    private_learner = replace(SOFTMAX, dp_sgd=DPSGDConfig(max_grad_norm=0.1, noise_multiplier=5.0))
    noised = simulate(hs.FedAvg(rounds=3, cohort=4), data, private_learner).gains["loss"]

    assert plain.local == clipped.local
    assert noised.mean("local") == pytest.approx(plain.mean("local"), abs=0.1)  # DP splits the rows anew
    assert noised.mean("local") < noised.mean("federated") - 0.1


@pytest.mark.slow
def test_local_model_stops_before_it_overfits():
    rng = np.random.default_rng(0)
    noise = {f"p{index}": (rng.normal(size=(100, 60)), rng.normal(size=100)) for index in range(4)}
    data = hs.data.from_parties(noise)
    learner = hs.learners.Linear(optimizer=hs.SGD(0.05), batch_size=20)
    local = simulate(hs.FedAvg(rounds=40, cohort=1), data, learner).gains["mse"].mean("local")

    shards = [data.shard(index) for index in range(4)]
    converged = [LinearRegression().fit(shard.train.x, shard.train.y).predict(shard.test.x) for shard in shards]
    errors = [mean_squared_error(shard.test.y, y) for shard, y in zip(shards, converged, strict=True)]
    assert local < 0.6 * np.mean(errors)


def test_validation_rows_follow_the_split_of_the_test_rows():
    x = np.arange(100.0).reshape(-1, 1)
    groups = np.arange(100) % 10

    def split(**options):
        data = hs.data.arrays(x, x[:, 0], **options).partition(hs.data.IID(), parties=1)
        return split_validation(data.shard(0).train, Key.root(0), data.origin)

    fit, validation = split(split_by="time")
    assert fit.x.max() < validation.x.min()
    fit, validation = split(split_by="group:ward", columns={"ward": groups})
    assert len(validation) and not set(groups[fit.rows]) & set(groups[validation.rows])
    assert split_validation(Examples(x[:9], x[:9]), Key.root(0), hs.data.from_parties(make_parties()).origin) is None


@pytest.mark.slow
def test_trees_leave_out_parties_with_one_class_or_no_test_rows():
    parties = {name: (x[:80], y[:80], x[80:], y[80:]) for name, (x, y) in make_parties(4, rows=120).items()}
    x, y, x_test, y_test = parties["p2"]
    parties["p2"] = (x, 0 * y, x_test, 0 * y_test)
    parties["p3"] = (x, y, x[:0], y[:0])
    data = hs.data.from_parties(parties)
    learner = hs.learners.BoostedTrees(max_depth=1, metrics=("roc_auc",))
    run = simulate(hs.FederatedGBDT(rounds=2, reveal_histograms=True), data, learner)

    auc = run.gains.primary
    assert auc.parties == ["p0", "p1"] and run.gains["loss"].parties == ["p0", "p1", "p2"]
    test = data.shard(0).test
    assert auc.federated["p0"] == pytest.approx(roc_auc_score(test.y, learner.predict(run.params, test.x)))
    assert auc.mean("pooled") == pytest.approx(auc.mean("federated"))
    assert "1 site without test rows" in " ".join(run.gains.notes)


@pytest.mark.slow
def test_personalized_scores_cover_parties_that_did_not_evaluate():
    data = hs.data.from_parties(make_parties(shared=False))
    one_evaluates = hs.Evaluation(parties=1)
    ditto = simulate(hs.Ditto(rounds=2, cohort=3, evaluation=one_evaluates), data)
    for index, name in enumerate(data.names):
        expected = score_accuracy(SOFTMAX, ditto.personal(name), data.shard(index).test)
        assert ditto.gains["accuracy"].personalized[name] == pytest.approx(expected)

    mlp = hs.learners.MLP(hidden=(4,))
    fedper = simulate(hs.FedPer(rounds=2, cohort=3, evaluation=one_evaluates), data, mlp)
    assert fedper.gains.primary.models == ["local", "personalized", "pooled"]

    peers = simulate(hs.decentralized.DecentralizedSGD(rounds=2), data)
    expected = score_accuracy(SOFTMAX, peers.personal("p2"), data.shard(2).test)
    assert peers.gains["accuracy"].federated["p2"] == pytest.approx(expected)


@pytest.mark.slow
def test_parties_own_comparison_gives_gains_without_baselines():
    data = hs.data.from_parties(make_parties(shared=False))
    protocol = hs.FedAvg(rounds=2, cohort=3, evaluation=hs.Evaluation(compare=PersonalizationBaselines()))
    reported = hs.simulate(hs.Plan(protocol, SOFTMAX), data)
    scores = reported.gains["loss"]
    assert scores.mean("local") == pytest.approx(reported.metrics["party_local_loss_mean"])
    assert scores.mean("personalized") == pytest.approx(reported.metrics["party_tuned_loss_mean"])

    simulated = simulate(protocol, data).gains["loss"]
    assert simulated.personalized == pytest.approx(scores.personalized)
    assert simulated.federated == pytest.approx(scores.federated)


@pytest.mark.slow
def test_many_cheap_parties_are_all_compared_unless_a_sample_is_requested():
    data = hs.data.from_parties(make_parties(parties=120, rows=15))
    protocol = hs.FedAvg(rounds=1, cohort=5)
    everyone = simulate(protocol, data).gains
    assert len(everyone.primary.parties) == 120 and "sample" not in str(everyone)

    sample = simulate(protocol, data, baseline_parties=7).gains
    assert "sample of 7 of the 120" in " ".join(sample.notes)
    for party, loss in sample["loss"].local.items():
        assert loss == pytest.approx(everyone["loss"].local[party], rel=1e-4)


def test_central_test_set_alone_says_how_to_get_own_rows(tmp_path):
    x, y = make_parties(1, rows=90)["p0"]
    data = hs.data.arrays(x[:60], y[:60], test=(x[60:], y[60:])).partition(hs.data.IID(), parties=2, test=0)
    run = simulate(hs.FedAvg(rounds=1, cohort=2), data, folder=tmp_path)
    assert not run.gains and set(run.baselines) == {"central", "local only"}
    assert "test = 0.2" in run.gains.verdict and "no test rows of their own" in report(tmp_path)


@pytest.mark.slow
def test_interrupted_baselines_resume_and_extension_drops_stale_gains(tmp_path):
    class Impatient:
        begin = round = end = staticmethod(lambda _: None)

        def baselines(self, done, total, activity):
            raise KeyboardInterrupt

    data = hs.data.from_parties(make_parties())
    protocol = hs.FedAvg(rounds=2, cohort=3)
    assert simulate(protocol, data, folder=tmp_path, trackers=[Impatient()]).status == "interrupted"
    resumed = simulate(protocol, data, folder=tmp_path, resume=True)
    assert resumed.gains == hs.read_run(tmp_path).gains == simulate(protocol, data).gains

    hs.simulate(hs.Plan(replace(protocol, rounds=3), SOFTMAX), data, folder=tmp_path, resume=True)
    assert hs.read_run(tmp_path).gains is None


@pytest.mark.slow
@pytest.mark.parametrize("is_saved", [False, True])
def test_warm_start_that_trained_on_the_test_rows_gets_no_comparison(tmp_path, is_saved):
    data = hs.data.from_parties(make_parties())
    learner = replace(SOFTMAX, classes=2)
    protocol = hs.FedAvg(rounds=1, cohort=3)
    earlier = simulate(protocol, data, learner, folder=tmp_path / "first")

    def continue_with(learner):
        plan = hs.Plan(protocol, learner, inputs={"model": "run:first"} if is_saved else {})
        inputs = None if is_saved else {"model": earlier}
        return hs.simulate(plan, data, baselines=True, inputs=inputs, runs_folder=tmp_path)

    same_split = continue_with(learner)
    assert len(same_split.gains["accuracy"].parties) == 3
    assert "warm start" in same_split.gains.notes[-1]

    from_file = simulate(protocol, data, learner, inputs={"model": tmp_path / "first" / "model.safetensors"})
    assert "warm start" not in " ".join(from_file.gains.notes)

    private = replace(learner, dp_sgd=DPSGDConfig(noise_multiplier=2.0, max_grad_norm=1.0))
    with pytest.warns(UserWarning, match="trained on this run's test rows"):
        redrawn = continue_with(private)
    assert not redrawn.gains
    assert not redrawn.baselines


@pytest.mark.slow
def test_batch_of_one_example_costs_neither_the_run_nor_a_local_model():
    """A party has 11 training rows, of which 8 remain beside its validation rows. The pooled model has 22."""
    torch = pytest.importorskip("torch")

    def make_model():
        return torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 2))

    tables = {name: (x[:11], y[:11], x[11:], y[11:]) for name, (x, y) in make_parties(parties=2).items()}
    learner = hs.learners.Torch(model=make_model, loss="cross_entropy", batch_size=7)
    run = simulate(hs.FedAvg(rounds=2, cohort=2), hs.data.from_parties(tables), learner)

    assert run.gains["accuracy"].parties == ["p0", "p1"]
    assert any("pooled model could not be trained: ValueError" in note for note in run.gains.notes)


def test_summary_counts_held_out_clients_by_themselves():
    protocol = hs.FedAvg(rounds=1, cohort=3, evaluation=hs.Evaluation(held_out_clients=2))
    run = hs.simulate(hs.Plan(protocol, SOFTMAX), hs.data.from_parties(make_parties(parties=5)))
    (line,) = [line for line in run.summary().splitlines() if "party_unseen_accuracy" in line]
    assert "over 2 sites" in line


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the data is encoded as for the earlier model")
@pytest.mark.parametrize("change", [{"seed": 1}, {"parties": 4}])
def test_warm_start_from_another_partition_of_standardized_rows_gets_no_comparison(change):
    table = hs.data.load("sklearn:iris", standardize="party")
    protocol = hs.FedAvg(rounds=1, cohort=3)
    earlier = simulate(protocol, table.partition(hs.data.IID(), parties=3, seed=0))

    data = table.partition(hs.data.IID(), **({"parties": 3, "seed": 0} | change))
    with pytest.warns(UserWarning, match="trained on this run's test rows"):
        run = simulate(protocol, data, inputs={"model": earlier})
    assert not run.gains


def test_local_models_of_an_attacked_run_train_on_clean_rows():
    data = hs.data.from_parties(make_parties(), test=0.3)
    protocol = hs.FedAvg(rounds=2, cohort=3)

    clean = simulate(protocol, data)
    attacked = simulate(protocol, data, attacks=[LabelFlip(parties=0.4)], attack_controls=False)

    assert attacked.gains["loss"].mean("local") == clean.gains["loss"].mean("local")
    assert attacked.gains["loss"].mean("federated") > clean.gains["loss"].mean("federated")
    assert any("corrupt sites" in note for note in attacked.gains.notes)
