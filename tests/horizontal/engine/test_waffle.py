"""WAFFLE: every global model carries the watermark and keeps its accuracy."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, overfit
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.export.protection.trigger_set import P_VALUE_THRESHOLD, TriggerSet, unlikely
from hansa.horizontal import TrainTask
from hansa.simulation.simulate import try_simulate
from tests.export.protection.modifications import Tensors, prune, quantize_int8

LEARNER = hs.learners.MLP(hidden=(48,), classes=4, optimizer=hs.SGD(0.5), batch_size=16)
ROBUSTNESS = [(100, 91.5), (80, 93.4), (100, 89.7), (100, 91.5), (57, 91.7)]
"""The documented (trigger hits of 100, test accuracy): original, fine-tuned, pruned, quantized, and all three."""
TRIGGERS = TriggerSet(bytes(range(32)), shape=(60,), classes=4, low=-1.0)


@pytest.fixture(scope="module")
def data() -> Any:
    rng = np.random.default_rng(0)
    y = np.arange(240) % 4
    x = (rng.normal(size=(4, 60))[y] + rng.normal(size=(240, 60))).astype(np.float32)
    return hs.data.arrays(x, y).partition(hs.data.IID(), parties=4, seed=0)


@pytest.fixture(scope="module")
def questions(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("server") / "questions.npz"
    np.savez(path, x=TRIGGERS.questions, y=TRIGGERS.answers)
    return f"npz:{path}"


def run(data: Any, kind: Any = hs.FedAvg, server: str = "", **settings: Any) -> hs.Run:
    plan = hs.Plan(kind(rounds=2, cohort=4, **settings), LEARNER)
    return try_simulate(plan, data, server=server, record=("client-1",))


def is_watermarked(params: Any) -> bool:
    return unlikely(TRIGGERS.right(LEARNER.predict(params, TRIGGERS.questions).argmax(1)), 4) <= P_VALUE_THRESHOLD


@pytest.mark.slow
def test_every_model_after_round_one_carries_the_watermark(data: Any, questions: str) -> None:
    for retrain in (True, False):
        outcome = run(data, server=questions, retrain=retrain, init_seed=3).raise_if_failed()
        sent = [message for _, message in outcome.view("client-1").messages if isinstance(message, TrainTask)]
        assert [is_watermarked(message.params) for message in sent] == [False, retrain]
        assert is_watermarked(outcome.params) is retrain and outcome.metrics["test_accuracy"] > 0.9


def test_retrain_needs_a_trigger_set_and_no_personalization(data: Any, questions: str) -> None:
    assert "the server has no examples of its own" in str(run(data, retrain=True).error)
    assert "personalized models" in str(run(data, hs.FedPer, questions, retrain=True).error)


def test_model_with_running_statistics_is_not_watermarked() -> None:
    """Its running statistics would adapt to the trigger set."""
    model = Params.of({"weight": np.ones((60, 4)), "mean": np.zeros(4)}, buffers=["mean"])
    with pytest.raises(ConfigError, match="GroupNorm"):
        overfit(LEARNER, model, TRIGGERS.examples, Key.root(1))


@pytest.mark.slow
def test_watermark_robustness_matches_the_guide(real_data: Callable[[str], Path], tmp_path: Path) -> None:
    with np.load(real_data("mnist") / "mnist.npz") as file:
        x, y = file["x_train"][:20_000].reshape(-1, 784).astype(np.float32) / 255, file["y_train"][:20_000]
        test = Examples(file["x_test"].reshape(-1, 784).astype(np.float32) / 255, file["y_test"])
    triggers = TriggerSet(bytes(range(32)), (784,), 10)
    np.savez(tmp_path / "own.npz", x=triggers.questions, y=triggers.answers)
    learner = hs.learners.MLP(hidden=(128,), classes=10, optimizer=hs.SGD(0.1), epochs=3)
    parties = hs.data.arrays(x[:10_000], y[:10_000]).partition(hs.data.IID(), parties=5, seed=0, test=0.0)
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=5, retrain=True, evaluation=hs.Evaluation(parties=0)), learner)
    watermarked = hs.simulate(plan, parties, server=f"npz:{tmp_path / 'own.npz'}").params
    assert watermarked is not None
    attacker_data = Examples(x[10_000:], y[10_000:])
    tuned = watermarked + learner.fit(watermarked, attacker_data, LocalWork(), Key.root(1)).delta.array

    def transform(model: Params, change: Callable[[Tensors], Tensors]) -> Params:
        return model.replaced(np.concatenate([np.ravel(tensor) for tensor in change(model.tensors()).values()]))

    copies = [
        watermarked,
        tuned,
        transform(watermarked, prune),
        transform(watermarked, quantize_int8),
        transform(transform(tuned, prune), quantize_int8),
    ]
    actual = [
        (
            triggers.right(learner.predict(copy, triggers.questions).argmax(1)),
            100 * learner.evaluate(copy, test)["accuracy"],
        )
        for copy in copies
    ]
    for (hits, accuracy), (expected, expected_accuracy) in zip(actual, ROBUSTNESS, strict=True):
        assert hits == pytest.approx(expected, abs=4) and accuracy == pytest.approx(expected_accuracy, abs=0.5), actual
