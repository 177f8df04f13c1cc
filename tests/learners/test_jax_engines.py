"""The JAX learner's two engines: each equals a plain Optax loop, and the choice between them follows its rule."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest

pytest.importorskip("jax")
pytest.importorskip("flax")
import jax
import jax.numpy as jnp
import optax
from flax import linen

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import SGD, AdamW
from hansa.learners.jax import Jax, engines, looped, stepwise
from hansa.learners.jax.cohort import pack_cohort
from hansa.learners.jax.model import infer_structure, to_jax_keys
from hansa.learners.training.minibatches import minibatches

RNG = np.random.default_rng(3)
X = RNG.normal(size=(64, 4)).astype(np.float32)
Y = RNG.integers(0, 3, 64)
RATE = 0.1
PROXIMAL = 0.3
OPTIMIZERS = {
    "momentum": (SGD(RATE, momentum=0.9), optax.sgd(RATE, momentum=0.9)),
    "AdamW": (AdamW(RATE, eps=0.01, weight_decay=0.2), optax.adamw(RATE, eps=0.01, weight_decay=0.2)),
}

pytestmark = pytest.mark.slow


class Network(linen.Module):
    layer: str

    @linen.compact
    def __call__(self, x: Any, train: bool = False) -> Any:
        if self.layer == "convolution":
            x = linen.Conv(2, (3,))(x[:, :, None]).reshape(len(x), -1)
        elif self.layer == "batch_norm":
            x = linen.BatchNorm(use_running_average=not train, momentum=0.5)(x)
        elif self.layer == "dropout":
            x = linen.Dropout(0.5, deterministic=not train)(x)
        elif self.layer == "recurrent":
            x = linen.RNN(linen.SimpleCell(3))(x[:, :, None])[:, -1]
        return linen.Dense(3)(x)


def focal_loss(logits: Any, label: Any) -> Any:
    log_probability = jax.nn.log_softmax(logits)[label]
    return -(1 - jnp.exp(log_probability)) * log_probability


class PlainLoop:
    """An epoch in batches of 10, none of which is padded, with FedProx's term and SCAFFOLD's correction."""

    def __init__(self, module: Network, optimizer: Any, start: Any, correction: Any) -> None:
        self.module = module
        self.optimizer = optimizer
        self.start = start
        self.correction = correction

    def train(self, data: Examples, rng: Key) -> tuple[Any, float]:
        """Return the trained variables and the mean loss."""
        variables = self.start
        state = self.optimizer.init(variables["params"])
        weights = data.weights / data.weights.mean()
        order = rng.permutation(len(data), 0)

        loss_sum = 0.0
        for number, first in enumerate(range(0, len(data), 10)):
            rows = order[first : first + 10]
            key = jax.random.fold_in(to_jax_keys([rng])[0], number)
            variables, state, loss = self.take_step(variables, state, data.x[rows], data.y[rows], weights[rows], key)
            loss_sum += float(loss) * len(rows)

        return variables, loss_sum / len(data)

    @partial(jax.jit, static_argnums=0)
    def take_step(self, variables: Any, state: Any, x: Any, y: Any, weights: Any, key: Any) -> Any:
        def compute_loss(params: Any) -> Any:
            def apply(x: Any, key: Any) -> Any:
                current = variables | {"params": params}
                return self.module.apply(current, x, train=True, rngs={"dropout": key}, mutable=["batch_stats"])

            if self.module.layer == "dropout":  # each example has its own key
                logits, statistics = jax.vmap(apply)(x, jax.random.split(key, len(x)))
            else:
                logits, statistics = apply(x, key)
            return jnp.mean(weights * jax.vmap(focal_loss)(logits, y)), statistics

        def correct(grad: Any, value: Any, start: Any, correction: Any) -> Any:
            return grad + PROXIMAL * (value - start) + correction

        params = variables["params"]
        (loss, statistics), grads = jax.value_and_grad(compute_loss, has_aux=True)(params)
        grads = jax.tree.map(correct, grads, params, self.start["params"], self.correction["params"])
        updates, state = self.optimizer.update(grads, state, params)
        return {"params": optax.apply_updates(params, updates), **statistics}, state, loss


ENGINES = {
    "looped": lambda config, cohort, runners: looped.train(config, cohort, (9, 10)),
    "stepwise": partial(stepwise.train, loops_full_batches=False),
    "stepwise with loops": partial(stepwise.train, loops_full_batches=True),
}


@pytest.mark.parametrize(
    ("layer", "optimizer_name", "engine"),
    [
        ("convolution", "momentum", "stepwise"),
        ("batch_norm", "AdamW", "looped"),
        ("batch_norm", "momentum", "stepwise with loops"),
        ("dropout", "momentum", "looped"),
        ("dropout", "AdamW", "stepwise"),
        ("recurrent", "AdamW", "looped"),
    ],
)
def test_engines_equal_a_plain_loop(
    layer: str, optimizer_name: str, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engines, "train", ENGINES[engine])
    module = Network(layer)
    optimizer, plain_optimizer = OPTIMIZERS[optimizer_name]
    learner = Jax(model=lambda: module, loss=focal_loss, optimizer=optimizer, batch_size=10, training={"train": True})

    # Only a model without statistics can have its batches of 7 padded.
    rest = 9 if layer == "batch_norm" else 7
    weights = np.linspace(0.5, 2.0, len(X), dtype=np.float32)
    datas = [Examples(X, Y, np.arange(size) + size, weights=weights) for size in (rest, 20 + rest, 10)]
    rngs = [Key.root(party) for party in range(3)]
    start = learner.init(Key.root(0), datas[0])
    correction = np.linspace(-0.1, 0.1, start.size, dtype=np.float32)
    work = LocalWork(proximal=PROXIMAL, gradient_correction=correction)

    updates = learner.fit_many(start, datas, [work] * 3, rngs)

    loop = PlainLoop(module, plain_optimizer, learner.to_native(start), learner.to_native(start.replaced(correction)))
    for update, data, rng in zip(updates, datas, rngs, strict=True):
        variables, loss = loop.train(data, rng)
        trained = learner.to_native(start + update.delta.array)
        jax.tree.map(partial(np.testing.assert_allclose, atol=5e-6), trained, variables)
        assert update.scalars["loss"] == pytest.approx(loss, rel=1e-5)


def test_a_party_trains_alike_in_any_cohort() -> None:
    """Alone, the first party gets a pool of only its batches. The others change its pool, its padding and its position."""

    def apply(variables: Any, x: Any, rngs: Any = None, train: bool = False) -> Any:
        if train:
            x = x * jax.random.bernoulli(rngs["dropout"], 0.5, x.shape)
        return (x + x.mean(0)) @ variables["weight"]  # would mix the examples of a batch

    model = (lambda key, x: {"weight": jnp.zeros((4, 3))}, apply)
    learner = Jax(model=model, batch_size=5, training={"train": True})
    datas = [Examples(X, Y, weights=np.arange(64.0)), Examples(X[:30], Y[:30])]
    works = [LocalWork(steps=3), LocalWork(full_batch=True, epochs=2)]
    rngs = [Key.root(0), Key.root(1)]
    start = learner.init(Key.root(0), datas[0])

    with jax.threefry_partitionable(False):  # the keys from splitting would then depend on their number
        alone = learner.fit(start, datas[0], works[0], rngs[0])
        _, together = learner.fit_many(start, datas[::-1], works[::-1], rngs[::-1])

    assert alone.delta.array.any()
    np.testing.assert_allclose(together.delta.array, alone.delta.array, atol=1e-7)


def make_mlp(width: int) -> Any:
    return linen.Sequential([linen.Dense(width), linen.relu, linen.Dense(width), linen.relu, linen.Dense(3)])


@pytest.mark.parametrize(
    ("module", "sizes", "is_looped", "widths"),
    [
        pytest.param(make_mlp(8), [1, 33, 64], True, (32,), id="cheap padding"),
        pytest.param(make_mlp(400), [31, 64], True, (32,), id="little padding"),
        pytest.param(make_mlp(400), [2, 33, 64], True, (8, 16, 24, 32), id="costly padding"),
        pytest.param(make_mlp(2000), [32, 64], False, (32,), id="expensive steps"),
        pytest.param(Network("convolution"), [32, 64], False, (32,), id="convolution"),
        pytest.param(Network("batch_norm"), [40, 72], True, (8, 32), id="statistics and one partial batch"),
        pytest.param(Network("batch_norm"), [8, 9], True, None, id="statistics and two partial batches"),
    ],
)
def test_the_engine_follows_from_the_model_and_the_batches(
    module: Any, sizes: list[int], is_looped: bool, widths: tuple[int, ...] | None
) -> None:
    learner = Jax(model=lambda: module)
    layout = infer_structure(learner.resolved_model, X.shape[1:], X.dtype).layout
    start = np.zeros(layout.size, np.float32)
    config = learner._make_config(Params(start, layout), Examples(X, Y))

    datas = [Examples(X, Y, np.arange(size) % len(X)) for size in sizes]
    works = [LocalWork()] * len(sizes)
    schedules = [minibatches(size, works[0], batch_size=32, epochs=1, steps=None, drop_last=False) for size in sizes]
    cohort = pack_cohort(config, start, datas, works, [Key.root(0)] * len(sizes), schedules=schedules, batch_size=32)
    assert engines.should_loop(config, cohort) == is_looped
    assert engines.choose_loop_widths(config, cohort) == widths


def test_a_loss_of_shape_one_and_a_cohort_without_steps() -> None:
    model = (lambda key, x: {"weight": jnp.zeros(4)}, lambda variables, x: x @ variables["weight"][:, None])
    learner = Jax(model=model, loss=lambda output, target: (output - target) ** 2, optimizer=SGD(RATE), batch_size=64)
    data = Examples(X, X[:, 0])
    start = learner.init(Key.root(0), data)

    update = learner.fit(start, data, LocalWork(), Key.root(0))
    np.testing.assert_allclose(update.delta.array, RATE * 2 * X.T @ X[:, 0] / len(X), atol=1e-6)

    idle = learner.fit(start, data, LocalWork(steps=0), Key.root(0))
    assert not idle.delta.array.any() and idle.scalars == {"loss": 0.0, "steps": 0.0}
    with pytest.raises(ConfigError, match="no tensor 'wieght'"):
        learner.fit(start, data, LocalWork(trainable=frozenset({"wieght"})), Key.root(0))
