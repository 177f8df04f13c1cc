"""The batched engine against the sequential one, on models as users write them."""

import random
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.learners.optimizers import SGD, Adam, AdamW
from hansa.learners.training.minibatches import batches, minibatches
from tests.learners.engine_checks import forbid_fallbacks

torch = pytest.importorskip("torch")
import torch.nn.functional as F  # noqa: E402
from torch import nn  # noqa: E402

from hansa.learners.torch import Torch  # noqa: E402
from hansa.learners.torch.accelerators.batched import engine  # noqa: E402
from hansa.learners.torch.accelerators.costs import PassCosts  # noqa: E402
from hansa.learners.torch.engines.step import autograd, optimizer  # noqa: E402
from hansa.learners.torch.global_rng import seed_from  # noqa: E402

pytestmark = pytest.mark.slow

LENGTH = 6
WIDTH = 8
CLASSES = 7
SIZES = (12, 7, 14, 12, 5, 2, 13, 12)


class Model(nn.Module):
    """Embeds tokens, of which 0 is padding, and classifies the features that ``body(model, x, tokens)`` computes."""

    def __init__(self, body, features=WIDTH, **layers):
        super().__init__()
        self.embedding = nn.Embedding(CLASSES, WIDTH, padding_idx=0)
        self.body = body
        for name, make in layers.items():
            setattr(self, name, make())
        self.head = nn.Linear(features, CLASSES)

    def forward(self, tokens):
        return self.head(self.body(self, self.embedding(tokens), tokens))


def recurrent(kind, features=WIDTH, **options):
    def body(model, x, tokens):
        outputs, state = model.rnn(x if model.rnn.batch_first else x.transpose(0, 1))
        last = state[0][-1] + state[1][0] if kind is nn.LSTM else state[-1]
        return F.dropout(outputs, 0.2, model.training).mean(int(model.rnn.batch_first)) + last.sum(1, keepdim=True)

    return partial(Model, body, features, rnn=partial(kind, WIDTH, WIDTH, **options))


def cells(model, x, tokens):
    h = c = model.initial.expand(len(x), -1)
    for token in x.unbind(1):
        h, c = model.lstm(token, (model.gru(token, model.elman(token, h)), c))
    return h


def encoder(**options):
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 16, **options)
    return nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)


def causal_mask():
    return torch.ones(LENGTH, LENGTH, dtype=torch.bool).triu(1)


def padded_encoder(model, x, tokens):
    return model.encoder(x, mask=causal_mask(), src_key_padding_mask=tokens == 0).mean(1)


def causal_encoder(model, x, tokens):
    return model.encoder(x.transpose(0, 1), mask=causal_mask(), is_causal=True).mean(0)


def cross_attention(model, x, tokens):
    output, weights = model.attention(x[:, :2], x[..., :4], x[..., 4:])
    return output.mean(1) * weights[:, 0, :1]


@dataclass
class Settings:
    heads: int = 2


