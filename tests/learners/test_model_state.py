"""Flags, counts, index tables and masks under privacy stages, in other protocols and frameworks, and in earlier models.

``tests/generated/test_model_state.py`` compares the ways to train a PyTorch module with a plain loop.
"""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hansa as hs
from hansa import client
from hansa.artifacts import model_file
from hansa.core.encoded_tensors import decode_tensors, omit_buffers
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from tests.generated import stateful_models
from tests.generated.stateful_models import EPOCHS, RATE, WIDTH, Net, make_parties, train_alone, train_federated
from tests.learners.script.in_thread import simulate_script

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*(quantization|quant_min|reduce_range)")]

PARTIES = make_parties(0)
DATA = Examples(*PARTIES["a"])
EVERYONE = hs.FedAvg(rounds=3, cohort=3, quorum=1.0)
SLIGHT_NOISE = hs.clip(10.0) | hs.mean(weights="uniform") | hs.gaussian(1e-7)


def make_learner(model, **settings):
    return hs.learners.Torch(model=model, optimizer=hs.SGD(RATE), batch_size=64, epochs=EPOCHS, **settings)


def simulate(learner, protocol=EVERYONE, aggregation=None, parties=PARTIES, **options):
    plan = hs.Plan(protocol, learner, aggregation=aggregation or hs.mean())
    return hs.simulate(plan, hs.data.from_parties(parties, test=0), progress=False, **options)


def with_buffer(value, change=None):
    """Return a linear model with a buffer ``extra``, which each training step passes to ``change``."""
    model = nn.Linear(WIDTH, 3)
    model.register_buffer("extra", value.clone())
    if change is not None:
        model.register_forward_hook(lambda layer, x, y: (layer.training and change(layer.extra, x[0]), y)[1])
    return model


def test_disagreeing_parties_give_the_rounded_mean_and_a_note():
    run = simulate(make_learner(partial(with_buffer, torch.tensor(0), lambda extra, x: extra.fill_(len(x)))))
    assert run.model().extra == round((12**2 + 20**2 + 31**2) / 63)
    assert "model state: training changes 'extra'" in str(run)


def test_constant_entries_get_no_note():
    assert "model state" not in str(simulate(make_learner(partial(Net, "index_table", "causal_mask"))))


