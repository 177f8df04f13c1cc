"""Local running statistics: stored by each client, used in evaluation, and never sent."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")

import hansa as hs
from hansa.aggregation import Contribution
from hansa.decentralized.d_psgd import PeerModel
from hansa.errors import ConfigError, HansaError
from hansa.testing import laws

CLASSES = 4


def make_client_data(number: int) -> tuple[Any, Any]:
    """Return data with feature shift: the label is the largest feature before a client-specific offset."""
    rng = np.random.default_rng(number)
    noise = rng.normal(size=(120, CLASSES))
    return noise + 30 * rng.normal(size=CLASSES), noise.argmax(1)


DATA = hs.data.from_parties({name: make_client_data(number) for number, name in enumerate("abc")})
NORM = hs.learners.Torch(model="torch.nn:LazyBatchNorm1d", batch_size=16, epochs=10, buffers="local")


def plan(protocol: Any) -> hs.Plan:
    return hs.Plan(protocol, NORM)


@pytest.mark.slow(except_for=["never trained"])
@pytest.mark.parametrize(
    ("protocol", "kind", "of"),
    [
        (hs.FedAvg(rounds=2, cohort=3), Contribution, "server"),
        (hs.FedAvg(rounds=1, cohort=1), Contribution, "server"),  # two clients evaluate without having trained
        (hs.FedBN(rounds=2, cohort=3), Contribution, "server"),
        (hs.Scaffold(rounds=2, cohort=3), Contribution, "server"),
        (hs.decentralized.DecentralizedSGD(rounds=3, steps=25), PeerModel, "a"),
    ],
    ids=["each round", "never trained", "fedbn", "scaffold", "gossip"],
)
def test_clients_evaluate_with_local_statistics_and_never_send_them(protocol: Any, kind: Any, of: str) -> None:
    run = hs.simulate(replace(plan(protocol), aggregation=hs.mean()), DATA, seed=1, record=[of])
    assert min(scores["accuracy"] for scores in run.history[-1].parties.values()) > 0.85
    sent = [message for _, message in run.view(of).messages if isinstance(message, kind)]
    vectors = [message.model if kind is PeerModel else message.delta for message in sent]
    assert vectors and not any(vector.array[-2 * CLASSES :].any() for vector in vectors)


def test_new_client_estimates_its_local_statistics() -> None:
    learner = replace(NORM, epochs=1, buffers="average")
    run = hs.simulate(hs.Plan(hs.FedBN(rounds=1, cohort=1), learner), DATA, seed=1)
    new_clients = [scores["accuracy"] for name, scores in run.history[-1].parties.items() if name not in run.states]
    assert len(new_clients) == 2 and min(new_clients) > 0.85


@pytest.mark.slow(except_for=["distributed dp"])
@pytest.mark.parametrize(
    ("kind", "end"),
    [
        (hs.FedBN, hs.clip(5.0) | hs.verifiable_sum()),
        (hs.FedAvg, hs.clip(1.0) | hs.skellam(0.1) | hs.secure_sum()),
        (hs.FedBN, hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(0.1)),
        (hs.FedAvg, hs.clip(1.0) | hs.local_gaussian(0.02) | hs.mean("uniform")),
    ],
    ids=["verifiable sum", "distributed dp", "central dp", "local dp"],
)
def test_local_statistics_need_no_clipping_and_get_no_noise(kind: Any, end: Any) -> None:
    averaged = replace(NORM, buffers="average")
    learner = averaged if kind is hs.FedBN else NORM
    run = hs.simulate(hs.Plan(kind(rounds=1, cohort=3), learner, end), DATA, seed=1)
    assert run.params is not None
    assert run.params.flat[-2 * CLASSES :].tolist() == [0.0] * CLASSES + [1.0] * CLASSES
    assert min(scores["accuracy"] for scores in run.history[-1].parties.values()) > 0.75
    with pytest.raises(HansaError, match="does not bound the model's running statistics"):
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=3), averaged, end), DATA)


def test_central_evaluation_is_skipped_with_note() -> None:
    run = hs.simulate(plan(hs.FedAvg(rounds=1, cohort=3)), DATA)
    assert "running statistics stay with the sites" in run.history[0].note
    assert "test_accuracy" not in run.metrics


@pytest.mark.slow
def test_statistics_survive_restart() -> None:
    laws.survives_state_loss(plan(hs.FedAvg(rounds=2, cohort=3)), DATA)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "end"), [(hs.FedAvg, hs.mean()), (hs.FedBN, hs.clip(10.0) | hs.secure_sum())])
def test_runs_over_network(kind: Any, end: Any) -> None:
    laws.runs_over_a_network(hs.Plan(kind(rounds=2, cohort=3), NORM, end), DATA, atol=1e-5)


@pytest.mark.slow
def test_result_is_independent_of_workers() -> None:
    actual = [hs.simulate(plan(hs.FedAvg(rounds=2, cohort=3)), DATA, seed=1, workers=count) for count in (1, 2)]
    assert actual[0].raise_if_failed().metrics == actual[1].raise_if_failed().metrics


@pytest.mark.slow
def test_local_statistics_belong_to_the_global_model() -> None:
    plain, ditto = (hs.simulate(plan(kind(rounds=2, cohort=3)), DATA, seed=1) for kind in (hs.FedAvg, hs.Ditto))
    for name in DATA.names:
        actual: Any = [run.states[name] for run in (plain, ditto)]
        statistics = [state.slots["own layers"].array for state in actual]
        np.testing.assert_array_equal(*statistics)


def test_global_model_without_statistics_is_not_a_baseline() -> None:
    evaluation = hs.Evaluation(compare=hs.horizontal.PersonalizationBaselines(("global",)))
    with pytest.raises(ConfigError, match="no complete global model"):
        hs.simulate(plan(hs.FedAvg(rounds=1, cohort=3, evaluation=evaluation)), DATA)
