"""A run holds one model and one batch of updates in memory, regardless of the number of rounds and clients."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, Metrics
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Dense, Tensor
from hansa.core.update import Update

SIZE = 6


@dataclass(frozen=True)
class CountingLearner:
    """A learner that records the peak number of live models and update batches."""

    chunk_size: int
    models: list[weakref.ref[Any]] = field(default_factory=list)
    batches: list[weakref.ref[Any]] = field(default_factory=list)
    peak: dict[str, int] = field(default_factory=dict)

    def init(self, rng: Key, example: Examples) -> Params:
        return Params.of({"w": np.zeros(SIZE, np.float32)})

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        return self.fit_many(params, [data], [work], [rng])[0]

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        return {"loss": 0.0}

    def fit_many(
        self, params: Params, datas: Sequence[Examples], works: Sequence[LocalWork], rngs: Sequence[Key]
    ) -> list[Update]:
        if not any(model() is params.flat for model in self.models):
            self.models.append(weakref.ref(params.flat))
        rows = Dense(np.ones((len(datas), SIZE), np.float32))
        self.batches.append(weakref.ref(rows))
        for name, refs in (("models", self.models), ("batches", self.batches)):
            self.peak[name] = max(self.peak.get(name, 0), sum(ref() is not None for ref in refs))
        return [Update(Tensor(None, rows, index), 1.0, {"loss": 0.0}) for index in range(len(datas))]

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        return [self.evaluate(params, data) for data in datas]

    def clients_per_batch(self, params: Params) -> int:
        return self.chunk_size


@pytest.fixture
def no_gc() -> Iterator[None]:
    """Disable the cyclic garbage collector, so that only reference counting frees objects."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def run(learner: Any, *aggregation: Any, **settings: Any) -> hs.Run:
    data = hs.data.arrays(np.zeros((60, 2), np.float32), np.zeros(60, np.int64)).partition(hs.data.IID(), parties=30)
    protocol = hs.FedAvg(rounds=5, cohort=30, evaluation=hs.Evaluation(every=0, parties=0))
    return hs.simulate(hs.Plan(protocol, learner, *aggregation), data, **settings)


@pytest.mark.usefixtures("no_gc")
def test_models_of_earlier_rounds_are_freed() -> None:
    learner = CountingLearner(chunk_size=100)
    run(learner)
    assert len(learner.models) == 5
    assert learner.peak["models"] <= 2


@pytest.mark.usefixtures("no_gc")
@pytest.mark.parametrize("aggregation", [(), (hs.mean(),)], ids=["default", "mean"])
def test_only_one_batch_of_updates_is_alive(aggregation: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # The emulated secure sum keeps the updates of a small round until its end.
    monkeypatch.setattr("hansa.aggregation.secure.plaintext_sum._MAX_WAITING_VALUES", 0)

    learner = CountingLearner(7)
    run(learner, *aggregation)
    assert len(learner.batches) == 5 * 5
    assert learner.peak["batches"] <= 2
