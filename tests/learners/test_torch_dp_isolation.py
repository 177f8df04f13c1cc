"""DP-SGD's sensitivity holds whatever a model, hook or loss does, also if only a rare example triggers it."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import SGD, DPSGDConfig, Pretrained, Softmax, Torch

SECRET = Key.of_secret(bytes(range(32)))
BOUND = 0.1
PRIVATE = DPSGDConfig(noise_multiplier=1e-6, max_grad_norm=BOUND)
X = np.random.default_rng(0).uniform(size=(12, 4)).astype(np.float32)
Y = np.arange(12) % 3
WITHOUT = Examples(X, Y)
WITH_CANARY = Examples(np.concatenate([np.full((1, 4), 50, np.float32), X]), np.append(0, Y))


class Net(nn.Module):
    """Run ``effect`` on the module when it sees the canary, which no trial does."""

    def __init__(self, effect=None):
        super().__init__()
        self.first, self.frozen, self.last = nn.Linear(4, 4), nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 3)
        self.register_buffer("sent", torch.zeros(4))
        self.register_buffer("unsent", torch.zeros(4), persistent=False)
        self.register_buffer("count", torch.zeros(4, dtype=torch.int64))
        self.register_buffer("lazy", None)
        self.loose, self.history, self.effect = torch.zeros(1).expand(4), [], effect

    def forward(self, x):
        if self.effect is not None and x.max() > 10:
            self.effect(self)
        shift = self.sent + self.unsent + self.count + self.loose + len(self.history)
        shift = shift + (0 if self.lazy is None else self.lazy) + (0 if self.first.training else 5)
        return self.last(self.frozen(self.first(x + shift)))


EFFECTS = {
    "parameter in place": lambda net: net.first.weight.data.add_(5),
    "parameter through numpy": lambda net: net.first.weight.detach().numpy().fill(5),
    "parameter storage": lambda net: setattr(net.first.weight, "data", net.first.weight.data + 5),
    "parameter replaced": lambda net: setattr(net.first, "weight", nn.Parameter(torch.ones(4, 4))),
    "parameter frozen": lambda net: net.first.weight.requires_grad_(False),
    "frozen in place": lambda net: net.frozen.weight.data.mul_(-5),
    "frozen storage": lambda net: setattr(net.frozen.weight, "data", -net.frozen.weight.data),
    "exchanged buffer": lambda net: net.sent.add_(5),
    "local buffer": lambda net: net.unsent.data.add_(5),
    "buffer storage": lambda net: setattr(net.unsent, "data", torch.full((4,), 5.0)),
    "integer buffer": lambda net: net.count.add_(5),
    "new buffer": lambda net: setattr(net, "lazy", torch.full((4,), 5.0)),
    "tensor attribute": lambda net: net.loose.data[0].add_(5),
    "list attribute": lambda net: net.history.extend(range(5)),
    "mode": lambda net: net.first.eval(),
    "child replaced": lambda net: setattr(net, "frozen", nn.Identity()),
    "new hook": lambda net: net.last.register_forward_hook(lambda module, inputs, output: -9 * output),
    "error": lambda net: 1 / 0,
}


def gradient_sum(learner, data):
    start = learner.init(Key.root(1), WITHOUT)
    return learner.fit(start, data, LocalWork(), SECRET).delta.array * len(data)


def make_learner(model, **settings):
    return Torch(model=model, optimizer=SGD(1.0), batch_size=64, dp_sgd=PRIVATE, **settings)


def assert_sensitivity(learner, adjacent=WITH_CANARY):
    before, with_canary, after = (gradient_sum(learner, data) for data in (WITHOUT, adjacent, WITHOUT))
    assert np.linalg.norm(before) > BOUND / 100, "the model trains"
    assert np.linalg.norm(with_canary - before) <= BOUND * 1.001
    np.testing.assert_array_equal(after, before)


@pytest.mark.slow(except_for=["list attribute"])
@pytest.mark.parametrize("effect", EFFECTS)
def test_side_effect_of_one_example_is_discarded(effect):
    assert_sensitivity(make_learner(lambda: Net(EFFECTS[effect])))


@pytest.mark.parametrize("hook", ["forward", "backward", "gradient"])
def test_side_effect_of_hook_is_discarded(hook):
    def model():
        net = Net()

        def write(value):
            if value.abs().max() > 10:
                net.last.weight.data.add_(5)

        if hook == "forward":
            net.first.register_forward_pre_hook(lambda module, inputs: write(inputs[0]))
        elif hook == "backward":
            net.last.register_full_backward_hook(lambda module, inputs, outputs: write(100 * outputs[0]))
        else:
            net.last.weight.register_hook(lambda gradient: write(10 * gradient))
        return net

    assert_sensitivity(make_learner(model))


def test_evaluation_leaves_no_trace_in_training_or_whole_model():
    learner = make_learner(lambda: Net(EFFECTS["frozen in place"]))
    start = learner.init(Key.root(1), WITHOUT)
    whole, before = learner.with_frozen(start, WITHOUT), gradient_sum(learner, WITHOUT)
    learner.evaluate(start, WITH_CANARY)
    np.testing.assert_array_equal(learner.with_frozen(start, WITHOUT).flat, whole.flat)
    learner.evaluate(whole, WITH_CANARY)
    np.testing.assert_array_equal(gradient_sum(learner, WITHOUT), before)


class Mixes(nn.Module):
    """Mix examples in a way that neither the FX graph nor a trial reveals."""

    def __init__(self, only_in_training):
        super().__init__()
        self.layer, self.only_in_training = nn.Linear(4, 3), only_in_training

    def forward(self, x):
        if self.only_in_training:
            return self.layer(x + 3 * x.roll(1, 0) if self.training else x)
        return self.layer(x - (x.t() @ (x - 10).relu()).diagonal())


@pytest.mark.parametrize("only_in_training", [False, True])
def test_undetected_batch_mixing_has_no_effect(only_in_training):
    assert_sensitivity(make_learner(lambda: Mixes(only_in_training)))


class ModifiesInput(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.layer = nn.Embedding(4, 4).requires_grad_(False), nn.Linear(4, 3)

    def forward(self, x):
        return self.layer(x.sub_(0.5) + self.table(x[:, 0].long()))


@pytest.mark.parametrize("value", [50.0, 1e30])
def test_example_that_raises_is_dropped_without_changing_others(value, monkeypatch):
    monkeypatch.setattr("hansa.learners.torch.engines.dp_sgd._log", log := Mock())
    learner = make_learner(ModifiesInput)
    adjacent = Examples(np.concatenate([X, np.full((1, 4), value, np.float32)]), np.append(Y, 0))
    np.testing.assert_allclose(gradient_sum(learner, adjacent), gradient_sum(learner, WITHOUT), atol=1e-5)
    assert log.warning.call_args.args[1:] == (1, "IndexError: index out of range in self")


class RunningLoss(nn.Module):
    """Subtract the largest output so far from the first logit."""

    def __init__(self):
        super().__init__()
        self.register_buffer("peak", torch.zeros(3))

    def forward(self, output, target):
        loss = F.cross_entropy(output - self.peak, target)
        self.peak = torch.maximum(self.peak, output.detach().amax(0))
        return loss


def test_loss_object_cannot_remember_examples():
    learner = make_learner(Net, loss=RunningLoss())
    before = gradient_sum(learner, WITHOUT)
    learner.evaluate(learner.init(Key.root(1), WITHOUT), WITH_CANARY)
    np.testing.assert_array_equal(gradient_sum(learner, WITHOUT), before)
    assert_sensitivity(learner)


@pytest.mark.parametrize("engine", ["auto", "sequential"])
@pytest.mark.parametrize("layer", [nn.Embedding, nn.EmbeddingBag])
def test_max_norm_does_not_move_the_row_of_a_rare_token(layer, engine):
    def model():
        return nn.Sequential(layer(20, 8, max_norm=0.5), nn.Flatten(), nn.LazyLinear(3))

    learner, tokens = make_learner(model, engine=engine, epochs=2), (X * 10).astype(np.int64)
    tokens[0, 0] = 19
    start = learner.init(Key.root(1), data := Examples(tokens, Y))
    delta = start.layout.views(learner.fit(start, data, LocalWork(), SECRET).delta.array)
    assert 0 < np.linalg.norm(delta["0.weight"][19]) <= 2 * BOUND / len(data)


@pytest.mark.parametrize("base", [lambda: Mixes(False), lambda: Net(EFFECTS["frozen in place"])])
def test_pretrained_base_cannot_carry_one_example_into_features_of_others(base):
    assert_sensitivity(Pretrained(base=base, head=Softmax(optimizer=SGD(1.0), batch_size=64), dp_sgd=PRIVATE))
