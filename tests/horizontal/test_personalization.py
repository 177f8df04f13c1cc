"""Personalization: each algorithm meets its defining property, and personal parameters never leave a client."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.update import Mean
from hansa.errors import PlanError, RunError
from hansa.horizontal.engine.client import PartyState
from hansa.testing import LeastSquares, laws, regression

ROUNDS, PARTIES, SEED = 3, 4, 7
MLP: Any = hs.learners.MLP((6,), dtype="float64", batch_size=8, epochs=2, optimizer=hs.SGD(0.1, momentum=0.5))
DECAYING_SGD = hs.SGD(0.05, schedule=hs.learners.schedules.Linear(ROUNDS - 1))
"""Its learning rate decays to 0 in the last round."""
RNG = np.random.default_rng(0)


def make_client_data(number: int) -> tuple[Array, Array]:
    """Return a binary task whose labels are flipped for odd clients."""
    x = RNG.normal(size=(40, 5))
    return x, ((x[:, 0] > 0).astype(int) + number) % 2


DATA = hs.data.from_parties({f"p{number}": make_client_data(number) for number in range(PARTIES)})


def run(protocol: Any, learner: Any = MLP, **more: Any) -> Any:
    return hs.simulate(hs.Plan(protocol, learner), DATA, seed=SEED, **more)


def train_locally(learner: Any, model: Params, index: int, key: str = "fit", number: int | None = None) -> Params:
    """Return the model after ``ROUNDS`` rounds of purely local training."""
    for round in range(1, ROUNDS + 1):
        rng = Key.root(SEED).child(f"p{index}/{key}", round)
        rng = rng if number is None else rng.child("pass", number)
        model = model + learner.fit(model, DATA.shard(index).train, LocalWork(round), rng).delta.array
    return model


SETTINGS: Any = {"rounds": ROUNDS, "cohort": PARTIES}


def test_ditto_matches_fedavg_globally_and_local_training_at_zero_pull() -> None:
    ditto, fedavg = run(hs.Ditto(lam=0.0, **SETTINGS)), run(hs.FedAvg(**SETTINGS))
    np.testing.assert_array_equal(ditto.params.flat, fedavg.params.flat)
    first = MLP.init(Key.root(SEED).child("server/init"), DATA.example)
    for index in range(PARTIES):
        actual = ditto.personal(f"p{index}")
        np.testing.assert_allclose(actual.flat, train_locally(MLP, first, index, number=1).flat, rtol=1e-9, atol=1e-12)


@pytest.mark.slow
def test_ditto_minimizes_its_personalized_objective() -> None:
    """For a quadratic loss with Hessian ``A``, ``v = (A + pull)^-1 (A b + pull w)``."""
    data = hs.testing.regression((12, 9))
    learner: Any = hs.testing.LeastSquares(optimizer=hs.SGD(0.2), batch_size=12, epochs=400)
    plan = hs.Plan(hs.Ditto(rounds=1, cohort=2, lam=0.7), learner)
    actual = hs.simulate(plan, data, seed=SEED)
    received = learner.init(Key.root(SEED).child("server/init"), data.example).flat
    train = data.shard(0).train
    hessian, target = train.x.T @ train.x / len(train), train.x.T @ train.y / len(train)
    expected = np.linalg.solve(hessian + 0.7 * np.eye(len(received)), target + 0.7 * received)
    np.testing.assert_allclose(actual.personal(data.names[0]).flat, expected, atol=1e-8)


@pytest.mark.parametrize("kind", [hs.FedPer, hs.FedRep])
def test_head_with_all_layers_is_local_training(kind: Any) -> None:
    outcome = run(kind(head=("*",), **SETTINGS, **({"head_epochs": 2} if kind is hs.FedRep else {})))
    first = MLP.init(Key.root(SEED).child("server/init"), DATA.example)
    np.testing.assert_array_equal(outcome.params.flat, first.flat)
    number = 0 if kind is hs.FedRep else None
    np.testing.assert_allclose(
        outcome.personal("p1").flat, train_locally(MLP, first, 1, number=number).flat, rtol=1e-9, atol=1e-12
    )


@pytest.mark.slow
def test_fedrep_with_inert_head_is_fedavg() -> None:
    import torch

    class Network(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.body, self.idle = torch.nn.Linear(5, 2), torch.nn.Parameter(torch.zeros(1))

        def forward(self, x: Any) -> Any:
            return self.body(x) + 0 * self.idle

    learner = hs.learners.Torch(model=Network, loss="cross_entropy", optimizer=hs.SGD(0.1, momentum=0.5), batch_size=8)
    shared = run(hs.FedRep(head=("idle",), **SETTINGS), learner)
    # The updates differ in length, so some CPUs round their sums differently.
    np.testing.assert_allclose(shared.params.flat, run(hs.FedAvg(**SETTINGS), learner).params.flat, rtol=0, atol=2e-7)


def test_fedrep_trains_head_then_body() -> None:
    learner: Any = hs.learners.MLP((6,), dtype="float64", batch_size=8, optimizer=hs.SGD(0.1, 0.5, weight_decay=0.1))
    outcome = hs.simulate(hs.Plan(hs.FedRep(rounds=1, cohort=1, head_epochs=3), learner), DATA, seed=SEED)
    (name,) = (name for name in DATA.names if name in outcome.raise_if_failed().states)
    train, first = (
        DATA.shard(DATA.names.index(name)).train,
        learner.init(Key.root(SEED).child("server/init"), DATA.example),
    )
    key, names = Key.root(SEED).child(f"{name}/fit", 1), first.layout.names
    head = frozenset(names[-2:])
    after_head = (
        first + learner.fit(first, train, LocalWork(1, epochs=3, trainable=head), key.child("pass", 0)).delta.array
    )
    assert all(np.array_equal(after_head[part], first[part]) != (part in head) for part in names)
    after_body = (
        after_head + learner.fit(after_head, train, LocalWork(1, trainable=frozenset(names) - head), key).delta.array
    )
    np.testing.assert_allclose(outcome.personal(name).flat, after_body.flat, rtol=1e-12)
    for part in names:
        np.testing.assert_allclose(outcome.params[part], first[part] if part in head else after_body[part], rtol=1e-12)  # type: ignore[index]


@pytest.mark.parametrize("protocol", [hs.FedPer(**SETTINGS), hs.FedRep(**SETTINGS), hs.Ditto(**SETTINGS, lam=0.1)])
def test_personalized_models_stay_local_and_lower_loss(protocol: Any) -> None:
    outcome = run(protocol, record=["server"])
    plain = run(hs.FedAvg(**SETTINGS))
    assert outcome.metrics["party_loss"] < plain.metrics["party_loss"]
    personalized = [outcome.personal(name).flat for name in DATA.names]
    for _, message in outcome.view("server").messages:
        if isinstance(message, Contribution):
            assert message.delta.shape == personalized[0].shape
            if not isinstance(protocol, hs.Ditto):
                assert not message.delta.array[-14:].any()
                assert message.delta.array[:-14].any()
    if not isinstance(protocol, hs.Ditto):
        assert "layers of the model stay with the sites" in outcome.history[0].note
        assert "test_loss" not in outcome.metrics


def test_unsupported_configuration_is_rejected() -> None:
    with pytest.raises(RunError, match="'p0' has no personalized model"):
        run(hs.Scaffold(**SETTINGS), hs.learners.Softmax()).personal("p0")
    with pytest.raises(
        PlanError, match=r"Ditto needs a custom starting point, .* Softmax does not support with dp_sgd"
    ):
        hs.Plan(hs.Ditto(**SETTINGS), hs.learners.Softmax(dp_sgd=hs.learners.DPSGDConfig(1.0, max_grad_norm=1.0)))
    for diverging, pattern in [
        (hs.Ditto(**SETTINGS, lam=30), r"Ditto diverges with lam 30 and learning rate 0\.1"),
        (hs.FedProx(**SETTINGS, mu=30), r"FedProx diverges with mu 30 and learning rate 0\.1"),
    ]:
        with pytest.raises(PlanError, match=pattern):
            hs.Plan(diverging, MLP)
    with pytest.raises(PlanError, match="APFL with adaptive needs a learner whose optimizer is SGD"):
        hs.Plan(hs.APFL(**SETTINGS, adaptive=True), replace(MLP, optimizer=hs.learners.Adam()))
    for protocol, pattern in [
        (hs.FedPer(**SETTINGS), "the model has one layer"),
        (hs.FedBN(**SETTINGS), "no batch normalization"),
        (hs.FedPer(**SETTINGS, head=("classifier.*",)), "no tensor 'classifier"),
    ]:
        with pytest.raises(hs.errors.HansaError, match=pattern):
            hs.simulate(hs.Plan(protocol, hs.learners.Softmax()), DATA)


@pytest.mark.parametrize("protocol", [hs.FedRep(rounds=2, cohort=2), hs.Ditto(rounds=2, cohort=2)])
def test_personalized_state_survives_restart(protocol: Any) -> None:
    laws.survives_state_loss(hs.Plan(protocol, MLP), DATA)


@pytest.mark.parametrize(
    ("kind", "settings", "trainings"), [(hs.Ditto, {}, 2), (hs.PFedMe, {"local_steps": 3, "batch_size": 4}, 1)]
)
def test_local_passes_are_batched_across_clients(
    kind: Any, settings: Any, trainings: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each local pass is batched across clients, and batching does not change the model."""
    calls, plain = list[int](), hs.learners.MLP.fit_many

    def counted(learner: Any, params: Any, datas: Any, works: Any, rngs: Any) -> Any:
        calls.append(len(datas))
        return plain(learner, params, datas, works, rngs)

    monkeypatch.setattr(hs.learners.MLP, "fit_many", counted)
    many = hs.data.from_parties({f"p{number}": make_client_data(number) for number in range(12)})
    protocol = kind(rounds=1, cohort=12, evaluation=hs.Evaluation(every=0, parties=0), **settings)
    learner, models = replace(MLP, optimizer=hs.SGD(0.05)), []
    for batch_size, batches in ((7, 2), (1, 12)):
        monkeypatch.setattr(hs.learners.MLP, "clients_per_batch", lambda learner, params, size=batch_size: size)
        actual = hs.simulate(hs.Plan(protocol, learner), many, workers=1).params
        assert actual is not None
        models.append(actual.flat)
        assert len(calls) == trainings * batches and sum(calls) == trainings * 12
        calls.clear()
    np.testing.assert_allclose(models[0], models[1], rtol=1e-9, atol=1e-12)


