"""FedEx-LoRA, FLoRA and HetLoRA: aggregation of adapters whose two factors are both trained."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, PlanError
from hansa.horizontal import TrainTask
from hansa.horizontal.engine.algorithm import ClientRound
from tests.horizontal.lora_model import SCALE, Adapted

RNG = np.random.default_rng(0)
DATA = hs.data.from_parties(
    {f"p{index}": (RNG.normal(size=(9 + 4 * index, 4)), np.arange(9 + 4 * index) % 3) for index in range(3)}
)
LEARNER = hs.learners.Torch(model=Adapted, batch_size=4, epochs=3, optimizer=hs.SGD(0.5))
LAYERS = ("body", "head")


def simulate(
    aggregation: Any = None, learner: Any = LEARNER, rounds: int = 3, kind: Any = hs.FedExLoRA, **settings: Any
) -> Any:
    factor = {} if kind is hs.HetLoRA else {"scale": SCALE}
    protocol = kind(rounds=rounds, cohort=3, **{**factor, **settings})
    plan = hs.Plan(protocol, learner, aggregation or hs.mean())
    return hs.simulate(plan, DATA, seed=2, record=("p0", "server"))


def effective_weight(params: Params, layer: str) -> Array:
    """Return a layer's effective weight, W + scale * B A."""
    parts = (params[f"{layer}.{name}.weight"].astype(np.float64) for name in ("base_layer", "lora_B", "lora_A"))
    base, b, a = parts
    weight: Array = base + SCALE * b @ a
    return weight


def models(run: Any) -> list[Params]:
    received = [message for _, message in run.view("p0").messages if isinstance(message, TrainTask)]
    return [*(task.params for task in received), run.params]


def test_effective_weight_is_mean_of_client_weights() -> None:
    run = simulate()
    history = models(run)
    for round, (model, after) in enumerate(pairwise(history), 1):
        sent = [
            message
            for _, message in run.view("server").messages
            if isinstance(message, Contribution) and message.round == round
        ]
        weights = [message.weight for message in sent]
        for layer in LAYERS:
            client_weights = []
            for message in sent:  # the client's model: the received base plus its trained adapter
                trained = model + message.delta.array
                trained[f"{layer}.base_layer.weight"][...] = model[f"{layer}.base_layer.weight"]
                client_weights.append(effective_weight(trained, layer))
            np.testing.assert_allclose(
                effective_weight(after, layer), np.average(client_weights, axis=0, weights=weights), atol=1e-5
            )
            plain = model + np.average([message.delta.array for message in sent], axis=0, weights=weights)
            assert np.allclose(after[f"{layer}.lora_A.weight"], plain[f"{layer}.lora_A.weight"], atol=1e-6)
    changes = [
        np.abs(history[-1][f"{layer}.base_layer.weight"] - history[0][f"{layer}.base_layer.weight"]).max()
        for layer in LAYERS
    ]
    assert min(changes) > 0.01  # the base absorbs the residual of averaging A and B separately


def test_low_rank_compression_is_lossless() -> None:
    compressed, uncompressed = simulate(hs.powersgd(4) | hs.mean(), rounds=1), simulate(rounds=1)
    np.testing.assert_allclose(compressed.params.flat, uncompressed.params.flat, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [hs.FedExLoRA, hs.FLoRA])
def test_secure_aggregation_gives_the_same_model(kind: Any) -> None:
    masked = simulate(hs.clip(100.0) | hs.secure_sum(), kind=kind)
    plaintext = simulate(hs.clip(100.0) | hs.mean(), kind=kind)
    np.testing.assert_allclose(masked.params.flat, plaintext.params.flat, atol=1e-4)


def test_invalid_model_or_scale_is_rejected() -> None:
    with pytest.raises(ConfigError, match="scale must be set"):
        simulate(scale=None)
    with pytest.raises(ConfigError, match=r"scale is 1.5, but the adapters of LoRA have alpha / rank = 2.0"):
        simulate(learner=replace(LEARNER, model=hs.learners.LoRA(base="hf:nowhere")))
    with pytest.raises(ConfigError, match="the model has no adapters"):
        simulate(learner=hs.learners.Softmax())
    with pytest.raises(ConfigError, match=r"FedExLoRA\.scale"):
        simulate(scale=-1.0)
    private = replace(LEARNER, dp_sgd=hs.learners.DPSGDConfig(noise_multiplier=1.0))
    with pytest.raises(PlanError, match="does not support with dp_sgd"):
        simulate(learner=private)