class HandWritten(nn.Module):
    """A language model with tied weights, a mask in a buffer and a settings object."""

    def __init__(self, fused=False):
        super().__init__()
        self.settings = Settings()
        self.fused = fused
        self.embedding = nn.Embedding(CLASSES, WIDTH)
        self.positions = nn.Embedding(LENGTH, WIDTH)
        self.norm = nn.RMSNorm(WIDTH) if fused else nn.LayerNorm(WIDTH)
        self.projection = nn.Linear(WIDTH, 3 * WIDTH)
        self.dropout = nn.Dropout(0.2)
        self.head = nn.Linear(WIDTH, CLASSES, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("mask", torch.ones(LENGTH, LENGTH).tril())

    def forward(self, tokens):
        examples, length = tokens.shape
        x = self.embedding(tokens) + self.positions(torch.arange(length))
        parts = self.projection(self.norm(x)).split(WIDTH, 2)
        q, k, v = (part.view(examples, length, self.settings.heads, -1).transpose(1, 2) for part in parts)
        if self.fused:
            allowed = self.mask.bool() & (tokens > 0)[:, None, None]
            attended = F.scaled_dot_product_attention(q, k, v, allowed, dropout_p=0.2 * self.training)
        else:
            attended = self.dropout((q @ k.mT).masked_fill(self.mask == 0, -torch.inf).softmax(-1)) @ v

        x = x + attended.transpose(1, 2).contiguous().view(examples, length, WIDTH)
        return self.head(F.gelu(x)).transpose(1, 2)


def residual(norm):
    def block():
        return nn.Sequential(
            nn.Conv2d(2, 4, 3, padding=1), norm(4), nn.ReLU(inplace=True), nn.Conv2d(4, 2, 1, groups=2)
        )

    def body(model, x, tokens):
        images = x.view(-1, 2, 6, 4)
        output = model.block(images)
        output += images
        return F.dropout2d(F.max_pool2d(output, 2), 0.2, model.training).view(-1, 12)

    return partial(Model, body, 12, block=block)


def temporal():
    return nn.Sequential(nn.Conv1d(LENGTH, 3, 3, padding="same"), nn.BatchNorm1d(3), nn.Tanh())


def centre(model, x, tokens):
    return (x - 1e-5 * x.mean(0)).mean(1)


def branch_on_size(model, x, tokens):
    return x.mean(1) if len(x) < 6 else x.tanh().mean(1)


def mix_large_batches(model, x, tokens):
    """The engine's trial has at most four examples, and the probe's first pass five."""
    return (x + x.roll(1, 0) if len(x) > 5 else x).mean(1)


def scale_large_batches(model, x, tokens):
    return x.mean(1) * (2 if len(x) > 5 else 1)


def causal_decoder(model, x, tokens):
    return model.decoder(x, x[:, :3], tgt_mask=causal_mask(), tgt_is_causal=True).mean(1)


def partly_frozen(model, x, tokens):
    return model.rnn(x + F.one_hot(tokens, WIDTH))[0].mean(1)


class DecayingOffset(nn.Module):
    """Writes to a buffer in each step, which changes nothing while the buffer has its initial zeros."""

    def __init__(self):
        super().__init__()
        self.register_buffer("offset", torch.zeros(WIDTH))

    def forward(self, x):
        if self.training:
            self.offset.mul_(0.5)
        return x + self.offset


def apply_layers(model, x, tokens):
    return model.layers(x).mean(1)


BATCHABLE = {
    "lstm": recurrent(nn.LSTM, batch_first=True),
    "stacked_lstm": recurrent(nn.LSTM, 2 * WIDTH, num_layers=2, bidirectional=True, dropout=0.3),
    "stacked_gru": recurrent(nn.GRU, 2 * WIDTH, num_layers=2, bidirectional=True, dropout=0.3, batch_first=True),
    "gru_without_bias": recurrent(nn.GRU, bias=False),
    "elman": recurrent(nn.RNN, nonlinearity="relu"),
    "cells": partial(
        Model,
        cells,
        initial=lambda: nn.Parameter(torch.randn(WIDTH)),
        lstm=partial(nn.LSTMCell, WIDTH, WIDTH),
        gru=partial(nn.GRUCell, WIDTH, WIDTH),
        elman=partial(nn.RNNCell, WIDTH, WIDTH),
    ),
    "padded_encoder": partial(Model, padded_encoder, encoder=partial(encoder, batch_first=True)),
    "causal_encoder": partial(Model, causal_encoder, encoder=partial(encoder, norm_first=True, activation="gelu")),
    "cross_attention": partial(
        Model,
        cross_attention,
        attention=partial(nn.MultiheadAttention, WIDTH, 2, 0.2, kdim=4, vdim=4, batch_first=True),
    ),
    "hand_written": HandWritten,
    "fused_attention": partial(HandWritten, fused=True),
    "group_norm": residual(partial(nn.GroupNorm, 2)),
    "batch_norm": residual(nn.BatchNorm2d),
    "temporal": partial(Model, apply_layers, layers=temporal),
    "mixes_examples": partial(Model, centre),
    "branches_on_size": partial(Model, branch_on_size),
    "mixes_large_batches": partial(Model, mix_large_batches),
    "scales_large_batches": partial(Model, scale_large_batches),
    "causal_decoder": partial(
        Model, causal_decoder, decoder=partial(nn.TransformerDecoderLayer, WIDTH, 2, 16, batch_first=True)
    ),
    "frozen_and_unused": partial(
        Model,
        partly_frozen,
        rnn=lambda: nn.GRU(WIDTH, WIDTH, batch_first=True).requires_grad_(False),
        unused=partial(nn.Linear, 2, 2),
    ),
}


def count_calls(model, x, tokens):
    model.calls.append(None)
    return x.mean(1) * (1 + (len(model.calls) > 4))


def pack(model, x, tokens):
    lengths = (tokens > 0).sum(1).clamp(min=1)
    return model.rnn(nn.utils.rnn.pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False))[1][0]


