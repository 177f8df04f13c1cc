"""Algorithms in a user's own loop: against the managed ``Torch`` learner on the same batches, and unusual optimizers."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hansa as hs
from hansa.config import registry
from hansa.core.examples import Examples, Shard
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import SGD, Torch, TorchLoop

RNG = np.random.default_rng(0)
# Each party repeats one example per batch position, so any order gives the managed learner the same batches.
ROWS = {
    name: (RNG.normal(size=(1, 3)).astype(np.float32), np.array([i % 2]), 4 * (i + 1)) for i, name in enumerate("abc")
}
ARRAYS = {name: (x.repeat(n, 0), y.repeat(n)) for name, (x, y, n) in ROWS.items()}
DATA = Examples(RNG.normal(size=(8, 3)).astype(np.float32), np.arange(8) % 2)
KEY = Key.root(0)


def make_model():
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))


def compute_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def train(model, batches, make_optimizers=lambda model: [torch.optim.SGD(model.parameters(), 0.1)]):
    optimizers = make_optimizers(model)
    for batch in batches:
        model.zero_grad()
        compute_loss(model, batch).backward()
        for optimizer in optimizers:
            optimizer.step()


def train_manually(model, batches, context):
    for batch in batches:
        model.zero_grad()
        compute_loss(model, batch).backward()
        context.correct(learning_rate=0.1)
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.data -= 0.1 * parameter.grad


def loader(split, name):
    return DataLoader(TensorDataset(*map(torch.from_numpy, ARRAYS[name])), 4)


def assert_same_run(protocol, loop, optimizer):
    managed = Torch(model=make_model, optimizer=optimizer, batch_size=4, engine="sequential")
    arrays = hs.data.from_parties({name: Shard(Examples(*pair), Examples(*pair)) for name, pair in ARRAYS.items()})
    lazy = hs.data.local({name: {"name": name} for name in ARRAYS}, loader=loader)
    expected = hs.simulate(hs.Plan(protocol, managed), arrays, workers=1)
    actual = hs.simulate(hs.Plan(protocol, TorchLoop(model=make_model, train=loop)), lazy, workers=1)
    np.testing.assert_allclose(actual.params.flat, expected.params.flat, atol=1e-5)
    assert actual.metrics["party_loss"] == pytest.approx(expected.metrics["party_loss"], abs=1e-5)


HEAD = {"head": ("2.*",)}  # lazy data gives the server no example with which to trace the output layer
ALGORITHMS = {
    "fedprox": {"mu": 0.5}, "scaffold": {}, "feddyn": {"alpha": 0.3}, "fednova": {"mu": 0.5}, "fedcm": {"alpha": 0.4},
    "adabest": {"mu": 0.3}, "qfedavg": {}, "ditto": {}, "apfl": {}, "fedper": HEAD, "fedrep": HEAD, "fedbabu": HEAD,
    "lg_fedavg": HEAD, "term": {},
}  # fmt: skip


@pytest.mark.slow(except_for=["train-adabest", "train-scaffold"])
@pytest.mark.parametrize("name", ALGORITHMS)
@pytest.mark.parametrize("loop", [train, train_manually])
def test_algorithm_matches_managed_learner(name, loop):
    assert_same_run(registry.find("protocols", name)(rounds=3, cohort=3, **ALGORITHMS[name]), loop, SGD(0.1))


@pytest.mark.parametrize("nesterov", [False, True])
def test_fednova_follows_momentum_of_several_optimizers(nesterov):
    def make_optimizers(model):
        return [torch.optim.SGD(model[i].parameters(), 0.1, 0.8, nesterov=nesterov) for i in (0, 2)]

    loop = partial(train, make_optimizers=make_optimizers)
    assert_same_run(hs.FedNova(rounds=2, cohort=3, mu=0.2), loop, SGD(0.1, momentum=0.8, nesterov=nesterov))


@pytest.mark.parametrize("steps", [1, 5])
def test_step_limit_stops_or_repeats_the_loop(steps):
    assert_same_run(registry.find("protocols", "d_psgd")(rounds=2, steps=steps), train, SGD(0.1))


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_scaffold_with_adam_matches_a_reference_implementation(workers):
    def make_adam(model):
        return [torch.optim.Adam(model.parameters(), 0.05)]

    learner = TorchLoop(model=make_model, train=partial(train, make_optimizers=make_adam))
    lazy = hs.data.local({name: {"name": name} for name in ARRAYS}, loader=loader)
    start, end = (
        hs.simulate(hs.Plan(protocol, learner), lazy, workers=workers).params
        for protocol in (hs.Scaffold(rounds=1, cohort=3, server_learning_rate=1e-30), hs.Scaffold(rounds=3, cohort=3))
    )
    x, variates = torch.tensor(start.flat), torch.zeros(len(ARRAYS), start.size)
    for _ in range(3):
        c, models = variates.mean(0), []
        for i, name in enumerate(ARRAYS):
            model, gradients = make_model(), []
            nn.utils.vector_to_parameters(x.clone(), model.parameters())
            [optimizer], parameters = make_adam(model), list(model.parameters())
            for batch in loader("train", name):
                gradients.append(
                    nn.utils.parameters_to_vector(torch.autograd.grad(compute_loss(model, batch), parameters))
                )
                corrected = (gradients[-1] - variates[i] + c).split([p.numel() for p in parameters])
                for parameter, gradient in zip(parameters, corrected, strict=True):
                    parameter.grad = gradient.view_as(parameter)
                optimizer.step()
            variates[i] = torch.stack(gradients).mean(0)
            models.append(nn.utils.parameters_to_vector(parameters).detach())
        x = torch.stack(models).mean(0)
    np.testing.assert_allclose(end.flat, x, atol=1e-4)


def test_scaffold_runs_with_a_party_without_examples():
    options = {name: {"name": name} for name in [*ARRAYS, "empty"]}
    lazy = hs.data.local(options, loader=lambda split, name: loader(split, name) if name in ARRAYS else [])
    plan = hs.Plan(hs.Scaffold(rounds=2, cohort=4), TorchLoop(model=make_model, train=train))
    assert hs.simulate(plan, lazy, workers=1).status == "completed"


def test_scaffold_sends_no_gradient_of_local_tensors():
    learner = TorchLoop(model=make_model, train=train, roles={"2.*": "local"})
    lazy = hs.data.local({name: {"name": name} for name in ARRAYS}, loader=loader)
    run = hs.simulate(hs.Plan(hs.Scaffold(rounds=2, cohort=3), learner), lazy, workers=1)
    c = run.params.layout.views(run.states["server"].slots["c"].array)
    assert c["0.weight"].any() and not c["2.weight"].any() and not c["2.bias"].any()


def fit(loop, batch_size=8, **work):
    learner = TorchLoop(model=make_model, train=loop, batch_size=batch_size)
    return learner.fit(learner.init(KEY, DATA), DATA, LocalWork(round=1, **work), KEY)


def test_displacement_is_the_movement_under_a_constant_gradient():
    def loop(model, batches):
        for _ in range(2):  # a new optimizer drops its momentum
            optimizer = torch.optim.SGD(model.parameters(), 0.2, 0.9, dampening=0.3)
            schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 3)
            for _ in batches:
                optimizer.zero_grad()
                sum(parameter.sum() for parameter in model.parameters()).backward()
                optimizer.step()
                schedule.step()

    update = fit(loop, batch_size=2, proximal=0.4, lr_scale=0.5, traces_sgd=True)
    np.testing.assert_allclose(update.delta.array, -update.scalars["displacement"], rtol=1e-5)
    assert update.scalars["base_rate"] == 0.2


def make_warm_sgd(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    for parameter in model.parameters():
        optimizer.state[parameter]["momentum_buffer"] = torch.ones_like(parameter)
    return [optimizer]


@pytest.mark.parametrize(
    ("make_optimizers", "message"),
    [
        (lambda model: [torch.optim.Adam(model.parameters())], "uses Adam"),
        (lambda model: [torch.optim.SGD(model[i].parameters(), 0.1 + i) for i in (0, 2)], "differ between layers"),
        (make_warm_sgd, "momentum from an earlier round"),
    ],
)
def test_steps_that_give_no_gradient_estimate_are_rejected(make_optimizers, message):
    with pytest.raises(ConfigError, match=message):
        fit(partial(train, make_optimizers=make_optimizers), traces_sgd=True)


@pytest.mark.parametrize("work", [{"proximal": 0.1}, {"lr_scale": 0.5}, {"traces_sgd": True}, {"steps": 1}])
def test_uncorrected_manual_update_is_rejected(work):
    def loop(model, batches):
        train(model, batches, lambda model: [torch.optim.SGD(model[0].parameters(), 0.1)])
        model[2].bias.data -= 0.1

    with pytest.raises(ConfigError, match=r"'2\.bias'.*context\.correct"):
        fit(loop, **work)


def train_with_scaler(model, batches, fused, unscale):
    optimizer, scaler = torch.optim.SGD(model.parameters(), 0.1, fused=fused), torch.amp.GradScaler("cpu")
    for batch in batches:
        for factor in (float("inf"), 1.0):  # the scaler skips the first step
            optimizer.zero_grad()
            scaler.scale(factor * compute_loss(model, batch)).backward()
            if unscale:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()


class SubclassedSGD(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


def train_with_early_correction(model, batches, context):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in batches:
        optimizer.zero_grad()
        compute_loss(model, batch).backward()
        context.correct()
        optimizer.step()


@pytest.mark.parametrize(
    "loop",
    [
        *(
            partial(train_with_scaler, fused=fused, unscale=unscale)
            for fused in (False, True)
            for unscale in (False, True)
        ),
        partial(train, make_optimizers=lambda model: [SubclassedSGD(model.parameters(), 0.1)]),
        train_with_early_correction,
    ],
)
def test_terms_are_added_once_per_step(loop):
    work = {"proximal": 0.7, "gradient_correction": np.linspace(-1, 1, 26, dtype=np.float32), "traces_sgd": True}
    expected, actual = fit(train, 2, **work), fit(loop, 2, **work)
    np.testing.assert_allclose(actual.delta.array, expected.delta.array, atol=1e-6)
    assert actual.scalars == pytest.approx(expected.scalars)


def test_lbfgs_reaches_the_minimum_of_the_corrected_objective():
    def loop(model, batches):
        optimizer = torch.optim.LBFGS(model.parameters(), line_search_fn="strong_wolfe")
        start = [parameter.detach().clone() for parameter in model.parameters()]

        def closure():
            optimizer.zero_grad()
            loss = sum((w - w0 - 1).square().sum() / 2 for w, w0 in zip(model.parameters(), start, strict=True))
            loss.backward()
            return loss

        optimizer.step(closure)

    linear = np.linspace(1, 3, 26, dtype=np.float32)  # uphill for the user's loss
    np.testing.assert_allclose(
        fit(loop, proximal=3.0, gradient_correction=linear).delta.array, (1 - linear) / 4, atol=1e-4
    )