def test_heterogeneous_ranks_give_mean_of_products() -> None:
    run = simulate(kind=hs.FLoRA, ranks={"p0": 1})
    history = models(run)
    for round, (model, after) in enumerate(pairwise(history), 1):
        received = run.view("server").messages
        sent = {
            sender: message
            for sender, message in received
            if isinstance(message, Contribution) and message.round == round
        }
        for layer in LAYERS:
            name = f"{layer}.base_layer.weight"
            products = {sender: model.layout.views(message.delta.array)[name] for sender, message in sent.items()}
            ranks = {sender: int(np.linalg.matrix_rank(product, tol=1e-5)) for sender, product in products.items()}
            assert ranks == {"p0": 1, "p1": 2, "p2": 2}
            average = np.average([*products.values()], axis=0, weights=[message.weight for message in sent.values()])
            np.testing.assert_allclose(
                effective_weight(after, layer) - effective_weight(model, layer), average, atol=1e-5
            )
            assert not after[f"{layer}.lora_B.weight"].any()


@pytest.mark.parametrize("rank", [1, 2])
def test_merged_model_matches_trained_adapters(rank: int) -> None:
    data = DATA.shard(2).train
    first, key = LEARNER.init(Key.root(0), data), Key.root(3)
    algorithm = hs.FLoRA(rounds=1, cohort=1, scale=SCALE, ranks={"p2": rank}).algorithm(LEARNER)
    local = ClientRound(1, first, {}, {}, data=data, draw=lambda: key, party="p2")
    work = algorithm.work(local)
    update = LEARNER.fit(first, data, work, key)
    assert work.initial_params is not None
    trained = first.replaced(work.initial_params + update.delta.array)
    folded = first + algorithm.report(local, update)[0].delta.array
    logits = LEARNER.predict(trained, data.x)
    np.testing.assert_allclose(LEARNER.predict(folded, data.x), logits, atol=1e-5)
    assert np.abs(LEARNER.predict(first, data.x) - logits).max() > 0.1


@pytest.mark.slow
def test_equal_ranks_and_low_rank_compression_change_nothing() -> None:
    plain = simulate(kind=hs.FLoRA, rounds=1).params
    assert simulate(kind=hs.FLoRA, rounds=1, ranks={"p0": 2, "p2": 2}).params.equals(plain)
    compressed = simulate(hs.powersgd(2) | hs.mean(), kind=hs.FLoRA, rounds=1)
    np.testing.assert_allclose(compressed.params.flat, plain.flat, atol=1e-5)


def test_low_rank_adapters_are_zero_padded_and_weighted_by_norm() -> None:
    run = simulate(kind=hs.HetLoRA, ranks={"p0": 1}, rounds=2)
    history = models(run)
    for round, (model, after) in enumerate(pairwise(history), 1):
        received = run.view("server").messages
        sent = {
            sender: message
            for sender, message in received
            if isinstance(message, Contribution) and message.round == round
        }
        norms = {sender: message.scalars["norm"] for sender, message in sent.items()}
        client_models = {sender: model + message.delta.array / norms[sender] for sender, message in sent.items()}
        for sender, params in client_models.items():
            products = [params[f"{layer}.lora_B.weight"] @ params[f"{layer}.lora_A.weight"] for layer in LAYERS]
            assert np.sqrt(sum(np.square(product).sum() for product in products)) == pytest.approx(
                norms[sender], rel=1e-4
            )
            assert np.allclose(params["body.lora_A.weight"][1:], 0, atol=1e-6) == (sender == "p0")
        average = np.average([params.flat for params in client_models.values()], axis=0, weights=[*norms.values()])
        np.testing.assert_allclose(after.flat, average, atol=1e-5)


def test_hetlora_with_one_full_rank_client_matches_fedavg() -> None:
    data = hs.data.from_parties({"p0": (RNG.normal(size=(9, 4)), np.arange(9) % 3)})
    kinds = hs.HetLoRA(rounds=1, cohort=1, ranks={"p0": 2}), hs.FedAvg(rounds=1, cohort=1)
    actual, plain = (hs.simulate(hs.Plan(kind, LEARNER), data).params for kind in kinds)
    assert actual is not None and plain is not None
    np.testing.assert_allclose(actual.flat, plain.flat, atol=1e-5)


@pytest.mark.parametrize("kind", [hs.FLoRA, hs.HetLoRA])
def test_invalid_ranks_are_rejected(kind: Any) -> None:
    for ranks, pattern in (
        ({"p9": 1}, "the party 'p9' takes no part in the run"),
        ({"p0": 3}, "the rank of 'p0' is 3, and the model's adapters have 2"),
        ({"p0": 0}, "the rank of 'p0'"),
    ):
        with pytest.raises(ConfigError, match=pattern):
            simulate(kind=kind, ranks=ranks)
