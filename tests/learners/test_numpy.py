"""The NumPy learners: the batched engine against the reference engine and PyTorch, and input validation."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.examples import Examples
from hansa.core.learner import BatchLearner, LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError, DataError
from hansa.learners.numpy import MLP, Linear, Softmax, optimizer_step, reference
from hansa.learners.numpy.training import TrainConfig
from hansa.learners.optimizers import SGD, Adam, AdamW, Optimizer
from hansa.learners.schedules import Cosine, StepDecay, Warmup

OPTIMIZERS: list[Optimizer] = [
    SGD(0.1),
    SGD(0.1, momentum=0.9),
    SGD(0.1, momentum=0.9, nesterov=True, weight_decay=0.01),
    SGD(0.1, schedule=StepDecay(1, 0.5, over="epochs")),
    SGD(0.1, schedule=Warmup(3, then=Cosine(9, over="steps"), over="steps")),
    Adam(0.05, weight_decay=0.01),
    AdamW(0.05, weight_decay=0.1),
]


def make_parties(sizes: Sequence[int], seed: int = 0, features: int = 5, classes: int = 3) -> list[Examples]:
    g = np.random.default_rng(seed)
    n = sum(sizes) + 4
    x, y = g.normal(size=(n, features)).astype(np.float32), g.integers(0, classes, n)
    y[0] = classes - 1
    rows, start = g.permutation(n), 0
    datas = []
    for size in sizes:
        datas.append(Examples(x, y, rows[start : start + size]))
        start += size
    return datas


def make_keys(count: int) -> list[Key]:
    return [Key.root(1).child("party", i) for i in range(count)]


def fit_deltas(
    learner: BatchLearner, params: Params, datas: Sequence[Examples], works: Sequence[LocalWork]
) -> np.ndarray:
    return np.stack([u.delta.array for u in learner.fit_many(params, datas, works, make_keys(len(datas)))])


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=str)
@pytest.mark.parametrize("make", [Softmax, MLP])
def test_batched_engine_matches_reference(make: type[Softmax] | type[MLP], optimizer: Optimizer) -> None:
    datas = make_parties([7, 1, 0, 12, 5, 12])
    learner = make(classes=3, optimizer=optimizer, batch_size=4, epochs=3, dtype="float64")
    params = learner.init(Key.root(0), datas[0])
    g = np.random.default_rng(5)
    params = params + g.normal(size=params.size) * 0.1
    works = [
        LocalWork(round=1),
        LocalWork(round=2, proximal=0.3, epochs=1),
        LocalWork(steps=2),
        LocalWork(steps=11, gradient_correction=g.normal(size=params.size), lr_scale=0.5),
        LocalWork(full_batch=True, proximal=1.0, gradient_correction=g.normal(size=params.size)),
        LocalWork(epochs=2),
    ]
    plain = dataclasses.replace(learner, engine="book")
    fast, slow = (engine.fit_many(params, datas, works, make_keys(6)) for engine in (learner, plain))
    for a, b in zip(fast, slow, strict=True):
        np.testing.assert_allclose(a.delta.array, b.delta.array, rtol=1e-9, atol=1e-12)
        assert a.scalars == pytest.approx(b.scalars, rel=1e-9)
        assert a.weight == b.weight
    assert [u.scalars["steps"] for u in fast] == [6, 1, 0, 11, 3, 6]
    assert not fast[2].delta.array.any()


@pytest.mark.parametrize("activation", ["relu", "tanh"])
@pytest.mark.parametrize("outputs", [1, 2])
def test_batched_regression_matches_reference(activation: str, outputs: int) -> None:
    g = np.random.default_rng(0)
    x, y = g.normal(size=(20, 3)), g.normal(size=(20, outputs))
    datas = [Examples(x[:7], y[:7]), Examples(x[7:8], y[7:8]), Examples(x[8:], y[8:])]
    for learner in (
        Linear(l2=0.1, batch_size=4, epochs=2, dtype="float64"),
        MLP((4, 3), activation=activation, loss="mse", batch_size=4, dtype="float64"),  # type: ignore[arg-type]
    ):
        params = learner.init(Key.root(0), datas[0])
        plain = dataclasses.replace(learner, engine="book")
        works = [LocalWork()] * 3
        np.testing.assert_allclose(
            fit_deltas(learner, params, datas, works), fit_deltas(plain, params, datas, works), rtol=1e-9, atol=1e-12
        )


@pytest.mark.slow
@given(
    st.lists(st.integers(0, 9), min_size=1, max_size=6),
    st.integers(1, 5),
    st.lists(st.one_of(st.none(), st.integers(0, 7)), min_size=6, max_size=6),
)
def test_fit_many_matches_fit(sizes: list[int], batch: int, steps: list[int | None]) -> None:
    datas = make_parties(sizes)
    learner = Softmax(classes=3, batch_size=batch, optimizer=SGD(0.1, momentum=0.5), epochs=2)
    params = learner.init(Key.root(0), datas[0])
    works = [LocalWork(steps=s) for s in steps[: len(sizes)]]
    many = learner.fit_many(params, datas, works, make_keys(len(sizes)))
    for update, data, work, key in zip(many, datas, works, make_keys(len(sizes)), strict=True):
        single = learner.fit(params, data, work, key)
        np.testing.assert_allclose(update.delta.array, single.delta.array, rtol=1e-5, atol=1e-6)
        assert update.scalars == pytest.approx(single.scalars, rel=1e-5)
        assert update.weight == single.weight == len(data)


def test_fit_many_is_deterministic() -> None:
    datas = make_parties([7, 3, 12])
    learner = MLP(classes=3, batch_size=4)
    params = learner.init(Key.root(0), datas[0])
    works = [LocalWork()] * 3
    assert fit_deltas(learner, params, datas, works).tobytes() == fit_deltas(learner, params, datas, works).tobytes()


def test_shared_and_separate_arrays_agree() -> None:
    datas = make_parties([7, 3, 12])
    separate = [Examples(d.x, d.y) for d in datas]
    learner = Softmax(classes=3, batch_size=4)
    params = learner.init(Key.root(0), datas[0])
    works = [LocalWork()] * 3
    np.testing.assert_array_equal(
        fit_deltas(learner, params, datas, works), fit_deltas(learner, params, separate, works)
    )
    assert learner.evaluate_many(params, datas) == learner.evaluate_many(params, separate)


@pytest.mark.parametrize("network", [(4, 3), (4, 5, 3), (4, 5, 2, 3)], ids=str)
@pytest.mark.parametrize("loss", ["cross_entropy", "mse"])
def test_reference_gradient_matches_finite_differences(network: tuple[int, ...], loss: str) -> None:
    from hansa.learners.numpy.network import Network

    shape = Network(network, "tanh", loss, 0.2)  # type: ignore[arg-type]
    g = np.random.default_rng(1)
    layout = shape.layout("float64")
    params = Params(g.normal(size=layout.size), layout)
    x = g.normal(size=(6, 4))
    y = g.integers(0, 3, 6) if loss == "cross_entropy" else g.normal(size=(6, 3))

    def objective(flat: np.ndarray) -> float:
        at = params.replaced(flat)
        losses, _ = reference.value_and_gradient(shape, at, x, y)
        weights = [t for name, t in at.tensors().items() if name.endswith("weight")]
        return float(losses.mean() + 0.1 * sum(float((w**2).sum()) for w in weights))

    _, gradient = reference.value_and_gradient(shape, params, x, y)
    for index in range(layout.size):
        perturbation = np.zeros(layout.size)
        perturbation[index] = 1e-6
        numeric = (objective(params.flat + perturbation) - objective(params.flat - perturbation)) / 2e-6
        assert gradient[index] == pytest.approx(numeric, abs=1e-7)


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=str)
def test_optimizer_step_matches_torch(optimizer: Optimizer) -> None:
    torch = pytest.importorskip("torch")
    g = np.random.default_rng(0)
    start, grads = g.normal(size=5), g.normal(size=(6, 5))
    w = torch.tensor(start, requires_grad=True)
    if isinstance(optimizer, SGD):
        torch_optimizer = torch.optim.SGD(
            [w], 0.1, optimizer.momentum, nesterov=optimizer.nesterov, weight_decay=optimizer.weight_decay
        )
    else:
        kind = torch.optim.Adam if isinstance(optimizer, Adam) else torch.optim.AdamW
        torch_optimizer = kind([w], 0.1, optimizer.betas, optimizer.eps, optimizer.weight_decay)
    weights = start[None].copy()
    state = optimizer_step.start(optimizer, weights)
    for index, grad in enumerate(grads):
        w.grad = torch.tensor(grad)
        torch_optimizer.step()
        optimizer_step.step(optimizer, weights, grad[None].copy(), state, 0.1, index)
    np.testing.assert_allclose(weights[0], w.detach().numpy(), rtol=1e-10)


def test_full_batch_step_matches_closed_form() -> None:
    x, y = np.array([[1.0, 2.0], [3.0, 4.0]]), np.array([1.0, -1.0])
    learner = Linear(optimizer=SGD(0.5), dtype="float64")
    data = Examples(x, y)
    update = learner.fit(learner.init(Key.root(0), data), data, LocalWork(full_batch=True, steps=1), Key.root(0))
    np.testing.assert_allclose(update.delta.array, [-0.5 * 2.0, -0.5 * 2.0, 0.0])
    assert update.scalars == {"loss": 1.0, "steps": 1.0}


def test_images_are_flattened_and_integers_accepted() -> None:
    g = np.random.default_rng(0)
    x = g.integers(0, 255, size=(12, 2, 3), dtype=np.uint8)
    data = Examples(x, np.arange(12) % 3)
    learner = Softmax(optimizer=SGD(0.001))
    params = learner.init(Key.root(0), data)
    assert params["weight"].shape == (3, 6)
    flat = Examples(x.reshape(12, 6).astype(np.float32), data.y)
    from_images, from_flat = (learner.fit(params, d, LocalWork(), Key.root(0)).delta.array for d in (data, flat))
    np.testing.assert_array_equal(from_images, from_flat)


def test_class_count_is_inferred_from_base_arrays() -> None:
    x, y = np.zeros((4, 2)), np.array([0, 1, 1, 6])
    assert Softmax().init(Key.root(0), Examples(x, y, np.array([0, 1])))["bias"].shape == (7,)


def test_init_depends_only_on_key() -> None:
    data = make_parties([5])[0]
    first, same, other = (MLP().init(Key.root(seed), data).flat for seed in (0, 0, 1))
    assert first.tobytes() == same.tobytes() != other.tobytes()


def test_loss_and_accuracy_are_per_example_means() -> None:
    datas = make_parties([7, 3, 12])
    learner = Softmax(classes=3, dtype="float64")
    params = learner.init(Key.root(0), datas[0]) + np.random.default_rng(0).normal(size=18)
    for data, metrics in zip(datas, learner.evaluate_many(params, datas), strict=True):
        z = data.x.astype(np.float64) @ params["weight"].T + params["bias"]
        p = np.exp(z) / np.exp(z).sum(1, keepdims=True)
        assert metrics["accuracy"] == pytest.approx(np.mean(z.argmax(1) == data.y))
        assert metrics["loss"] == pytest.approx(-np.mean(np.log(p[np.arange(len(data)), data.y])))
        assert learner.evaluate(params, data) == pytest.approx(metrics)


def test_fit_and_evaluate_do_not_mutate_inputs() -> None:
    data = make_parties([9])[0]
    learner = MLP(classes=3, optimizer=SGD(0.1, momentum=0.9))
    params = learner.init(Key.root(0), data)
    before = params.flat.copy(), data.base[0].copy(), data.base[1].copy()
    learner.fit(params, data, LocalWork(proximal=1.0), Key.root(0))
    learner.evaluate(params, data)
    for old, new in zip(before, (params.flat, *data.base), strict=True):
        assert old.tobytes() == new.tobytes()


BAD = [
    (np.ones((3, 2)), np.array([0, 1, 3]), "label 3"),
    (np.ones((3, 2)), np.array([0, -1, 2]), "label -1"),
    (np.ones((3, 2)), np.array([0, 0.5, 2]), "label 0.5"),
    (np.ones((3, 2)), np.array([0, np.nan, 2]), "label nan"),
    (np.ones((3, 2)), np.array(["a", "b", "c"]), "class indices"),
    (np.ones((3, 2)), np.zeros((3, 2), int), "class indices"),
    (np.ones((3, 3)), np.array([0, 1, 2]), "2 features but the examples have 3"),
    (np.array([[1, 1], [np.nan, 1], [1, 1]]), np.array([0, 1, 2]), "feature 0 of example 1"),
    (np.array([[1, 1], [1, 1], [1, np.inf]]), np.array([0, 1, 2]), "feature 1 of example 2"),
    (np.array([["a", "b"]] * 3), np.array([0, 1, 2]), "numeric features"),
]


@pytest.mark.parametrize(("x", "y", "message"), BAD, ids=[b[2] for b in BAD])
@pytest.mark.parametrize("engine", ["batched", "book"])
@pytest.mark.filterwarnings("ignore:invalid value")
def test_invalid_examples_are_rejected(x: np.ndarray, y: np.ndarray, message: str, engine: str) -> None:
    good = Examples(np.ones((3, 2)), np.array([0, 1, 2]))
    for learner in (Softmax(classes=3, engine=engine), MLP(classes=3, activation="tanh", engine=engine)):  # type: ignore[arg-type]
        params = learner.init(Key.root(0), good)
        bad = Examples(x, y)
        with pytest.raises(DataError, match=message):
            learner.fit_many(params, [good, bad], [LocalWork()] * 2, make_keys(2))
        with pytest.raises(DataError, match=message):
            learner.evaluate(params, bad)


def test_invalid_regression_targets_are_rejected() -> None:
    learner = Linear()
    good = Examples(np.ones((2, 1)), np.ones(2))
    params = learner.init(Key.root(0), good)
    for y, message in (
        (np.ones((2, 2)), r"targets of shape \(n, 1\)"),
        (np.array([1, np.nan]), "target 0 of example 1"),
    ):
        with pytest.raises(DataError, match=message):
            learner.fit(params, Examples(np.ones((2, 1)), y), LocalWork(), Key.root(0))


def test_evaluate_rejects_empty_data() -> None:
    data = make_parties([3, 0])
    learner = Softmax(classes=3)
    with pytest.raises(DataError, match="no examples"):
        learner.evaluate(learner.init(Key.root(0), data[0]), data[1])


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Softmax(classes=1), "Softmax.classes"),
        (lambda: Softmax(batch_size=0), "batch_size"),
        (lambda: Softmax(batch_size=True), "batch_size"),
        (lambda: Softmax(epochs=0), "epochs"),
        (lambda: Softmax(epochs=1.5), "epochs"),  # type: ignore[arg-type]
        (lambda: Softmax(l2=-1.0), "l2"),
        (lambda: Softmax(optimizer=0.1), "SGD, Adam or AdamW"),  # type: ignore[arg-type]
        (lambda: Softmax(engine="bok"), "did you mean 'book'"),  # type: ignore[arg-type]
        (lambda: Linear(dtype="float16"), "dtype"),  # type: ignore[arg-type]
        (lambda: MLP(hidden=()), "hidden"),
        (lambda: MLP(hidden=(0,)), "hidden"),
        (lambda: MLP(activation="rleu"), "did you mean 'relu'"),  # type: ignore[arg-type]
        (lambda: MLP(loss="mse", classes=3), "MLP.classes does not apply"),
    ],
)
def test_invalid_settings_are_rejected(make: object, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make()  # type: ignore[operator]


def test_mismatched_parameters_are_rejected() -> None:
    data = make_parties([5])[0]
    params = MLP(hidden=(4,)).init(Key.root(0), data)
    for learner, foreign in (
        (Softmax(), params),
        (MLP(hidden=(5,)), params),
        (MLP(hidden=(4, 4)), params),
        (Softmax(), Params.of({"weight": np.zeros((3, 4, 5)), "bias": np.zeros(3)})),
        (Softmax(), Params.of({})),
    ):
        with pytest.raises(ConfigError, match="parameters do not match"):
            learner.fit(foreign, data, LocalWork(), Key.root(0))
        with pytest.raises(ConfigError, match="parameters do not match"):
            learner.evaluate(foreign, data)


def test_linear_term_of_wrong_size_is_rejected() -> None:
    data = make_parties([5])[0]
    for engine in ("batched", "book"):
        learner = Softmax(engine=engine)
        with pytest.raises(ConfigError, match="linear term"):
            learner.fit(learner.init(Key.root(0), data), data, LocalWork(gradient_correction=np.zeros(1)), Key.root(0))


def test_learner_has_value_semantics() -> None:
    assert dataclasses.is_dataclass(TrainConfig)
    assert Softmax(3) == Softmax(3)
    assert isinstance(Softmax(), BatchLearner)
