"""Every engine of the Torch learner must match a reference ``torch.optim`` loop."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Sequence

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Dense
from hansa.learners.optimizers import SGD, Adam, AdamW, Optimizer
from hansa.learners.schedules import Cosine, Exponential, StepDecay
from hansa.learners.torch import Torch
from tests.learners.torch_cohorts import (
    CLASSES,
    FEATURES,
    SIZES,
    TOLERANCE,
    check_against_reference,
    deep,
    make_cohort,
    make_keys,
    reference_fit,
)

BATCHED: tuple[str, ...] = ("sequential", "layerwise", "batched")


class Traced(nn.Module):
    """A dense chain that is not an ``nn.Sequential``."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.last = nn.Linear(FEATURES, 9), nn.Linear(9, 7, bias=False), nn.Linear(7, CLASSES)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = torch.relu(self.first(x.view(x.size(0), -1)))
        logits: torch.Tensor = self.last(torch.tanh(self.second(x)))
        return logits


class Conv(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.conv, self.norm, self.out = (
            nn.Conv2d(1, 3, 3, padding=1),
            nn.GroupNorm(1, 3),
            nn.Linear(3 * FEATURES, CLASSES),
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = torch.relu(self.norm(self.conv(x.reshape(-1, 1, 3, 4))))
        logits: torch.Tensor = self.out(x.flatten(1))
        return logits


def logistic() -> nn.Module:
    return nn.Linear(FEATURES, CLASSES)


def wide() -> nn.Module:  # only the middle layer is larger than its factors
    return nn.Sequential(nn.Linear(FEATURES, 128), nn.Tanh(), nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, CLASSES))


SGDS = [
    SGD(0.3),
    SGD(0.2, momentum=0.9),
    SGD(0.1, momentum=0.8, nesterov=True),
    SGD(0.2, weight_decay=0.1),
    SGD(0.1, momentum=0.9, nesterov=True, weight_decay=0.05, schedule=Exponential(0.7, over="steps")),
]
ADAMS: list[Optimizer] = [
    Adam(0.02),
    Adam(0.01, betas=(0.8, 0.9), weight_decay=0.1, schedule=Cosine(3, over="epochs")),
    AdamW(0.02, weight_decay=0.2),
]
LINEAR = np.random.default_rng(9).normal(scale=0.1, size=400).astype(np.float32)
WORKS = {
    "plain": LocalWork(),
    "epochs": LocalWork(epochs=3, lr_scale=0.5, round=2),
    "steps": LocalWork(steps=4, proximal=0.4),
    "full_batch": LocalWork(full_batch=True, epochs=2),
    "proximal": LocalWork(proximal=1.5, epochs=2),
}


def optimizer_id(optimizer: object) -> str:
    return repr(optimizer)[:60]


def optimizer_work_cases(optimizers: Sequence[Optimizer]) -> pytest.MarkDecorator:
    """Pair each optimizer with two kinds of ``LocalWork``; the second pair is marked slow."""
    cases = [
        pytest.param(
            optimizer,
            work,
            id=f"{optimizer_id(optimizer)}-{kind}",
            marks=[pytest.mark.slow] if (row - column) % len(WORKS) else [],
        )
        for row, optimizer in enumerate(optimizers)
        for column, (kind, work) in enumerate(WORKS.items())
        if (row - column) % len(WORKS) < 2
    ]
    return pytest.mark.parametrize(("optimizer", "work"), cases)


@pytest.mark.slow(
    except_for=[
        "SGD(learning_rate=0.1, momentum=0.8, nesterov=True, weight_d-steps",
        "SGD(learning_rate=0.3, momentum=0.0, nesterov=False, weight_-plain",
    ]
)
@optimizer_work_cases([*SGDS, *ADAMS])
def test_sequential_matches_reference(optimizer: Optimizer, work: LocalWork) -> None:
    check_against_reference(Torch(model=Traced, optimizer=optimizer, batch_size=10, engine="sequential"), work)


@pytest.mark.slow
@optimizer_work_cases(SGDS)
@pytest.mark.parametrize("model", [logistic, wide, Traced])
def test_layerwise_matches_reference(model: Callable[[], nn.Module], optimizer: SGD, work: LocalWork) -> None:
    check_against_reference(Torch(model=model, optimizer=optimizer, batch_size=10, engine="layerwise"), work)


@pytest.mark.slow
@optimizer_work_cases(SGDS)
@pytest.mark.parametrize("model", [logistic, Conv])
def test_batched_matches_reference(model: Callable[[], nn.Module], optimizer: SGD, work: LocalWork) -> None:
    check_against_reference(Torch(model=model, optimizer=optimizer, batch_size=10, engine="batched"), work)


@pytest.mark.slow(except_for=["100.0-batched", "None-sequential"])
@pytest.mark.parametrize("engine", ["sequential", "batched"])
@pytest.mark.parametrize("clip", [None, 0.05, 100.0])
def test_linear_term_and_clipping_match_reference(engine: str, clip: float | None) -> None:
    learner = Torch(model=logistic, optimizer=SGD(0.3, momentum=0.5), batch_size=4, max_grad_norm=clip, engine=engine)
    work = LocalWork(gradient_correction=LINEAR[: CLASSES * (FEATURES + 1)], proximal=0.2, epochs=2)
    check_against_reference(learner, work)


@pytest.mark.slow
def test_local_work_may_differ_by_party() -> None:
    datas, rngs = make_cohort(), make_keys(len(SIZES))
    works = [
        LocalWork(steps=1 + index, lr_scale=1.0 / (1 + index), proximal=0.1 * index, full_batch=index == 3)
        for index in range(len(SIZES))
    ]
    for engine in BATCHED:
        learner = Torch(model=deep, optimizer=SGD(0.4, momentum=0.5), batch_size=6, engine=engine)
        params = learner.init(Key.root(3), datas[0])
        updates = learner.fit_many(params, datas, works, rngs)
        for data, work, rng, update in zip(datas, works, rngs, updates, strict=True):
            delta, loss, steps = reference_fit(learner, params, data, work, rng)
            assert np.abs(update.delta.array - delta).max() <= TOLERANCE
            assert update.scalars == pytest.approx({"loss": loss, "steps": steps}, rel=1e-5)


def test_shared_and_separate_arrays_agree() -> None:
    shared = make_cohort()
    separate = [Examples(data.x.copy(), data.y.copy()) for data in shared]
    for engine in BATCHED:
        learner = Torch(model=logistic, batch_size=10, engine=engine)
        params = learner.init(Key.root(0), shared[0])
        work, rngs = [LocalWork()] * len(separate), make_keys(len(separate))
        for a, b in zip(
            learner.fit_many(params, shared, work, rngs), learner.fit_many(params, separate, work, rngs), strict=True
        ):
            assert np.array_equal(a.delta.array, b.delta.array)


def test_empty_party_returns_zero_update() -> None:
    datas = make_cohort()
    datas.insert(2, Examples(*datas[0].base, np.zeros(0, np.int64)))
    for engine in BATCHED:
        learner = Torch(model=logistic, batch_size=10, engine=engine)
        params = learner.init(Key.root(0), datas[0])
        updates = learner.fit_many(params, datas, [LocalWork()] * len(datas), make_keys(len(datas)))
        assert updates[2].weight == 0
        assert not updates[2].delta.array.any()
        assert all(update.weight > 0 for index, update in enumerate(updates) if index != 2)
        assert learner.fit(params, datas[2], LocalWork(), Key.root(1)).scalars == {"loss": 0.0, "steps": 0.0}


@pytest.mark.parametrize(("work", "optimizer"), [(LocalWork(epochs=2), SGD(0.3)), (LocalWork(proximal=0.5), SGDS[-1])])
def test_factored_updates_match_dense_rows(work: LocalWork, optimizer: SGD) -> None:
    updates = check_against_reference(Torch(model=wide, optimizer=optimizer, batch_size=10, engine="layerwise"), work)
    batches = {id(update.delta.rows): update.delta.rows for update in updates}
    for rows in batches.values():
        assert rows is not None
        eye = np.eye(rows.count)
        dense = Dense(np.stack([rows.weighted_sum(eye[index]) for index in range(rows.count)]))
        assert dense.matrix.dtype == rows.dtype
        sparse = np.array([0.0, *np.linspace(-1, 2, rows.count - 1)])
        for coefficients in (sparse, np.linspace(1, 3, rows.count), np.zeros(rows.count)):
            assert np.allclose(rows.weighted_sum(coefficients), coefficients @ dense.matrix, atol=1e-6)
        assert np.allclose(rows.norms(), dense.norms(), rtol=1e-5)
        assert np.allclose(rows.norms(17), dense.norms(17), rtol=1e-5)
        assert np.allclose(rows.gram(), dense.gram(), rtol=1e-4, atol=1e-6)
        assert np.allclose(np.sqrt(np.diag(rows.gram())), rows.norms(), rtol=1e-5)


@pytest.mark.parametrize("bias", [True, False])
@pytest.mark.parametrize("work", [LocalWork(), LocalWork(epochs=3), LocalWork(full_batch=True)])
def test_softmax_regression_matches_reference(bias: bool, work: LocalWork) -> None:
    optimizer = SGD(0.3, schedule=Exponential(0.7, over="steps"))
    learner = Torch(
        model=lambda: nn.Linear(FEATURES, CLASSES, bias), optimizer=optimizer, batch_size=10, engine="layerwise"
    )
    assert isinstance(check_against_reference(learner, work)[-1].delta.rows, Dense)


@pytest.mark.parametrize("model", [logistic, Traced])
@pytest.mark.parametrize("value", [np.nan, np.inf, 1e30])
def test_layerwise_flags_only_the_diverged_party(model: Callable[[], nn.Module], value: float) -> None:
    datas, learner = make_cohort(sizes=(18, 18, 18)), Torch(model=model, batch_size=10, engine="layerwise")
    params = learner.init(Key.root(0), datas[0])
    clean = learner.fit_many(params, datas, [LocalWork()] * 3, make_keys(3))
    datas[1].base[0][datas[1].rows] = value
    updates = learner.fit_many(params, datas, [LocalWork()] * 3, make_keys(3))
    plain_delta, _, _ = reference_fit(learner, params, datas[1], LocalWork(), make_keys(3)[1])
    is_bounded = np.abs(plain_delta).max() < 1e10  # a saturated tanh can absorb huge features
    assert [update.delta.finite() for update in updates] == [True, is_bounded, True]
    assert np.array_equal(updates[2].delta.array, clean[2].delta.array)


def test_float64_models_stay_float64_in_every_engine() -> None:
    datas = make_cohort(dtype=np.float64)
    for engine in BATCHED:
        learner = Torch(model=lambda: logistic().double(), batch_size=10, engine=engine)
        params = learner.init(Key.root(0), datas[0])
        update = learner.fit(params, datas[3], LocalWork(epochs=2), Key.root(1))
        assert params.layout.dtype == "float64"
        assert update.delta.array.dtype == np.float64
        delta, _, _ = reference_fit(learner, params, datas[3], LocalWork(epochs=2), Key.root(1))
        assert np.abs(update.delta.array - delta).max() < 1e-13


@pytest.mark.slow(except_for=["mse"])
@pytest.mark.parametrize("loss", ["mse", "l1", "huber", "bce_with_logits"])
def test_engines_agree_on_elementwise_losses(loss: str) -> None:
    generator = np.random.default_rng(4)
    y = generator.integers(0, 2, 40)
    x = generator.normal(size=(40, FEATURES)).astype(np.float32)
    datas = [Examples(x, y, np.arange(0, 18)), Examples(x, y, np.arange(18, 40))]
    deltas = []
    for engine in BATCHED:
        learner = Torch(
            model=lambda: nn.Sequential(nn.Linear(FEATURES, 5), nn.Softplus(), nn.Linear(5, 1)),
            loss=loss, batch_size=8, engine=engine,
        )  # fmt: skip
        params = learner.init(Key.root(0), datas[0])
        updates = learner.fit_many(params, datas, [LocalWork(epochs=3)] * 2, make_keys(2))
        deltas.append(np.stack([update.delta.array for update in updates]))
    assert np.abs(deltas[0]).max() > 1e-3
    assert np.abs(deltas[1] - deltas[0]).max() < 1e-6
    assert np.abs(deltas[2] - deltas[0]).max() < 1e-6


def test_layerwise_nll_matches_cross_entropy() -> None:
    datas = make_cohort()
    models = [
        (lambda: nn.Sequential(nn.Linear(FEATURES, CLASSES), nn.LogSoftmax(dim=1)), "nll"),
        (lambda: nn.Sequential(nn.Linear(FEATURES, CLASSES)), "cross_entropy"),
    ]
    deltas = []
    for model, loss in models:
        learner = Torch(model=model, loss=loss, batch_size=10, engine="layerwise")
        params = learner.init(Key.root(0), datas[0])
        deltas.append([u.delta.array for u in learner.fit_many(params, datas, [LocalWork()] * 7, make_keys(7))])
    for nll, cross_entropy in zip(*deltas, strict=True):
        assert np.abs(nll - cross_entropy).max() < 1e-6


def test_round_schedule_uses_round_index() -> None:
    learner = Torch(model=logistic, optimizer=SGD(0.3, schedule=StepDecay(5, 0.1)), batch_size=10, engine="layerwise")
    check_against_reference(learner, LocalWork(round=5))
    check_against_reference(learner, LocalWork(round=6))
    data = make_cohort()[3]
    params = learner.init(Key.root(0), data)
    norms = [learner.fit(params, data, LocalWork(round=r, steps=1), Key.root(0)).delta.norm() for r in (5, 6)]
    assert norms[0] == pytest.approx(10 * norms[1], rel=1e-4)


def test_drop_last_drops_short_batch_unless_only_one() -> None:
    datas = make_cohort()
    for engine in BATCHED:
        learner = Torch(model=logistic, batch_size=10, drop_last=True, engine=engine)
        params = learner.init(Key.root(0), datas[0])
        updates = learner.fit_many(params, datas, [LocalWork(epochs=2)] * 7, make_keys(7))
        assert [update.scalars["steps"] for update in updates] == [2, 2, 2, 2, 2, 4, 2]
        no_drop_learner = dataclasses.replace(learner, drop_last=False)
        without_drop = no_drop_learner.fit(params, datas[3], LocalWork(steps=1), make_keys(7)[3])
        with_drop = learner.fit(params, datas[3], LocalWork(steps=1), make_keys(7)[3])
        assert np.array_equal(without_drop.delta.array, with_drop.delta.array)


def test_reference_comparison_detects_small_difference() -> None:
    learner = Torch(model=logistic, batch_size=10, engine="sequential")
    params = learner.init(Key.root(3), make_cohort()[0])
    update = learner.fit(params, make_cohort()[3], LocalWork(), Key.root(1))
    perturbed, _, _ = reference_fit(learner, params, make_cohort()[3], LocalWork(lr_scale=1.001), Key.root(1))
    assert np.abs(update.delta.array - perturbed).max() > TOLERANCE * np.abs(perturbed).max()
    assert copy.deepcopy(learner) == learner