def read_value_of_large_batch(model, x, tokens):
    return model.rnn(x)[0].mean(1) * (x.max().item() if len(x) == 6 else 1.0)


def clip_in_a_hook(model, x, tokens):
    """Like most such hooks, this one seldom has an effect, so a trial does not notice its absence."""
    if x.requires_grad:
        x.register_hook(lambda gradient: gradient.clamp(-1e-3, 1e-3) if len(gradient) > 5 else gradient)
    return x.mean(1)


def count_steps(model, x, tokens):
    if torch.is_grad_enabled():
        model.calls.append(None)
    return x.mean(1) * (1 + (len(model.calls) > 4))


class Alias(nn.Module):
    """Reads a parameter through a plain list, with too small a gradient for a trial to miss it."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(WIDTH))
        self.weights = [self.weight]

    def forward(self, x):
        return x + 1e-12 * self.weights[0]


UNBATCHABLE = {
    "gradient_hook": partial(Model, clip_in_a_hook),
    "step_counter": partial(Model, count_steps, calls=list),
    "alias": partial(Model, apply_layers, layers=Alias),
    "spectral_norm": partial(
        Model, apply_layers, layers=lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH))
    ),
    "noise": partial(Model, lambda model, x, tokens: (x + torch.randn_like(x)).mean(1)),
    "python_random": partial(Model, lambda model, x, tokens: x.mean(1) * (1 + (random.random() < 0.1))),
    "counter": partial(Model, count_calls, calls=list),
    "branches_on_values": partial(Model, lambda model, x, tokens: x.mean(1) if x.sum() > 0 else x.amax(1)),
    "packed": partial(Model, pack, rnn=partial(nn.GRU, WIDTH, WIDTH)),
    "cumulative_batch_norm": residual(partial(nn.BatchNorm2d, momentum=None)),
    "fails_after_the_trial": partial(
        Model, read_value_of_large_batch, rnn=partial(nn.GRU, WIDTH, WIDTH, batch_first=True)
    ),
}


def make_parties(name, sizes=SIZES):
    rng = np.random.default_rng(0)
    x = rng.integers(0, CLASSES, (sum(sizes), LENGTH))
    y = rng.integers(0, CLASSES, x.shape if name in ("hand_written", "fused_attention") else len(x))
    return [Examples(x, y, rows) for rows in np.split(np.arange(len(x)), np.cumsum(sizes)[:-1])]


def in_float64(model):
    """Return a factory of the model in float64, where a difference beyond 1e-9 is a fault and not rounding."""
    return lambda: model().double()


@pytest.fixture
def completed(monkeypatch, batched_calls):
    """As ``batched_calls``, but passes of three parties count as faster, so that small tests reach the engine."""
    monkeypatch.setattr(PassCosts, "is_faster", lambda self, parties, examples: parties >= 3)
    return batched_calls


@pytest.fixture
def batched_calls(monkeypatch):
    """The number of parties in each call that the batched engine completes."""
    counts = []
    fit_batched = engine.fit_batched

    def count(*args, **kwargs):
        result = fit_batched(*args, **kwargs)
        counts.append(len(args[0].datas))
        return result

    monkeypatch.setattr(engine, "fit_batched", count)
    return counts


@forbid_fallbacks()
def assert_equals_sequential(learner, datas, works=None, perturb=False, tolerance=1e-9):
    params = learner.init(Key.root(0), datas[0])
    if perturb:
        params = [Params(params.flat * (1 + index / 50), params.layout) for index in range(len(datas))]
    works = works or [LocalWork()] * len(datas)
    keys = [Key.root(index) for index in range(len(datas))]

    actual = learner.fit_many(params, datas, works, keys)
    expected = replace(learner, engine="sequential").fit_many(params, datas, works, keys)

    for update, reference in zip(actual, expected, strict=True):
        scale = np.abs(reference.delta.array).max()
        assert scale > 0
        np.testing.assert_allclose(update.delta.array, reference.delta.array, rtol=0, atol=tolerance * scale)
        assert update.scalars == pytest.approx(reference.scalars, rel=tolerance)
        assert update.weight == reference.weight


@pytest.mark.parametrize("name", BATCHABLE)
def test_equals_sequential_for_unequal_parties(name):
    learner = Torch(model=in_float64(BATCHABLE[name]), engine="batched", batch_size=6, epochs=2)
    assert_equals_sequential(learner, make_parties(name))


@pytest.mark.parametrize("name", ["stacked_lstm", "padded_encoder", "hand_written", "batch_norm"])
def test_auto_batches_in_float32_without_a_note(name, completed):
    learner = Torch(model=BATCHABLE[name], batch_size=6, optimizer=SGD(0.05, momentum=0.9))
    datas = make_parties(name)

    assert_equals_sequential(learner, datas, tolerance=1e-4)

    assert completed[-1] == len(datas)
    assert "sequential" not in learner.describe_warnings(learner.init(Key.root(0), datas[0]), datas[0])


@pytest.mark.parametrize("name", UNBATCHABLE)
def test_auto_falls_back(name, completed):
    # With Adam, the batched engine is the only fast one that applies.
    learner = Torch(model=in_float64(UNBATCHABLE[name]), batch_size=6, epochs=2, optimizer=Adam(0.01))
    assert_equals_sequential(learner, make_parties(name))
    assert len(SIZES) not in completed


def lstm(units):
    rnn = partial(nn.LSTM, WIDTH, units, batch_first=True)
    return partial(Model, lambda model, x, tokens: model.rnn(x)[0][:, -1], units, rnn=rnn)


def convolutions(channels):
    def make_layers():
        hidden = nn.Conv1d(channels, channels, 31, padding=15)
        return nn.Sequential(nn.Conv1d(LENGTH, channels, 1), nn.BatchNorm1d(channels), hidden)

    return partial(Model, apply_layers, layers=make_layers)


def dense(units):
    def make_layers():
        return nn.Sequential(nn.Linear(WIDTH, units), nn.Dropout(), nn.Linear(units, units))

    return partial(Model, apply_layers, units, layers=make_layers)


@pytest.mark.parametrize(
    ("model", "batch_size", "parties", "is_batched"),
    [
        (lstm(128), 6, 12, True),
        (lstm(128), 6, 4, False),
        (lstm(256), 6, 12, False),
        (lstm(64), 400, 12, False),
        (BATCHABLE["padded_encoder"], 6, 5, True),
        (BATCHABLE["padded_encoder"], 6, 3, False),
        (convolutions(24), 64, 8, True),
        (convolutions(25), 64, 8, False),
        (dense(32), 6, 12, True),
        (dense(600), 6, 12, False),
    ],
)
def test_auto_batches_only_where_that_is_expected_to_be_faster(model, batch_size, parties, is_batched, batched_calls):
    learner = Torch(model=model, batch_size=batch_size, optimizer=Adam(0.01))
    datas = make_parties("lstm", sizes=[batch_size] * parties)
    keys = [Key.root(index) for index in range(parties)]

    learner.fit_many(learner.init(Key.root(0), datas[0]), datas, [LocalWork()] * parties, keys)

    assert bool(batched_calls) == is_batched


@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": SGD(0.05, momentum=0.9, nesterov=True, weight_decay=0.01), "max_grad_norm": 0.5},
        {"loss": {"name": "cross_entropy", "weight": [1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0]}},
        {"buffers": "local", "steps": 4},
        {"optimizer": AdamW(0.01, eps=1e-4), "max_grad_norm": 0.5, "epochs": 2},
    ],
)
def test_follows_the_learners_settings(settings, completed):
    learner = Torch(model=in_float64(BATCHABLE["batch_norm"]), batch_size=6, **settings)
    assert_equals_sequential(learner, make_parties("batch_norm"))
    assert completed[-1] == len(SIZES)


@pytest.mark.parametrize("name", ["lstm", "batch_norm"])
def test_follows_the_algorithms_work_from_each_partys_own_model(name, completed):
    learner = Torch(model=in_float64(BATCHABLE[name]), batch_size=6)
    datas = make_parties(name)
    params = learner.init(Key.root(0), datas[0])
    trainable = frozenset(params.layout.names) - params.layout.buffers - {"head.weight"}
    works = [
        LocalWork(proximal=0.1 * index, gradient_correction=params.flat * index / 100, trainable=trainable)
        for index in range(len(datas))
    ]

    assert_equals_sequential(learner, datas, works, perturb=True)

    assert completed[-1] == len(datas)


@pytest.mark.parametrize("name", ["stacked_lstm", "gru_without_bias"])
def test_equals_sequential_with_few_parties_and_long_sequences(name):
    """An LSTM then calls PyTorch's fused kernel for each party."""
    rng = np.random.default_rng(0)
    datas = [Examples(rng.integers(0, CLASSES, (size, 30)), rng.integers(0, CLASSES, size)) for size in (8, 7, 6)]
    assert_equals_sequential(Torch(model=in_float64(BATCHABLE[name]), engine="batched", batch_size=4), datas)


