"""The layerwise engine must equal the sequential one, or decline the model with a reason."""

from dataclasses import replace

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
import torch.nn.functional as F
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Dense
from hansa.learners.optimizers import SGD
from hansa.learners.schedules import Exponential
from hansa.learners.torch import Torch
from hansa.learners.torch.accelerators.layerwise import engine, winograd
from tests.learners.engine_checks import forbid_fallbacks, record_fallbacks

SHAPE, CLASSES, SIZES = (2, 9, 10), 3, (7, 1, 8, 5, 8)


class Residual(nn.Module):
    """A custom forward with a skip connection, a view, functional dropout, a constant and in-place operations."""

    def __init__(self):
        super().__init__()
        self.stem, self.block = nn.Conv2d(2, 4, 3, padding=1), nn.Conv2d(4, 4, 3, padding="same", bias=False)
        self.norm, self.hidden, self.head = nn.GroupNorm(2, 4), nn.Linear(80, 40), nn.Linear(40, CLASSES)
        self.mean = torch.tensor([0.1, -0.2]).view(2, 1, 1)

    def forward(self, x):
        x = F.relu(self.stem(x - self.mean), inplace=True)
        x = F.max_pool2d(F.relu(x + self.norm(self.block(x)).tanh()), 2)
        x = F.dropout(x, 0.3, self.training).view(x.size(0), -1)
        return self.head(F.dropout(self.hidden(x).relu_(), 0.5, training=self.training))


def cnn():
    return nn.Sequential(
        nn.Conv2d(2, 24, 3, padding=1), nn.ReLU(), nn.Conv2d(24, 40, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.25),
        nn.Flatten(), nn.Linear(480, 32), nn.ReLU(), nn.Dropout(0.5), nn.Linear(32, CLASSES),
    )  # fmt: skip


def strided():
    return nn.Sequential(
        nn.Conv2d(2, 3, (2, 3), stride=(1, 2), padding=(1, 0)), nn.GELU(), nn.Dropout2d(0.3),
        nn.Conv2d(3, 5, 3, stride=2, padding=2, dilation=2), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(5, CLASSES),
    )  # fmt: skip


def tokens():
    return nn.Sequential(
        nn.Dropout(0.1), nn.LayerNorm(10), nn.Linear(10, 6), nn.SiLU(), nn.LayerNorm((9, 6), bias=False), nn.Flatten(),
        nn.Linear(108, CLASSES, bias=False),
    )  # fmt: skip


def make_parties(sizes=SIZES, channels_last=False):
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(sum(sizes), *SHAPE)), rng.integers(0, CLASSES, sum(sizes))
    if channels_last:
        x = np.ascontiguousarray(x.transpose(0, 2, 3, 1)).transpose(0, 3, 1, 2)
    return [Examples(x, y, rows) for rows in np.split(np.arange(len(x)), np.cumsum(sizes)[:-1])]


def make_learner(model, **settings):
    module = torch.random.fork_rng([])(model)().double()
    return Torch(model=module, batch_size=4, engine="layerwise", **settings)


def fit(learner, datas, works=None):
    params = learner.init(Key.root(0), datas[0])
    return learner.fit_many(params, datas, works or [LocalWork()] * len(datas), [*map(Key.root, range(len(datas)))])


@forbid_fallbacks()
def check_against_sequential(learner, datas, works=None, tolerance=1e-10):
    updates = fit(learner, datas, works)
    for actual, expected in zip(updates, fit(replace(learner, engine="sequential"), datas, works), strict=True):
        delta = expected.delta.array
        assert np.abs(actual.delta.array - delta).max() <= tolerance * np.abs(delta).max()
        assert actual.scalars == pytest.approx(expected.scalars, rel=tolerance)
        assert actual.weight == expected.weight
    return updates


@pytest.mark.slow(except_for=["cnn"])
@pytest.mark.parametrize("model", [cnn, Residual, strided, tokens])
def test_matches_sequential_with_unequal_parties_and_dropout(model):
    state = torch.get_rng_state()
    check_against_sequential(make_learner(model), make_parties())
    assert torch.equal(state, torch.get_rng_state())


@pytest.mark.slow
@pytest.mark.parametrize(
    "sgd",
    [
        SGD(0.1, momentum=0.9),
        SGD(0.1, momentum=0.8, nesterov=True, weight_decay=0.1, schedule=Exponential(0.7, over="steps")),
    ],
)
def test_matches_sequential_with_momentum_and_per_party_work(sgd):
    works = [LocalWork(steps=3 + i % 2, lr_scale=1 / (1 + i), proximal=0.2 * i) for i in range(len(SIZES))]
    updates = check_against_sequential(make_learner(Residual, optimizer=sgd), make_parties(), works)
    rows = updates[0].delta.rows
    dense = Dense(np.stack([rows.row(index, 1.0) for index in range(rows.count)]))
    coefficients = np.arange(float(rows.count))
    np.testing.assert_allclose(rows.weighted_sum(coefficients), dense.weighted_sum(coefficients), atol=1e-12)
    np.testing.assert_allclose(rows.norms(), dense.norms())
    np.testing.assert_allclose(rows.gram(), dense.gram())