def test_noise_lets_no_change_through_and_each_party_carries_its_own():
    initial = Net("boolean_flag", "step_count", "causal_mask")
    twins = dict.fromkeys("abc", PARTIES["a"])
    run = simulate(make_learner(initial), aggregation=SLIGHT_NOISE, parties=twins)

    seen = run.model()
    assert (seen.layers[0].ready, seen.layers[1].steps) == (False, 0)
    assert "the aggregation cannot protect changes of" in str(run)

    expected = train_federated(copy.deepcopy(initial), twins, rounds=3)
    torch.testing.assert_close(dict(seen.named_parameters()), dict(expected.named_parameters()), rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(
    ("protocol", "aggregation"),
    [
        (hs.FedProx(mu=0.1, rounds=2, cohort=3), None),
        (hs.Scaffold(rounds=2, cohort=3), None),
        (hs.FedAdam(rounds=2, cohort=3), None),
        (hs.FedSAM(rounds=2, cohort=3), None),
        (hs.Ditto(rounds=2, cohort=3), None),
        (hs.IFCA(clusters=2, rounds=2, cohort=3), None),
        (hs.FedBuff(rounds=2, concurrency=3, buffer_size=2), None),
        (EVERYONE, hs.quantize(4) | hs.mean()),
        (EVERYONE, hs.median()),
    ],
    ids=lambda value: type(value).__name__,
)
def test_constant_entries_stay_exact(protocol, aggregation):
    initial = Net("index_table", "causal_mask")
    seen = simulate(make_learner(initial), protocol, aggregation).model()
    torch.testing.assert_close(dict(seen.named_buffers()), dict(initial.named_buffers()), rtol=0, atol=0)
    assert not torch.equal(seen.last.weight, initial.last.weight)


def test_fast_engine_keeps_a_model_with_a_constant_mask(monkeypatch):
    monkeypatch.setattr("hansa.learners.torch.training.fit_sequential", None)
    run = simulate(make_learner(partial(Net, "boolean_mask", "causal_mask"), engine="batched"))
    assert run.model().layers[0].keep.sum() == 4


def test_quantization_per_channel_equals_a_plain_loop(monkeypatch):
    monkeypatch.setitem(stateful_models.LAYERS, "per_channel", partial(stateful_models.make_quantized, "x86"))
    initial = Net("per_channel")
    alone = {"a": PARTIES["a"]}
    seen = simulate(make_learner(copy.deepcopy(initial)), hs.FedAvg(rounds=3, cohort=1), parties=alone).model()

    for _ in range(3):
        train_alone(initial, [tuple(map(torch.tensor, PARTIES["a"]))])
    torch.testing.assert_close(seen.state_dict(), initial.state_dict(), rtol=1e-3, atol=1e-5)


def test_half_precision_model_counts_beyond_its_own_precision():
    model = with_buffer(torch.tensor(1001), lambda extra, x: extra.add_(1)).bfloat16()
    assert simulate(make_learner(model)).model().extra == 1001 + 3 * EPOCHS


def test_change_that_cannot_be_exchanged_is_an_error_and_a_role_resolves_it():
    model = partial(with_buffer, torch.tensor(2**40), lambda extra, x: extra.add_(1))
    learner = make_learner(model)
    with pytest.raises(ConfigError, match=r"changes the buffer 'extra' .* cannot be exchanged"):
        learner.fit(learner.init(Key.root(0), DATA), DATA, LocalWork(), Key.root(1))

    assert simulate(make_learner(model, roles={"extra": "counter"})).model().state_dict()["extra"] == 2**40


@pytest.mark.parametrize(
    "value", [torch.eye(3).to_sparse(), torch.ones(2, dtype=torch.complex64)], ids=["sparse", "complex"]
)
def test_constant_of_another_kind_stays_with_the_module(value):
    run = simulate(make_learner(partial(with_buffer, value)))
    assert run.params.layout.names == ("weight", "bias")
    torch.testing.assert_close(run.model().extra, value)


@pytest.mark.parametrize("layer", ["boolean_mask", "causal_mask"])
def test_role_constant_stops_sending_a_mask(layer):
    run = simulate(make_learner(partial(Net, layer), roles={"layers.0.[km]*": "constant"}))
    assert not run.params.layout.buffers
    Net(layer).load_state_dict(run.model().state_dict(), strict=True)


def test_model_of_an_earlier_release_continues_with_the_table_that_its_parties_built(tmp_path):
    def build():
        model = nn.Linear(WIDTH, 3)
        model.register_buffer("order", torch.randperm(WIDTH))
        model.register_forward_pre_hook(lambda layer, x: x[0][:, layer.order])
        return model

    learner = make_learner(build)
    earlier = omit_buffers(learner.init(Key.root(0), DATA), ["order"])
    model_file.write(tmp_path / "earlier.safetensors", earlier, learner)

    run = simulate(learner, inputs={"model": tmp_path / "earlier.safetensors"})
    assert torch.equal(run.model().order, load_file(tmp_path / "earlier.safetensors")["order"])


def test_run_continues_from_its_own_file(tmp_path):
    learner = make_learner(partial(Net, "step_count", "causal_mask", "index_table"))
    first = simulate(learner)
    model_file.write(tmp_path / "first.safetensors", first.params, learner)

    second = simulate(learner, inputs={"model": tmp_path / "first.safetensors"}).model()
    assert second.layers[0].steps == 6 * EPOCHS
    assert torch.equal(second.layers[2].order, first.model().layers[2].order)


def test_scripts_share_large_random_seeds_and_their_file_has_tied_weights(tmp_path):
    def build():
        model = with_buffer(torch.tensor(np.random.default_rng().integers(2**50, size=3)))
        model.tied = model.weight
        return model

    initial = build()
    seen = []

    def script(party):
        model = build()
        for _ in client.rounds(model):
            seen.append(model.extra.clone())
            client.send(model, examples=1)

    run = simulate_script(
        script, hs.FedAvg(rounds=1, cohort=2), lambda: initial, tmp_path, ("a", "b")
    ).raise_if_failed()
    assert [torch.equal(seeds, initial.extra) for seeds in seen] == [True, True]

    model_file.write(tmp_path / "model.safetensors", run.params, run.plan.learner)
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(initial.state_dict()))


