"""Batch inference with a model split across three parties matches the joined model."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.config import registry
from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import tampered
from hansa.vertical import (
    JointPrediction,
    MPCRegression,
    OnlinePrediction,
    Predictions,
    SecureBoost,
    SplitLearning,
    VerticalRegression,
)
from hansa.vertical.inference import batch as joint_prediction
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from tests.vertical.inference.cases import NEW, imputed_data, new_rows
from tests.vertical.secureboost.cases import COLUMNS, SMALL_TREES, data, joined, parts, plan

INFERENCE_PLAN = hs.Plan(JointPrediction(deadline=20.0), inputs={"model": "run:trees"})


def test_labelled_rows_are_evaluated(trained: hs.Run) -> None:
    outcome = hs.simulate(INFERENCE_PLAN, data(), inputs={"model": trained})
    answers = outcome.results["guest"]
    assert isinstance(answers, Predictions)
    guest, table = data()["guest"].shard(0).train, answers.table()
    assert table["id"].tolist() == [str(row_id) for row_id in guest.ids[table["row"]]]
    y = guest.y[answers.rows.array]
    for name in ("roc_auc", "ks", "lift"):
        assert outcome.metrics[f"test_{name}"] == registry.find("metrics", name)(y, answers.values.array)


@pytest.fixture(scope="module")
def trained() -> hs.Run:
    return hs.simulate(plan(), data())


def predicted(run: hs.Run) -> Array:
    """Return the predictions of the rows 4 to 11."""
    result = run.raise_if_failed().results["guest"]
    assert isinstance(result, Predictions) and sorted(result.rows.array.tolist()) == [*range(4, 12)]
    return result.values.array[np.argsort(result.rows.array)]


def test_trees_predict_as_on_the_joined_table(trained: hs.Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joint_prediction, "BATCH", 3)
    actual = predicted(hs.simulate(INFERENCE_PLAN, new_rows(), inputs={"model": trained}))
    expected = joined(trained, SMALL_TREES, "two classes")[0].predict(NEW[4:12])
    assert actual.tobytes() == expected.tobytes() and len({*actual.tolist()}) > 2


@pytest.mark.slow
def test_regression_predicts_in_batch_and_online() -> None:
    run = hs.simulate(hs.Plan(MPCRegression(epochs=2, classes=3)), imputed_data("three classes"))
    x = np.split(NEW[4:12], [1, 3], axis=1)
    score = sum(run.results[name].scores(features) for name, features in zip(COLUMNS, x, strict=True))
    expected = 1 / (1 + np.exp(-score))
    expected /= expected.sum(axis=1, keepdims=True)
    for inference in (INFERENCE_PLAN, replace(INFERENCE_PLAN, protocol=OnlinePrediction(deadline=20.0))):
        actual = predicted(hs.simulate(inference, new_rows(), inputs={"model": run}))
        np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.parametrize(("names", "columns"), [
    (["no", "yes"], ["prediction_yes"]), (["0", "1"], ["prediction"]),
    (["high", "low", "mid"], ["prediction_high", "prediction_low", "prediction_mid"]),
])  # fmt: skip
def test_prediction_columns_are_named_by_class(names: list[str], columns: list[str]) -> None:
    ids, x = np.arange(60), np.random.default_rng(0).normal(size=(60, 2))
    labels = np.array(names)[np.digitize(x.sum(axis=1), [-0.5, 0.5][: len(names) - 1])]
    bank, shop = hs.data.arrays(x[:, :1], labels, ids=ids), hs.data.arrays(x[:, 1:], None, ids=ids)
    model = hs.simulate(hs.Plan(MPCRegression(epochs=1, classes=len(names))), {"guest": bank, "host": shop})
    for protocol in (JointPrediction(), OnlinePrediction()):
        plan = hs.Plan(protocol, inputs={"model": "run:credit"})
        run = hs.simulate(plan, {"guest": bank, "host": shop}, inputs={"model": model})
        actual = run.results["guest"]
        assert isinstance(actual, Predictions) and [*actual.table()] == ["row", "id", *columns]


def test_discloses_only_declared_messages(trained: hs.Run) -> None:
    psi_messages: set[type[Message]] = {intersection.Blinded, intersection.Places, SameRows}
    laws.discloses_only(INFERENCE_PLAN, new_rows(), {
        "guest": {*psi_messages, joint_prediction.ModelPart, joint_prediction.SplitSides},
        "host": {*psi_messages, intersection.Common},
    }, inputs={"model": trained})  # fmt: skip


def wrong_model_digest(message: Message) -> Message:
    return (
        msgspec.structs.replace(message, model=bytes(32))
        if isinstance(message, joint_prediction.ModelPart)
        else message
    )


def extra_split_directions(message: Message) -> Message:
    if not isinstance(message, joint_prediction.SplitSides):
        return message
    return msgspec.structs.replace(message, left=Tensor(np.tile(message.left.array, 2)))


@pytest.mark.parametrize(("change", "error"), [
    (wrong_model_digest, "model mismatch between 'phone' and 'guest'"), (extra_split_directions, "split directions from 'phone': expected 8 rows")
])  # fmt: skip
def test_inconsistent_host_message_fails_run(trained: hs.Run, change: Any, error: str) -> None:
    protocol = tampered(
        INFERENCE_PLAN.protocol, lambda sender, to, message: change(message) if sender == "phone" else message
    )
    run = try_simulate(hs.Plan(protocol, inputs=INFERENCE_PLAN.inputs), new_rows(), inputs={"model": trained})
    assert error in str(run.error)


def test_requires_all_training_hosts_in_any_order(trained: hs.Run) -> None:
    actual, reordered = (
        predicted(try_simulate(INFERENCE_PLAN, new_rows(hosts=hosts), inputs={"model": trained}))
        for hosts in (("shop", "phone"), ("phone", "shop"))
    )
    assert actual.tobytes() == reordered.tobytes()
    error = try_simulate(INFERENCE_PLAN, new_rows(hosts=["shop"]), inputs={"model": trained}).error
    assert "trained with the hosts shop, phone, but this run has shop" in str(error)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [
    SecureBoost(trees=SMALL_TREES, security_level="toy"), SplitLearning(epochs=1, label_defense="none"), VerticalRegression(epochs=1, scheme="okamoto-uchiyama", security_level="toy")
])  # fmt: skip
def test_runs_over_network_for_each_model_type(protocol: Any) -> None:
    laws.runs_over_a_network(INFERENCE_PLAN, imputed_data(), earlier=hs.Plan(protocol, name="trees"), atol=1e-3)


def test_columns_are_matched_by_name_and_encoding(trained: hs.Run) -> None:
    def predict(columns: list[int], features: list[str], **codes: str) -> hs.Run:
        ids = [f"person {row}" for row in range(4, 20)]
        shop = replace(hs.data.arrays(NEW[4:, columns], None, ids=ids, features=features), codes=codes)
        phone = hs.data.arrays(NEW[4:, COLUMNS["phone"]], None, ids=ids)
        hosts = hs.data.Columns({"shop": shop, "phone": phone})
        return try_simulate(INFERENCE_PLAN, {"guest": new_rows()["guest"], "host": hosts}, inputs={"model": trained})

    expected = predicted(predict([1, 2], ["0", "1"]))
    for run in (predict([2, 1], ["1", "0"]), predict([3, 2, 1], ["new", "1", "0"])):
        assert predicted(run).tobytes() == expected.tobytes()
    for run in (predict([1, 2], ["0", "new"]), predict([1, 2], ["0", "1"], **{"1": "other categories"})):
        assert "the table of 'shop' lacks 1 of the 2 columns" in str(run.error)


def test_missing_model_is_rejected(trained: hs.Run) -> None:
    assert "has no part of a model; name the run" in str(try_simulate(hs.Plan(JointPrediction()), new_rows()).error)
    assert parts(trained)[0].whole == parts(trained)[1][0].whole != b""