@pytest.mark.parametrize("name", ["lstm", "padded_encoder", "batch_norm"])
def test_diverged_party_leaves_the_others_alone(name):
    learner = Torch(model=BATCHABLE[name], engine="batched", batch_size=6)
    datas = make_parties(name, sizes=[12] * 4)
    params = learner.init(Key.root(0), datas[0])
    diverged = Params(np.full_like(params.flat, np.nan), params.layout)
    keys = [Key.root(index) for index in range(4)]

    updates = learner.fit_many([params, diverged, params, params], datas, [LocalWork()] * 4, keys)

    assert [np.isfinite(update.delta.array).all() for update in updates] == [True, False, True, True]


def test_passes_of_different_widths_equal_sequential(completed, monkeypatch):
    monkeypatch.setattr("hansa.learners.torch.accelerators.batched.training._PASS_COST", 0)
    datas = make_parties("padded_encoder", sizes=range(1, 15))

    assert_equals_sequential(Torch(model=in_float64(BATCHABLE["padded_encoder"]), batch_size=6), datas)

    assert completed[-1] == len(datas)


def test_ignores_unlabelled_positions(completed):
    datas = make_parties("hand_written")
    datas[0].base[1][::2, 3:] = -100

    assert_equals_sequential(Torch(model=in_float64(HandWritten), batch_size=6), datas)

    assert completed[-1] == len(datas)