def test_script_may_send_differences_of_flags_and_infinities(tmp_path):
    initial = Net("boolean_flag", "step_count", "causal_mask")

    def script(party):
        model = copy.deepcopy(initial)
        while client.is_running():
            start = client.receive().params
            model.load_state_dict(start)
            train_alone(model, [tuple(map(torch.tensor, PARTIES["a"]))])
            changes = {
                name: value ^ start[name] if value.dtype == torch.bool else value - start[name]
                for name, value in model.state_dict().items()
            }
            client.send(client.FLModel("DIFF", changes))

    run = simulate_script(script, hs.FedAvg(rounds=3, cohort=1), lambda: initial, tmp_path).raise_if_failed()
    seen = {name: torch.tensor(value) for name, value in decode_tensors(run.params).items()}
    torch.testing.assert_close(seen, dict(train_federated(initial, {"a": PARTIES["a"]}, rounds=3).state_dict()))


def make_keras_model():
    import keras

    class Stateful(keras.layers.Layer):
        def build(self, shape):
            def add(name, value):
                initializer = lambda *_, **__: value  # noqa: E731
                return self.add_weight(value.shape, initializer, str(value.dtype), trainable=False, name=name)

            self.order = add("order", np.random.default_rng().permutation(WIDTH).astype(np.int32))
            self.mask = add("mask", np.where(np.arange(WIDTH) < 4, 0, -np.inf).astype(np.float32))
            self.steps = add("steps", np.zeros((), np.int32))

        def call(self, x, training=False):
            if training:
                self.steps.assign(self.steps + 1)
            scale = keras.ops.cast(self.steps, "float32") / 4
            return scale * keras.ops.take(x, self.order, axis=1) * keras.ops.exp(self.mask)

    model = keras.Sequential([keras.Input((WIDTH,)), Stateful(), keras.layers.Dense(3, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(RATE), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model


def test_keras_equals_its_own_fit_and_its_file_has_every_weight(tmp_path):
    pytest.importorskip("keras")
    learner = hs.learners.Keras(model=make_keras_model, batch_size=64, epochs=EPOCHS)
    run = simulate(learner, parties=dict.fromkeys("abc", PARTIES["a"]))
    seen = run.model()

    expected = make_keras_model()
    expected.layers[0].order.assign(seen.layers[0].order.numpy())
    expected.fit(*PARTIES["a"], batch_size=64, epochs=3 * EPOCHS, verbose=0)
    for left, right in zip(seen.get_weights(), expected.get_weights(), strict=True):
        np.testing.assert_allclose(left, right, rtol=1e-4, atol=1e-6)

    model_file.write(tmp_path / "model.safetensors", run.params, learner)
    assert len(load_file(tmp_path / "model.safetensors")) == len(expected.weights)


def test_jax_names_the_learner_for_a_keras_model_that_counts():
    pytest.importorskip("keras")
    learner = hs.learners.Jax(model=make_keras_model)
    with pytest.raises(ConfigError, match=r"updates .*steps.* only the learner Keras"):
        learner.init(Key.root(0), DATA)


def test_flax_equals_a_plain_loop():
    linen = pytest.importorskip("flax.linen")
    import jax
    import jax.numpy as jnp

    class Stateful(linen.Module):
        @linen.compact
        def __call__(self, x, train=False):
            order = self.variable("state", "order", lambda: jax.random.permutation(self.make_rng("params"), WIDTH))
            mask = self.variable("state", "mask", lambda: jnp.where(jnp.arange(WIDTH) < 4, 0.0, -jnp.inf))
            steps = self.variable("state", "steps", lambda: jnp.zeros((), jnp.int32))
            if train:
                steps.value += 1
            return linen.Dense(3)(steps.value / 4 * x[:, order.value] * jnp.exp(mask.value))

    learner = hs.learners.Jax(model=Stateful, optimizer=hs.SGD(RATE), batch_size=64, training={"train": True})
    params = learner.init(Key.root(0), DATA)
    expected = jax.tree.map(jnp.asarray, learner.to_native(params))

    def compute_loss(weights, state):
        logits, changed = Stateful().apply({"params": weights, "state": state}, DATA.x, train=True, mutable=["state"])
        return -jax.nn.log_softmax(logits)[jnp.arange(len(DATA)), DATA.y].mean(), changed["state"]

    for _ in range(3):
        params += learner.fit(params, DATA, LocalWork(), Key.root(1)).delta.array
        gradients, state = jax.grad(compute_loss, has_aux=True)(expected["params"], expected["state"])
        weights = jax.tree.map(lambda weight, gradient: weight - RATE * gradient, expected["params"], gradients)
        expected = {"params": weights, "state": state}

    assert expected["state"]["steps"] == 3
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6), learner.to_native(params), expected)
    assert np.isfinite(learner.gradient(params, DATA)).all()