def test_lg_fedavg_is_fedper_with_layers_swapped() -> None:
    names = MLP.init(Key.root(SEED), DATA.example).layout.names
    reverse = run(hs.FedPer(head=names[:2], **SETTINGS))
    outcome = run(hs.LGFedAvg(**SETTINGS))
    np.testing.assert_array_equal(outcome.params.flat, reverse.params.flat)
    np.testing.assert_array_equal(outcome.personal("p1").flat, reverse.personal("p1").flat)


def test_fedbabu_freezes_head_until_fine_tuning() -> None:
    """Fine-tuning trains the head even after the learning rate schedule has decayed to 0."""
    ending = replace(MLP, optimizer=DECAYING_SGD)
    first, outcome = (
        MLP.init(Key.root(SEED).child("server/init"), DATA.example),
        run(hs.FedBABU(finetune_epochs=20, **SETTINGS), ending),
    )
    names, personalized = first.layout.names, outcome.personal("p0", DATA.shard(0).train)
    for part in names:
        assert np.array_equal(outcome.params[part], first[part]) == (part in names[-2:])
        assert np.array_equal(outcome.params[part], personalized[part]) == (part not in names[-2:])
    global_losses = [MLP.evaluate(outcome.params, DATA.shard(index).test)["loss"] for index in range(PARTIES)]
    assert outcome.metrics["party_loss_mean"] < 0.95 * np.mean(global_losses)


