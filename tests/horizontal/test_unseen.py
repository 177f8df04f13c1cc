"""Held-out clients, which measure generalization to new clients."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError
from hansa.horizontal import EvaluateTask, Fixed, Hierarchical, PersonalizationBaselines, TrainTask, Weighted
from hansa.reporting.model_comparison import render_model_comparison
from hansa.testing import regression
from tests.horizontal.engine.baseline_clients import DECAYED_LEARNER, LEARNER, make_client_data

DATA = hs.data.from_parties({f"p{number}": make_client_data((0.2, 0.3, 0.5), 30) for number in range(8)})
WITH_UNSEEN = hs.Evaluation(parties=2, held_out_clients=3, compare=PersonalizationBaselines(("global", "finetuned")))


@pytest.mark.parametrize(
    "protocol",
    [
        hs.FedAvg(rounds=4, cohort=5, evaluation=WITH_UNSEEN),
        hs.FedBuff(rounds=4, concurrency=5, buffer_size=2, evaluation=WITH_UNSEEN),
        hs.Cyclic(rounds=5, evaluation=WITH_UNSEEN),
    ],
)
def test_unseen_parties_evaluate_and_never_train(protocol: Any) -> None:
    outcome = hs.simulate(hs.Plan(protocol, LEARNER), DATA, seed=4, record=DATA.names)
    received = {name: {type(message) for _, message in outcome.view(name).messages} for name in DATA.names}
    unseen = [name for name in DATA.names if TrainTask not in received[name]]
    assert len(unseen) == 3
    assert all(received[name] == {EvaluateTask} for name in unseen)
    scores = outcome.history[-1].parties
    assert len(scores) == 5, "unseen clients evaluate in addition to the sampled ones"
    tuned = [scores[name]["tuned_accuracy"] for name in unseen]
    assert outcome.metrics["party_unseen_tuned_accuracy_mean"] == pytest.approx(np.mean(tuned))
    assert outcome.metrics["party_unseen_count"] == 3
    assert outcome.metrics["party_count"] == 2
    assert "unseen sites were held out" in render_model_comparison(outcome.metrics)


def test_unseen_client_is_personalized_like_new_client() -> None:
    protocol = hs.Ditto(rounds=2, cohort=7, lam=0.3, evaluation=hs.Evaluation(held_out_clients=1))
    outcome = hs.simulate(hs.Plan(protocol, DECAYED_LEARNER), DATA, seed=4)
    (name,) = (name for name in DATA.names if name not in outcome.states)
    shard, key = DATA.shard(DATA.names.index(name)), Key.root(4).child(f"{name}/fit", 2).child("pass", 1)
    delta = LEARNER.fit(outcome.params, shard.train, LocalWork(2, proximal=0.3), key).delta.array
    expected = LEARNER.evaluate(outcome.params + delta, shard.test)["loss"]
    assert outcome.metrics["party_unseen_loss"] == pytest.approx(expected)


def test_unsupported_unseen_configurations_are_rejected() -> None:
    for sampling in (Fixed(("p0",)), Weighted((1.0,) * 8)):
        with pytest.raises(ConfigError, match="none can be held out"):
            hs.FedAvg(rounds=1, cohort=1, sampling=sampling, evaluation=hs.Evaluation(held_out_clients=1))
    with pytest.raises(ConfigError, match=r"remove evaluation\.held_out_clients"):
        Hierarchical(rounds=1, edges=2, cohort=1, evaluation=hs.Evaluation(held_out_clients=1))
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1, evaluation=hs.Evaluation(held_out_clients=3)), LEARNER)
    with pytest.raises(PlanError, match="needs 4 sites with data, but the population has 3"):
        hs.simulate(plan, regression((4, 4, 4)))


def test_accounting_assumes_no_amplification_with_unseen_clients() -> None:
    assert hs.FedAvg(rounds=1, cohort=2).terms().sampling == "uniform"
    assert hs.FedAvg(rounds=1, cohort=2, evaluation=hs.Evaluation(held_out_clients=1)).terms().sampling == "other"