class OneHot(nn.Linear):
    def forward(self, tokens):
        return super().forward(F.one_hot(tokens.long(), CLASSES).float().mean(1))


@pytest.mark.parametrize(
    ("model", "error"), [(BATCHABLE["lstm"], IndexError), (partial(OneHot, CLASSES, CLASSES), RuntimeError)]
)
def test_invalid_token_raises_as_in_the_plain_module(model, error):
    datas = make_parties("lstm")
    learner = Torch(model=model, engine="batched", batch_size=6)
    params = learner.init(Key.root(0), datas[0])
    keys = [Key.root(index) for index in range(len(datas))]
    learner.fit_many(params, datas, [LocalWork()] * len(datas), keys)

    datas[0].base[0][0, 0] = CLASSES
    with pytest.raises(error):
        learner.fit_many(params, datas, [LocalWork()] * len(datas), keys)


def train_in_a_plain_loop(model, params, data, key, make_optimizer, proximal):
    """Return the delta of two epochs with ``torch.optim``, FedProx's term and clipping."""
    module = model()
    initial = {name: torch.tensor(params[name]) for name in params.layout.names}
    module.load_state_dict(initial, strict=False)
    torch_optimizer = make_optimizer(module.parameters())

    schedule = minibatches(len(data), LocalWork(), batch_size=6, epochs=2, steps=None, drop_last=False)
    with torch.random.fork_rng():
        torch.manual_seed(seed_from(key.child("torch")))
        for rows in batches(schedule, key):
            loss = F.cross_entropy(module(torch.tensor(data.x[rows])), torch.tensor(data.y[rows]))
            distance = sum((weight - initial[name]).square().sum() for name, weight in module.named_parameters())

            torch_optimizer.zero_grad()
            (loss + proximal / 2 * distance).backward()
            nn.utils.clip_grad_norm_(module.parameters(), 0.5)
            torch_optimizer.step()

    final = module.state_dict()
    return np.concatenate([(final[name] - initial[name]).ravel() for name in params.layout.names])