@pytest.mark.parametrize(("kind", "still"), [(hs.FedBABU, slice(-2, None)), (hs.LGFedAvg, slice(None, -2))])
def test_noise_leaves_unsent_layers_unchanged(kind: Any, still: slice) -> None:
    """A client that joins later starts from these layers."""
    plan = hs.Plan(kind(**SETTINGS), MLP, hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0))
    actual: Any = hs.simulate(plan, DATA, seed=SEED).params
    first = MLP.init(Key.root(SEED).child("server/init"), DATA.example)
    for name in first.layout.names:
        assert np.array_equal(actual[name], first[name]) == (name in first.layout.names[still])


def test_apfl_mixes_local_model_with_fedavg() -> None:
    """With ``share=1`` a client trains locally; otherwise its local model steps along the gradient at the mixture."""
    first, fully_local = (
        MLP.init(Key.root(SEED).child("server/init"), DATA.example),
        run(hs.APFL(alpha=1.0, **SETTINGS)),
    )
    np.testing.assert_array_equal(fully_local.params.flat, run(hs.FedAvg(**SETTINGS)).params.flat)
    np.testing.assert_allclose(fully_local.personal("p2").flat, train_locally(MLP, first, 2, number=1).flat, atol=1e-12)

    learner: Any = hs.learners.MLP((6,), dtype="float64", batch_size=100, optimizer=hs.SGD(0.1))
    outcome, share = run(hs.APFL(alpha=0.3, rounds=2, cohort=PARTIES), learner), 0.3
    models = [first, run(hs.FedAvg(rounds=1, cohort=PARTIES), learner).params, outcome.params]
    local = first.flat
    for received in models[:2]:
        mixture = received.replaced(share * local + (1 - share) * received.flat)
        local = local - 0.1 * share * learner.gradient(mixture, DATA.shard(1).train)
    np.testing.assert_allclose(outcome.personal("p1").flat, share * local + (1 - share) * models[2].flat, atol=1e-12)


