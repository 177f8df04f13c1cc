"""No engine may drop what a forward does besides computing its output, even if that has no effect in the first steps."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
from torch import nn

from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners.optimizers import SGD, Adam
from hansa.learners.torch import Torch, training
from hansa.learners.torch.accelerators.batched.engine import Batched
from hansa.learners.torch.accelerators.layerwise.engine import Layerwise
from tests.learners.torch_reference import BATCH, CLASSES, WIDTH, make_parties, reference_fit

LIMIT = 1.5
"""No weight reaches this in an engine's trial. The tests start from larger ones, as a late round does."""
SETTINGS = {"scale": 1.0, "calls": 0}


class Net(nn.Module):
    class_calls = 0

    def __init__(self, function):
        super().__init__()
        self.first, self.last = nn.Linear(WIDTH, WIDTH).double(), nn.Linear(WIDTH, CLASSES).double()
        self.function, self.calls, self.aliases = function, 0, [self.last.weight]

    def forward(self, x):
        hidden = self.first(x)
        result = self.function(self, hidden)
        return self.last(hidden if result is None else result)


class Saturate(torch.autograd.Function):
    generate_vmap_rule = True
    forward = staticmethod(lambda x: x.clamp(-6, 6))
    setup_context = staticmethod(lambda context, inputs, output: None)
    backward = staticmethod(lambda context, gradient: gradient)


@torch.no_grad()
def clamp(net, x):
    next(net.last.parameters()).clamp_(-LIMIT, LIMIT)


def clamp_data(net, x):
    next(net.last.parameters()).data.clamp_(-LIMIT, LIMIT)


def clamp_in_numpy(net, x):
    values = next(net.last.parameters()).detach().numpy()
    values.clip(-LIMIT, LIMIT, out=values)


def clamp_if_large(net, x):
    if next(net.last.parameters()).abs().max() > LIMIT:
        clamp(net, x)


def clamp_an_alias_if_large(net, x):
    if net.aliases[0].abs().max() > LIMIT:
        net.aliases[0].detach().clamp_(-LIMIT, LIMIT)


def custom_backward(net, x):
    return Saturate.apply(x)


def switch_on_late(net, x):
    net.calls += 1
    return x.tanh() if net.calls > 4 else x


def count_in_a_global(net, x):
    SETTINGS["calls"] += 1


def count_in_the_class(net, x):
    type(net).class_calls += 1


def skip_at_random(net, x):
    return x.tanh() if torch.rand(()) < 0.05 else x


def hook_a_tensor(net, x):
    if torch.is_grad_enabled():
        x.register_hook(lambda gradient: gradient.clamp(-0.5, 0.5))


def clamp_saved_tensors(net, x):
    with torch.autograd.graph.saved_tensors_hooks(lambda saved: saved.clamp(-6, 6), lambda saved: saved):
        return x.sin()


def straight_through(net, x):
    with torch.no_grad():
        excess = x - x.clamp(-6, 6)
    return x - excess


def write_under_a_view(net, x):
    view = x.view(-1, WIDTH)
    x -= (x - 6).relu()
    return view


def residual(net, x):
    output = x * torch.arange(WIDTH).cos()
    output += x.tanh()
    return output


@pytest.fixture
def train(monkeypatch):
    """Return a function that trains, compares with a plain loop, and returns the engine that trained and the note."""
    used = []

    def watch(owner, attribute, name):
        original = getattr(owner, attribute)

        def call(*args, **kwargs):
            used.append(name)
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, attribute, call)

    watch(Layerwise, "fit", "layerwise")
    watch(Batched, "fit", "batched")
    watch(training, "fit_sequential", "sequential")

    def run(learner, parties=12):
        datas = make_parties([22] * parties)
        keys = [*map(Key.root, range(parties))]
        initial = learner.init(Key.root(0), datas[0])
        params = type(initial)(8 * initial.flat, initial.layout)

        note = learner.describe_warnings(params, datas[0])
        updates = learner.fit_many(params, datas, [LocalWork()] * parties, keys)
        if isinstance(learner.optimizer, SGD):
            for update, data, key in zip(updates[::4], datas[::4], keys[::4], strict=True):
                np.testing.assert_allclose(update.delta.array, reference_fit(learner, params, data, key), atol=1e-9)
        return used[-1], note

    return run


def make_learner(function, **settings):
    return Torch(model=partial(Net, function), batch_size=BATCH, **settings)


@pytest.mark.slow(except_for=["clamp_an_alias_if_large-auto", "clamp_in_numpy-auto", "hook_a_tensor-auto"])
@pytest.mark.parametrize("engine", ["auto", "layerwise", "batched"])
@pytest.mark.parametrize(
    "function",
    [
        *(clamp, clamp_data, clamp_in_numpy, clamp_if_large, clamp_an_alias_if_large, custom_backward),
        *(switch_on_late, count_in_a_global, count_in_the_class, skip_at_random, hook_a_tensor, clamp_saved_tensors),
    ],
)
def test_a_side_effect_trains_in_the_plain_module_with_a_note(train, function, engine):
    used, note = train(make_learner(function, engine=engine))
    assert used == "sequential"
    assert "trains with the sequential engine" in note


@pytest.mark.parametrize(
    ("function", "engine"), [(straight_through, "batched"), (write_under_a_view, "batched"), (residual, "layerwise")]
)
def test_the_graph_is_used_only_if_it_makes_the_calls_of_the_forward(train, function, engine):
    assert train(make_learner(function)) == (engine, "")


def test_the_graph_follows_a_global_variable(train, monkeypatch):
    learner = make_learner(lambda net, x: x * SETTINGS["scale"])
    for scale in (1.0, 0.5):
        monkeypatch.setitem(SETTINGS, "scale", scale)
        assert train(learner) == ("layerwise", "")


def test_a_global_hook_counts_from_its_registration(train):
    learner = make_learner(residual)
    assert train(learner)[0] == "layerwise"
    with nn.modules.module.register_module_forward_hook(lambda layer, inputs, output: output.clamp(-6, 6)):
        assert train(learner)[0] == "sequential"


def test_a_replaced_forward_runs(train):
    def make():
        layer = nn.Linear(WIDTH, CLASSES).double()
        layer.forward = lambda x: nn.Linear.forward(layer, x).clamp(-6, 6)
        return layer

    assert train(Torch(model=make, batch_size=BATCH)) == ("batched", "")


def test_auto_follows_the_number_of_parties_and_the_optimizer(train):
    learner = make_learner(residual)
    assert [train(learner, parties)[0] for parties in (3, 4)] == ["sequential", "layerwise"]
    assert train(replace(learner, optimizer=Adam()))[0] == "batched"
