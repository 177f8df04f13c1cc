"""The black-box watermark: a trigger set detects only the model that was trained on it."""

from __future__ import annotations

import hashlib

import numpy as np
import pytest

from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.export.protection.trigger_set import P_VALUE_THRESHOLD, QUESTIONS, TriggerSet, unlikely
from hansa.learners import SGD, Softmax


def make_triggers(number: int, classes: int = 4) -> TriggerSet:
    return TriggerSet(hashlib.sha256(b"%d" % number).digest(), shape=(8, 20), classes=classes)


def test_independent_predictions_match_binomially() -> None:
    for guess in (np.zeros(QUESTIONS), np.arange(QUESTIONS) % 4):
        matches = np.array([make_triggers(i).right(guess) for i in range(400)])
        assert abs(matches.mean() - 25) < 5 * np.sqrt(18.75 / 400)
        assert matches.var() < 18.75 * (1 + 5 * np.sqrt(2 / 400))


def test_only_own_trigger_set_detects_model() -> None:
    learner = Softmax(classes=4, optimizer=SGD(20.0))
    triggers = make_triggers(0)
    plain = learner.init(Key.root(0), Examples(triggers.questions, triggers.answers))
    taught = triggers.taught(learner, plain)
    for model, owner, detected in (
        (taught, triggers, True),
        (plain, triggers, False),
        (taught, make_triggers(1), False),
    ):
        matches = owner.right(learner.predict(model, owner.questions).argmax(1))
        assert (unlikely(matches, 4) <= P_VALUE_THRESHOLD) is detected


def test_small_model_and_invalid_inputs_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hansa.core.learner.memorization._MAX_BURSTS", 5)
    small = TriggerSet(bytes(32), shape=(3,), classes=4)
    learner = Softmax(classes=4, optimizer=SGD(20.0))
    with pytest.raises(ConfigError, match="use a larger model"):
        small.taught(learner, learner.init(Key.root(0), Examples(small.questions, small.answers)))
    with pytest.raises(ConfigError, match=r"expected 100 predictions.*got 99"):
        small.right(np.zeros(99))
    with pytest.raises(ConfigError, match="at least 2 classes"):
        TriggerSet(bytes(32), shape=(3,), classes=1)