def test_apfl_learns_mixing_weight_by_gradient_descent() -> None:
    learner: Any = hs.learners.MLP((6,), dtype="float64", batch_size=100, optimizer=hs.SGD(0.1))
    outcome = run(hs.APFL(alpha=0.3, adaptive=True, rounds=2, cohort=PARTIES), learner)
    state, data = outcome.states["p1"], DATA.shard(1).train
    assert isinstance(state, PartyState)
    first = MLP.init(Key.root(SEED).child("server/init"), DATA.example)
    local = first.flat - 0.1 * 0.3 * learner.gradient(first, data)
    global_params = run(hs.FedAvg(rounds=1, cohort=PARTIES), learner).params

    def loss(share: float) -> float:
        mixture = global_params.replaced(share * local + (1 - share) * global_params.flat)
        return float(learner.evaluate(mixture, data)["loss"])

    grad = (loss(0.3 + 1e-5) - loss(0.3 - 1e-5)) / 2e-5
    assert abs(grad) > 1e-4, "the share has nothing to learn"
    assert state.slots["share"].array[0] == pytest.approx(0.3 - 0.1 * grad, abs=1e-9)
    assert (
        len(
            {float(saved.slots["share"].array[0]) for saved in outcome.states.values() if isinstance(saved, PartyState)}
        )
        > 1
    )


def test_ifca_with_one_model_is_fedavg() -> None:
    outcome, plain = (
        hs.simulate(hs.Plan(protocol, MLP, hs.mean()), DATA, seed=SEED)
        for protocol in (hs.IFCA(clusters=1, **SETTINGS), hs.FedAvg(**SETTINGS))
    )
    np.testing.assert_allclose(outcome.params.flat, plain.params.flat, rtol=1e-13)


def test_ifca_keeps_model_of_empty_cluster() -> None:
    first = MLP.init(Key.root(SEED), DATA.example)
    algorithm, change = hs.IFCA(clusters=2, **SETTINGS).algorithm(MLP), np.ones(first.size)
    mean: Any = Mean(np.append(0 * change, 0.5 * change), 4.0, 4, {"cluster_0": 0.0, "cluster_1": 0.5})
    flat, slots = algorithm.server_step(first, algorithm.init_server_state(first), mean, 1, 1.0)
    np.testing.assert_array_equal(flat, first.flat)
    np.testing.assert_allclose(slots["cluster_1"], first.flat + change)