@pytest.mark.parametrize("name", ["stacked_lstm", "causal_decoder", "hand_written", "batch_norm"])
@pytest.mark.parametrize(
    ("kind", "torch_kind", "settings"),
    [
        (SGD, torch.optim.SGD, {"momentum": 0.9, "weight_decay": 0.01}),
        # With its default eps, Adam and the proximal term magnify the rounding error of a gradient that should be zero.
        (Adam, torch.optim.Adam, {"weight_decay": 0.01, "eps": 1e-3}),
        (AdamW, torch.optim.AdamW, {"weight_decay": 0.1, "eps": 1e-3, "betas": (0.8, 0.9)}),
    ],
)
def test_equals_a_plain_pytorch_loop(name, kind, torch_kind, settings, completed):
    model = in_float64(BATCHABLE[name])
    learner = Torch(model=model, optimizer=kind(0.01, **settings), batch_size=6, epochs=2, max_grad_norm=0.5)
    datas = make_parties(name, sizes=(12, 8, 14, 12, 2, 27))
    params = learner.init(Key.root(0), datas[0])
    keys = [Key.root(index) for index in range(len(datas))]

    updates = learner.fit_many(params, datas, [LocalWork(proximal=0.1)] * len(datas), keys)

    assert completed[-1] == len(datas)
    for update, data, key in zip(updates, datas, keys, strict=True):
        expected = train_in_a_plain_loop(model, params, data, key, partial(torch_kind, lr=0.01, **settings), 0.1)
        np.testing.assert_allclose(update.delta.array, expected, rtol=0, atol=1e-8)


def test_weights_the_examples_of_a_party_that_trains_alone(completed):
    rng = np.random.default_rng(0)
    datas = [Examples(data.x, data.y, weights=rng.random(len(data))) for data in make_parties("lstm", (8, 9, 7, 30))]

    assert_equals_sequential(Torch(model=in_float64(BATCHABLE["lstm"]), batch_size=6), datas)

    assert completed[-1] == len(datas)


def test_decays_a_buffer_whose_initial_values_hide_the_write(completed):
    learner = Torch(model=in_float64(partial(Model, apply_layers, layers=DecayingOffset)), batch_size=6)
    datas = make_parties("lstm", sizes=[12] * 4)
    params = learner.init(Key.root(0), datas[0])
    ones = Params(np.ones_like(params.flat), params.layout)

    updates = learner.fit_many(ones, datas, [LocalWork()] * 4, [Key.root(index) for index in range(4)])

    assert completed[-1] == len(datas)
    assert [update.delta.array[-1] for update in updates] == [0.5**2 - 1] * 4


class SmallInputs(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.rnn = kind(LENGTH, CLASSES, bias=False, batch_first=True)

    def forward(self, x):
        return 1e6 * self.rnn(1e-7 * x[:, None])[0][:, -1]


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
def test_small_recurrent_states_keep_their_relative_precision(kind):
    learner = Torch(model=partial(SmallInputs, kind), engine="batched", batch_size=6)
    assert_equals_sequential(learner, make_parties("lstm"), tolerance=1e-4)


def test_sequential_engine_needs_no_private_shortcut(monkeypatch):
    learner = Torch(model=in_float64(BATCHABLE["lstm"]), optimizer=AdamW(0.01), batch_size=6)
    (data,) = make_parties("lstm", sizes=[14])
    params = learner.init(Key.root(0), data)
    expected = learner.fit(params, data, LocalWork(), Key.root(1))

    # The uncached checks meet a changed signature and a missing function.
    monkeypatch.setattr(autograd, "_call_engine", lambda: None)
    monkeypatch.setattr(autograd, "_can_call_engine", autograd._can_call_engine.__wrapped__)
    monkeypatch.setattr(optimizer, "fused_adamw_", None)
    monkeypatch.setattr(optimizer, "_has_fused_adam", optimizer._has_fused_adam.__wrapped__)
    actual = learner.fit(params, data, LocalWork(), Key.root(1))

    np.testing.assert_allclose(actual.delta.array, expected.delta.array, rtol=0, atol=1e-12)


def make_encoder():
    return BATCHABLE["padded_encoder"]()


def test_result_does_not_depend_on_the_number_of_workers(batched_calls, monkeypatch):
    monkeypatch.setattr(Torch, "clients_per_batch", lambda self, params: 8)
    x, y = make_parties("padded_encoder", sizes=[240])[0].base
    data = hs.data.arrays(x, y).partition(hs.data.Dirichlet(1.0), parties=24, seed=0, test=0.0)
    protocol = hs.FedAvg(rounds=2, cohort=24, evaluation=hs.Evaluation(every=0, parties=0))
    plan = hs.Plan(protocol, Torch(model=make_encoder, optimizer=Adam(0.01), batch_size=4))

    # The workers start first, so that each has to probe the model on the parties that it receives.
    in_workers, in_process = (hs.simulate(plan, data, seed=0, workers=count) for count in (2, 1))

    assert 8 in batched_calls
    np.testing.assert_array_equal(in_workers.params.flat, in_process.params.flat)
