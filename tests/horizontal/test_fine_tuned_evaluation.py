"""Fine-tuning before evaluation: a client reports the metrics of its personalized model."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

import hansa
from hansa import FedAvg, Plan
from hansa.core.learner import Learner, LocalWork
from hansa.core.protocol import Aggregation, Protocol, Role
from hansa.core.rng import Key
from hansa.core.terms import Terms
from hansa.horizontal.engine.client import make_client_role
from hansa.learners import SGD, Softmax
from tests.deployment.federation import iris


@dataclass(frozen=True)
class FineTunedFedAvg(Protocol):
    """FedAvg whose clients fine-tune for ``epochs`` before they evaluate."""

    inner: FedAvg
    epochs: int

    def terms(self) -> Terms:
        return self.inner.terms()

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        tuned = replace(self.inner.algorithm(learner), tune=lambda local: LocalWork(local.round, epochs=self.epochs))
        client = make_client_role(tuned, learner, aggregation)
        return {**self.inner.roles(learner, aggregation), "client": client}


def test_metrics_come_from_fine_tuned_model() -> None:
    learner, fedavg = Softmax(batch_size=8, optimizer=SGD(0.05)), FedAvg(rounds=2, cohort=4)
    plain = hansa.simulate(Plan(fedavg, learner, hansa.mean()), iris())
    tuned = hansa.simulate(Plan(FineTunedFedAvg(fedavg, 5), learner), iris())
    assert plain.params is not None and tuned.params is not None
    np.testing.assert_array_equal(plain.params.flat, tuned.params.flat)
    for index, name in enumerate(iris().names):
        shard = iris().shard(index)
        update = learner.fit(plain.params, shard.train, LocalWork(2, epochs=5), Key.root(0).child(f"{name}/tune", 2))
        expected = learner.evaluate(plain.params + update.delta.array, shard.test)
        assert tuned.history[-1].parties[name]["loss"] == expected["loss"] != plain.history[-1].parties[name]["loss"]