def test_dropout_masks_follow_the_layout_of_the_features():
    learner = make_learner(cnn)
    for channels_last in (False, True):
        check_against_sequential(learner, make_parties((4, 4), channels_last))


def test_float32_matches_sequential():
    def smooth():
        return nn.Sequential(*(nn.Tanh() if isinstance(layer, nn.ReLU) else layer for layer in cnn()))

    check_against_sequential(Torch(model=smooth, batch_size=4, engine="layerwise"), make_parties(), tolerance=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("value", [np.nan, np.inf, 1e200])
def test_diverged_party_does_not_reach_the_others(value):
    learner, datas = make_learner(cnn), make_parties((8, 8, 8))
    clean = [update.delta.array for update in fit(learner, datas)]
    datas[1].base[0][datas[1].rows[0]] = value
    updates = fit(learner, datas)
    assert [update.delta.finite() for update in updates] == [True, False, True]
    total = updates[0].delta.rows.weighted_sum(np.array([1.0, 0.0, 1.0]))
    np.testing.assert_allclose(total, clean[0] + clean[2], atol=1e-12)


class Between(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.first, self.function, self.last, self.calls = nn.Linear(180, 5), function, nn.Linear(5, CLASSES), 0

    def forward(self, x):
        return self.last(self.function(self, self.first(x.flatten(1))))


def count_calls(module, x):
    module.calls += 1
    return x * (1 + module.calls // 1000)


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (lambda module, x: x + 1e-12 * x.mean(-2), "examples of a batch apart"),
        (lambda module, x: x + 1e-12 * torch.randn_like(x), "random numbers"),
        (lambda module, x: x * (np.random.random() < 0.999), "random numbers"),  # noqa: NPY002
        (lambda module, x: x / x.shape[0], "examples of a batch apart"),
        (lambda module, x: x + module.last.bias.sum(), "reads 'bias'"),
        (lambda module, x: x + module.last(x).sum(1, keepdim=True), "exactly once"),
        (lambda module, x: x.detach(), "cannot be batched"),
        (count_calls, "changes the module's attributes"),
    ],
)
def test_declines_a_forward_that_a_merged_batch_would_change(function, reason):
    with record_fallbacks() as fallbacks:
        fit(make_learner(lambda: Between(function)), make_parties())
    assert reason in fallbacks[0]


@pytest.mark.slow
def test_auto_selects_it_for_a_cohort_and_falls_back_for_other_layers(monkeypatch):
    calls, original = [], engine.fit_layerwise
    monkeypatch.setattr(engine, "fit_layerwise", lambda *args: calls.append(args) or original(*args))
    grouped = lambda: nn.Sequential(nn.Conv2d(2, 2, 9, groups=2), nn.Flatten(), nn.Linear(4, CLASSES))  # noqa: E731
    check_against_sequential(replace(make_learner(grouped), engine="auto"), make_parties())
    assert not calls
    check_against_sequential(replace(make_learner(strided), engine="auto"), make_parties((4,) * 5))
    assert calls[-1][5].parties == 5


@pytest.mark.parametrize("block_bytes", [1, 2**14, 2**15, 2**30])
@pytest.mark.parametrize(("height", "width", "padding"), [(3, 3, (0, 0)), (8, 8, (1, 1)), (7, 10, (2, 0))])
@pytest.mark.parametrize("weights", [1, 3])
def test_winograd_matches_autograd(monkeypatch, block_bytes, height, width, padding, weights):
    monkeypatch.setattr(winograd, "_BLOCK_BYTES", block_bytes)
    options = {"dtype": torch.float64, "generator": torch.Generator().manual_seed(0)}
    x, weight = torch.randn(9, 2, height, width, **options), torch.randn(weights, 4, 2, 3, 3, **options)
    leaves = x.clone().requires_grad_(), weight.expand(3, -1, -1, -1, -1).clone().requires_grad_()
    output = torch.cat([F.conv2d(leaves[0][3 * p : 3 * p + 3], leaves[1][p], padding=padding) for p in range(3)])
    grad = torch.randn(output.shape, **options)
    expected = torch.autograd.grad((output * grad).sum(), leaves)
    for actual, reference in zip(winograd.backward(grad, x, weight, padding, 3, True), expected, strict=True):
        np.testing.assert_allclose(actual, reference, atol=1e-11)
    np.testing.assert_allclose(winograd.backward(grad, x, weight, padding, 3, False)[1], expected[1], atol=1e-11)