def test_secure_aggregation_is_rejected_for_clustered_models() -> None:
    """If one client picks a cluster, that block of the sum is its update."""
    with pytest.raises(PlanError, match="IFCA: secure aggregation would reveal"):
        hs.Plan(hs.IFCA(clusters=2, **SETTINGS), MLP, hs.clip(1.0) | hs.secure_sum())


def test_ifca_recovers_client_clusters() -> None:
    """Even and odd clients have opposite labels."""
    learner: Any = hs.learners.Softmax(dtype="float64", optimizer=hs.SGD(0.5), batch_size=8)
    plan = hs.Plan(hs.IFCA(rounds=4, cohort=PARTIES), learner)
    outcome = hs.simulate(plan, DATA, seed=SEED, record=["server"])
    personalized = [outcome.personal(name).flat for name in DATA.names]
    assert (
        np.array_equal(personalized[0], personalized[2])
        and np.array_equal(personalized[1], personalized[3])
        and not np.array_equal(personalized[0], personalized[1])
    )
    assert outcome.metrics["party_accuracy_worst_decile"] > 0.8
    for _, message in outcome.view("server").messages:
        if isinstance(message, Contribution) and message.round == 4:
            blocks = message.delta.array.reshape(2, -1)
            assert blocks.any(axis=1).sum() == 1, "a party trains one model, and leaves the others as they are"


def test_clients_resume_personal_models_from_earlier_run() -> None:
    data = regression((12, 9, 14))
    trained, frozen = (hs.Plan(hs.Ditto(rounds=2, cohort=3), LeastSquares(hs.SGD(rate))) for rate in (0.05, 1e-12))
    first = hs.simulate(trained, data)
    for inputs, resumed in (({"history": first, "model": first}, True), ({"model": first}, False)):
        later = hs.simulate(frozen, data, inputs=inputs)
        for party in data.names:
            before, after = first.personal(party), later.personal(party)
            assert before is not None
            assert after is not None
            assert np.allclose(after.flat, before.flat, atol=1e-9) == resumed


@pytest.mark.parametrize(
    ("protocol", "learner"),
    [
        (hs.FedBABU(**SETTINGS, finetune_epochs=2), MLP),
        (hs.PerFedAvg(**SETTINGS, inner_learning_rate=0.3), hs.learners.Softmax(optimizer=DECAYING_SGD)),
        (hs.PFedMe(**SETTINGS, local_steps=2), hs.learners.Softmax()),
    ],
)
def test_fine_tuned_model_is_the_evaluated_one(protocol: Any, learner: Any) -> None:
    outcome = run(protocol, learner)
    with pytest.raises(RunError, match="needs the party's examples"):
        outcome.personal("p0")
    personalized = [outcome.personal(name, DATA.shard(index).train) for index, name in enumerate(DATA.names)]
    losses = [learner.evaluate(model, DATA.shard(index).test)["loss"] for index, model in enumerate(personalized)]
    assert np.mean(losses) == pytest.approx(outcome.metrics["party_loss_mean"], rel=1e-6)


def test_ifca_node_keeps_its_last_trained_cluster_model() -> None:
    """A node fetches only the first cluster's model. A cluster's next model is the mean of its clients' saved models."""
    outcome = run(hs.IFCA(**SETTINGS, clusters=2))
    role = outcome.plan.protocol.roles(outcome.plan.learner, outcome.plan.aggregation)["client"]
    fetched, clusters = SimpleNamespace(params=outcome.params, slots={}), dict[int, list[str]]()
    for name in DATA.names:
        clusters.setdefault(outcome.states[name].slots["cluster"].array.item(), []).append(name)
    assert len(clusters) == 2
    for names in clusters.values():
        mean = np.mean([role.personal(fetched, outcome.states[name]).flat for name in names], axis=0)
        np.testing.assert_allclose(outcome.personal(names[0]).flat, mean, rtol=1e-9, atol=1e-12)
