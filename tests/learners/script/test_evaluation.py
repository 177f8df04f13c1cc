"""Which of a script's metrics count as scores of the global model, and which model they make the best."""

import sys

import numpy as np
import pytest

import hansa as hs
from hansa import client
from tests.learners.script.in_thread import simulate_script

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]


def zero():
    return {"w": np.zeros(1)}


@pytest.mark.parametrize("polls", [False, True])
def test_skipped_evaluation_task_is_declined(tmp_path, polls):
    def script(party):
        while client.is_running() if polls else client.receive():
            if client.is_train():
                client.send({"w": client.receive().tensors["w"] + 1}, examples=1)

    protocol = hs.FedAvg(rounds=2, cohort=1, evaluation=hs.Evaluation(parties_every=1))
    run = simulate_script(script, protocol, zero, tmp_path)
    assert run.params["w"].item() == 2
    assert not run.failures
    assert "no model was evaluated" in run.summary()


@pytest.mark.parametrize("trains", [False, True])
def test_answer_is_an_evaluation_only_if_the_model_is_unchanged(tmp_path, trains):
    def script(party):
        while client.is_running():
            tensors = client.receive().tensors
            for _ in range(2):
                assert client.is_running()  # asking again in the middle of a task does not decline it
            if client.is_train() or trains:
                tensors["w"] += 1
            client.send(tensors, examples=1, metrics={"loss": tensors["w"]})

    run = simulate_script(script, hs.FedAvg(rounds=2, cohort=1), zero, tmp_path).raise_if_failed()
    assert run.metrics.get("party_loss") == (None if trains else 2)


@pytest.mark.parametrize(
    ("stop", "peak", "last_round"),
    [
        (hs.EarlyStopping(), 0, 5),
        (hs.EarlyStopping(), 2, 5),
        (hs.EarlyStopping(), 5, 5),
        (hs.EarlyStopping("train_dice"), 2, 5),
        (hs.EarlyStopping("received_dice", patience=1), 2, 4),
    ],
)
def test_best_model_is_the_one_that_was_scored(tmp_path, stop, peak, last_round):
    def script(party):
        while client.is_running():
            w = client.receive().tensors["w"]
            params = {"w": w + 1} if client.is_train() else None
            client.send(client.FLModel(params=params, metrics={"dice": -abs(w - peak)}))

    run = simulate_script(script, hs.FedAvg(rounds=5, cohort=1, stop=stop), zero, tmp_path).raise_if_failed()
    assert run.model(best=True)["w"].item() == run.metrics["best_round"] == peak
    assert run.history[-1].round == last_round


@pytest.mark.parametrize("metric", ["train_dice", "received_dice"])
def test_stopping_on_a_metric_that_the_default_secure_sum_lacks_is_rejected(tmp_path, metric):
    def script(party):
        while client.is_running():
            client.send(client.FLModel(params=client.receive().tensors, metrics={"dice": 0.5}))

    protocol = hs.FedAvg(rounds=3, stop=hs.EarlyStopping(metric, patience=1))
    run = simulate_script(script, protocol, zero, tmp_path, parties="ab")
    assert f"a secure sum does not carry '{metric}'" in run.cause and not run.history


@pytest.mark.parametrize("parties_every", [0, 1])
def test_best_model_follows_validation_or_evaluate(tmp_path, parties_every):
    def script(party):
        model = zero()

        def score():
            return {"mae": abs(model["w"] - 2)}

        for _ in client.rounds(model, evaluate=lambda: (5, score())):
            validation = None if parties_every else score()
            model["w"] += 1
            client.send(examples=5, metrics=score(), validation=validation)

    protocol = hs.FedAvg(rounds=4, cohort=1, evaluation=hs.Evaluation(parties_every=parties_every))
    assert simulate_script(script, protocol, zero, tmp_path).model(best=True)["w"].item() == 2


@pytest.mark.parametrize("protocol", [hs.FedAvg(rounds=1, cohort=2), hs.CrossSiteEvaluation(local_models=False)])
@pytest.mark.parametrize("count", [None, 1])
def test_lists_are_expanded_and_a_mean_without_counts_is_labelled(tmp_path, protocol, count):
    dice = {"a": [0.0, np.nan], "b": np.array([1.0, 0.5])}

    def script(party):
        while task := client.receive():
            tensors = task.tensors
            answer = client.FLModel(params=tensors if client.is_train() else None, metrics={"dice": dice[party]})
            client.send(answer, examples=count if party == "a" else 3)

    run = simulate_script(script, protocol, zero, tmp_path, parties="ab").raise_if_failed()
    assert (run.metrics["party_dice_0"], run.metrics["party_dice_1"]) == (0.75 if count else 0.5, 0.5)
    assert ("unweighted" in run.summary()) == (count is None)


def test_script_that_only_evaluates_is_pointed_to_its_protocol(tmp_path):
    def script(party):
        while client.is_running():
            client.send(client.FLModel(metrics={"loss": client.receive().params["w"] + 3}))

    assert "local_models" in str(simulate_script(script, hs.FedAvg(rounds=1, cohort=1), zero, tmp_path / "a").failures)
    run = simulate_script(script, hs.CrossSiteEvaluation(local_models=False), zero, tmp_path / "b")
    assert run.metrics["party_loss"] == 3
