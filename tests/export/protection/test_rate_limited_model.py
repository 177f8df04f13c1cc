"""RateLimitedModel enforces per-caller quotas, and never answers without logging."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.core.learner import Scale
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError, NotAuthorized, StoreError
from hansa.export.protection import RateLimitedModel

LEARNER = hs.learners.Softmax(classes=2)
PARAMS = Params.of({"weight": np.array([[1.0], [-1.0]]), "bias": np.zeros(2)})


class Clock:
    """A clock that a test sets."""

    now = 1e9

    def __call__(self) -> float:
        return self.now


def make_model(log: Path, clock: Clock, rows: int = 5) -> RateLimitedModel:
    return RateLimitedModel(LEARNER, PARAMS, log, rows=rows, clock=clock)


def test_quota_is_per_caller_per_day_and_survives_restart(tmp_path: Path) -> None:
    log, clock, x = tmp_path / "log", Clock(), np.array([[1.0], [-1.0], [3.0]])
    assert make_model(log, clock).answer("shop", x).tolist() == [0, 1, 0]
    restarted = make_model(log, clock)
    with pytest.raises(NotAuthorized, match="requested 3 rows, but has 2 of 5 left"):
        restarted.answer("shop", x)
    assert len(restarted.answer("shop", x[:2])) == 2 and len(restarted.answer("bank", x)) == 3
    clock.now += 86_399
    with pytest.raises(NotAuthorized, match="has 0 of 5 left"):
        make_model(log, clock).answer("shop", x[:1])
    clock.now += 1
    assert len(restarted.answer("shop", x)) == 3
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert [(line["caller"], line["rows"], line["answered"]) for line in lines] == [
        ("shop", 3, True), ("shop", 3, False), ("shop", 2, True), ("bank", 3, True), ("shop", 1, False), ("shop", 3, True)
    ]  # fmt: skip


def test_threads_share_one_quota(tmp_path: Path) -> None:
    model, answered = make_model(tmp_path / "log", Clock(), rows=20), list[int]()

    def ask() -> None:
        for _ in range(10):
            try:
                answered.append(len(model.answer("shop", np.ones((1, 1)))))
            except NotAuthorized:
                return

    threads = [threading.Thread(target=ask) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(answered) == 20


def test_unusable_log_rejects_requests(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="requests are rejected"):
        make_model(tmp_path / "none" / "log", Clock()).answer("shop", np.ones((1, 1)))
    for damaged in ("shop 3", '{"caller": "shop"}', "3"):
        (tmp_path / "log").write_text(damaged)
        with pytest.raises(StoreError, match="is damaged"):
            make_model(tmp_path / "log", Clock())
    with pytest.raises(ConfigError, match="rows must be at least 1"):
        make_model(tmp_path / "new", Clock(), rows=0)


class IdentityLearner:
    """A learner whose model returns the features themselves."""

    init, fit, evaluate = LEARNER.init, LEARNER.fit, LEARNER.evaluate

    def predict(self, params: Params, x: Array) -> Array:
        return x

    def output_type(self, params: Params, x: Array) -> Scale:
        return "probabilities"


def test_responses_contain_one_label_per_row(tmp_path: Path) -> None:
    def answer(x: Array, numbers: bool | None = None) -> list[float]:
        return [*RateLimitedModel(IdentityLearner(), PARAMS, tmp_path / "log", numbers=numbers).answer("shop", x)]

    with pytest.raises(ConfigError, match=r"of shape \(1, 500, 2\) for 1 rows, expected one prediction per row"):
        answer(np.ones((1, 500, 2)))
    for one_output in (np.array([0.2, 0.9]), np.array([[0.2], [0.9]])):
        with pytest.raises(ConfigError, match="single output: pass RateLimitedModel numbers"):
            answer(one_output)
        assert answer(one_output, numbers=False) == [0, 1] and answer(one_output, numbers=True) == [0.2, 0.9]
