"""PyTorch models and losses that devices must be able to train, each with the shapes of its examples."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.learners.torch.learner import Torch

VOCABULARY = 11
CLASSES = 3


class Case(NamedTuple):
    """A model with its input's shape. ``target`` is "labels", "tokens", "binary", "soft" or "values"."""

    model: Callable[[], nn.Module]
    shape: tuple[int, ...]
    has_tokens: bool = False
    target: str = "labels"
    settings: dict[str, Any] = {}

    def make_learner(self) -> Torch:
        return Torch(**{"model": self.model, "batch_size": 5, **self.settings})

    def draw(self, count: int, seed: int = 0) -> Examples:
        rng = Key.root(seed).generator()
        shape = (count, *self.shape)
        x = rng.integers(VOCABULARY, size=shape) if self.has_tokens else rng.standard_normal(shape, np.float32)
        targets = {
            "labels": rng.integers(CLASSES, size=count),
            "tokens": rng.integers(VOCABULARY, size=shape),
            "binary": rng.integers(2, size=(count, CLASSES)).astype(np.float32),
            "soft": rng.dirichlet(np.ones(CLASSES), count).astype(np.float32),
            "values": rng.standard_normal((count, CLASSES), np.float32),
        }
        return Examples(x, targets[self.target])


class Custom(nn.Module):
    """Layers with a function ``(self, x)`` as their forward pass."""

    def __init__(self, function, **layers):
        super().__init__()
        self.function = function
        for name, layer in layers.items():
            setattr(self, name, layer)

    def forward(self, x):
        return self.function(self, x)


def classify(*layers):
    return nn.Sequential(*layers, nn.Flatten(), nn.LazyLinear(CLASSES))


def apply(function):
    """Return a case in which the gradient passes through ``function``, on a tensor of shape (n, 4, 6)."""
    return Case(lambda: classify(nn.Linear(5, 6), Custom(lambda _, x: function(x))), (4, 5))


def on_images(make_layer):
    return Case(lambda: classify(nn.Conv2d(2, 4, 1), make_layer()), (2, 9, 8))


def on_signals(make_layer):
    return Case(lambda: classify(nn.Conv1d(2, 4, 1), make_layer()), (2, 11))


def on_tokens(function, **makers):
    def make():
        layers = {name: make_layer() for name, make_layer in makers.items()}
        return classify(Custom(function, embedding=nn.Embedding(VOCABULARY, 8, padding_idx=0), **layers))

    return Case(make, (4,), has_tokens=True)


def recurrent(make_layer):
    return on_tokens(lambda self, x: self.rnn(self.embedding(x))[0], rnn=make_layer)


def with_loss(loss, target="labels", **settings):
    def make():
        return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, CLASSES))

    return Case(make, (4,), target=target, settings={"loss": loss, **settings})


def run_cells(self, x):
    state = None
    hidden = torch.zeros(len(x), 5)
    outputs = torch.empty(len(x), x.shape[1], 5)
    for step, embedded in enumerate(self.embedding(x).unbind(1)):
        state = self.lstm(embedded, state)
        hidden = self.gru(state[0], hidden)
        outputs[:, step] = hidden
    return outputs


def take_last_token(self, x):
    lengths = (x != 0).sum(1).clamp(min=1)
    outputs, _ = self.rnn(self.embedding(x))
    return outputs[torch.arange(len(x)), lengths - 1]


def attend_with_padding(self, x):
    embedded = self.embedding(x)
    is_padding = x == 0
    is_padding[:, 0] = False
    return self.attention(embedded, embedded, embedded, key_padding_mask=is_padding)[0]


def attend_causally(self, x):
    query, key, value = self.projection(self.embedding(x)).unflatten(2, (3, 2, 4)).permute(2, 0, 3, 1, 4)
    return F.scaled_dot_product_attention(query, key, value, is_causal=True, dropout_p=0.2 if self.training else 0.0)


def hash_ngrams(self, x):
    ngrams = x[:, -1] * 1_000_003**2 + x[:, -2] * 27 - 5
    return self.embedding(ngrams % VOCABULARY) + self.embedding((ngrams // 7) % VOCABULARY)


def change_in_place(x):
    x = x * 1
    x[:, 1:3] *= 2
    x[:, 0, ::2] = x[:, 3, 1::2].tanh()
    x[x > 1] = 1.0
    x.transpose(1, 2)[:, 0].add_(1)
    return x


class LanguageModel(nn.Module):
    """A causal transformer with tied weights and a positional encoding in a buffer."""

    def __init__(self, dropout=0.0):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 8)
        self.register_buffer("positions", torch.arange(800.0).reshape(100, 8).sin())
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(4))
        layer = nn.TransformerEncoderLayer(8, 2, 16, dropout, activation="gelu", batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 2)
        self.head = nn.Linear(8, VOCABULARY, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, x):
        hidden = self.encoder(self.embedding(x) + self.positions[: x.shape[1]], self.mask)
        return self.head(hidden).transpose(1, 2)


class FrozenBase(nn.Module):
    """Frozen layers, with a BatchNorm that stays in evaluation mode, between trained ones."""

    def __init__(self):
        super().__init__()
        self.first = nn.Conv2d(2, 4, 3)
        self.norm = nn.BatchNorm2d(4)
        self.norm.running_mean.normal_()
        self.norm.running_var.uniform_(0.5, 2.0)
        self.frozen = nn.Linear(4, 6).requires_grad_(False)
        self.unused = nn.Linear(2, 2)
        self.head = nn.Linear(6, CLASSES)

    def train(self, mode=True):
        super().train(mode)
        self.norm.eval()
        return self

    def forward(self, x):
        return self.head(self.frozen(self.norm(self.first(x)).relu_().mean((2, 3))))


def focal_loss(output, target):
    losses = F.cross_entropy(output, target, reduction="none")
    return ((1 - torch.exp(-losses)) ** 2 * losses).mean()


def dice_loss(output, target):
    probabilities = output.sigmoid()
    return 1 - (2 * (probabilities * target).sum() + 1) / (probabilities.sum() + target.sum() + 1)


def cox_loss(output, target):
    risks = output[:, 0][target[:, 0].argsort(descending=True)]
    return (risks.exp().cumsum(0).log() - risks).mean()


def ignore_first_class(output, target):
    return F.cross_entropy(output, target, weight=torch.tensor([1.0, 2.0, 5.0]), ignore_index=0, reduction="sum")


ACTIVATIONS = [
    *(nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.PReLU, nn.ELU, nn.SELU, nn.CELU, nn.GELU, nn.SiLU, nn.Mish, nn.GLU),
    *(nn.Sigmoid, nn.LogSigmoid, nn.Tanh, nn.Softplus, nn.Softsign, nn.Hardtanh, nn.Hardswish, nn.Hardsigmoid),
    *(nn.Tanhshrink, nn.Softshrink, nn.Hardshrink),
]
CLASS_WEIGHTS = torch.tensor([1.0, 4.0, 0.5])

CASES = {
    **{kind.__name__: Case(lambda kind=kind: classify(nn.Linear(4, 6), kind()), (4,)) for kind in ACTIVATIONS},
    "activations in place": apply(lambda x: F.silu(F.leaky_relu_(F.elu_(x * 2) * 2) * 2, inplace=True)),
    "gelu with tanh": apply(lambda x: F.gelu(x, approximate="tanh")),
    "softmax": apply(lambda x: x.softmax(1) + x.log_softmax(2) + x.logsumexp(1, keepdim=True)),
    "normalize": apply(lambda x: F.normalize(x, dim=2) + F.cosine_similarity(x, x.flip(1), dim=2)[..., None]),
    "moments": apply(
        lambda x: torch.stack([x.std(1), x.var(1), x.amax(1), x.min(1).values, x.norm(p=1, dim=1)]).sum(0)
    ),
    "views": apply(
        lambda x: torch.cat([x[:, ::3, 1::4].flatten(1), x.diagonal(0, 1, 2), x.unfold(2, 3, 2).flatten(1)], 1)
    ),
    "rearranging": apply(lambda x: x.roll(1, 2).repeat(1, 2, 1).tril().repeat_interleave(2, dim=1).cumsum(1)),
    "indexing": apply(lambda x: x[:, [0, -1, 0], [1, 2, 1]] + x[:, 0, [3, 3, 5]] + x.topk(3).values[:, 1]),
    "einsum": apply(lambda x: torch.einsum("nij,nkj->nik", x, x.clamp(-0.5, 0.5).abs().add(1).sqrt())),
    "writes in place": apply(change_in_place),
    "bilinear": Case(lambda: classify(Custom(lambda self, x: self.layer(x, x), layer=nn.Bilinear(4, 4, 5))), (4,)),
    "float64": Case(lambda: nn.Linear(4, CLASSES).double(), (4,)),
    "one row": Case(lambda: classify(nn.Conv1d(2, 3, 2), nn.MaxPool1d(2)), (2, 7), settings={"batch_size": 1}),
    "conv1d": on_signals(lambda: nn.Conv1d(4, 6, 3, stride=3, padding=2, dilation=2, groups=2)),
    "conv1d same": on_signals(lambda: nn.Conv1d(4, 4, 3, padding="same", padding_mode="circular")),
    "conv2d": on_images(lambda: nn.Conv2d(4, 6, (3, 2), stride=(2, 3), padding=(1, 0), dilation=(2, 1), groups=2)),
    "depthwise": on_images(
        lambda: nn.Conv2d(4, 8, 3, stride=2, padding=1, groups=4, bias=False, padding_mode="reflect")
    ),
    "pointwise with stride": on_images(lambda: nn.Conv2d(4, 3, 1, stride=2, padding=2, padding_mode="replicate")),
    "transposed": on_images(lambda: nn.ConvTranspose2d(4, 6, 3, stride=2, padding=1, output_padding=1, groups=2)),
    "conv3d": Case(lambda: classify(nn.Conv3d(1, 2, 2), nn.Conv3d(2, 2, 2, 2), nn.MaxPool3d(2)), (1, 5, 6, 5)),
    "max pool 1d": on_signals(lambda: nn.MaxPool1d(3, 2, 1)),
    "max pool 2d": on_images(lambda: nn.Sequential(nn.ReLU(), nn.MaxPool2d(2))),
    "max pool ceil": on_images(lambda: nn.MaxPool2d((2, 3), 2, 1, dilation=(1, 2), ceil_mode=True)),
    "average pool 1d": on_signals(lambda: nn.AvgPool1d(3, 2, 1, count_include_pad=False)),
    "average pool 2d": on_images(lambda: nn.AvgPool2d(3, 2, 1, ceil_mode=True)),
    "average pool divisor": on_images(lambda: nn.AvgPool2d(2, divisor_override=3)),
    "adaptive average": on_images(lambda: nn.Sequential(nn.AdaptiveAvgPool2d((4, 3)), nn.AdaptiveAvgPool2d(1))),
    "adaptive max 1d": on_signals(lambda: nn.AdaptiveMaxPool1d(1)),
    "adaptive max 2d": on_images(lambda: nn.AdaptiveMaxPool2d((4, 3))),
    "upsampling": on_images(lambda: nn.Sequential(nn.Upsample(scale_factor=1.5), nn.Upsample((5, 7), mode="bilinear"))),
    "pixel shuffle": on_images(lambda: nn.PixelShuffle(2)),
    "layer norm": on_images(lambda: nn.Sequential(nn.LayerNorm([9, 8]), nn.RMSNorm(8))),
    "group norm": on_images(lambda: nn.GroupNorm(2, 4)),
    "instance norm": on_images(lambda: nn.InstanceNorm2d(4, affine=True)),
    "weight norm": on_signals(lambda: nn.utils.parametrizations.weight_norm(nn.Conv1d(4, 4, 2))),
    "frozen layers": Case(FrozenBase, (2, 5, 5)),
    "hashed n-grams": on_tokens(hash_ngrams),
    "embedding bag": Case(lambda: classify(nn.EmbeddingBag(VOCABULARY, 4)), (4,), has_tokens=True),
    "one-hot": on_tokens(lambda self, x: self.embedding(x) * F.one_hot(x, VOCABULARY)[..., :8]),
    "gru": recurrent(lambda: nn.GRU(8, 5, 2, batch_first=True, bidirectional=True)),
    "lstm": recurrent(lambda: nn.LSTM(8, 5, 2, batch_first=True, bidirectional=True)),
    "lstm with projection": recurrent(lambda: nn.LSTM(8, 5, proj_size=3, batch_first=True, bias=False)),
    "rnn": recurrent(lambda: nn.RNN(8, 5, batch_first=True)),
    "cells": on_tokens(run_cells, lstm=lambda: nn.LSTMCell(8, 6), gru=lambda: nn.GRUCell(6, 5)),
    "last token": on_tokens(take_last_token, rnn=lambda: nn.GRU(8, 5, batch_first=True)),
    "attention": on_tokens(attend_with_padding, attention=lambda: nn.MultiheadAttention(8, 2, batch_first=True)),
    "language model": Case(LanguageModel, (4,), True, "tokens", {"loss": nn.CrossEntropyLoss(ignore_index=0)}),
    "weighted tokens": Case(
        LanguageModel, (4,), True, "tokens", {"loss": nn.CrossEntropyLoss(torch.arange(1.0, 12.0), label_smoothing=0.1)}
    ),
    "class weights": with_loss(nn.CrossEntropyLoss(CLASS_WEIGHTS, label_smoothing=0.1), accumulate_grad_batches=2),
    "summed loss": with_loss(nn.CrossEntropyLoss(reduction="sum")),
    "soft labels": with_loss("cross_entropy", "soft"),
    "weighted soft labels": with_loss(nn.CrossEntropyLoss(CLASS_WEIGHTS), "soft"),
    "nll": Case(lambda: nn.Sequential(nn.Linear(4, CLASSES), nn.LogSoftmax(1)), (4,), settings={"loss": "nll"}),
    "bce": with_loss(nn.BCEWithLogitsLoss(pos_weight=CLASS_WEIGHTS), "binary"),
    "bce on probabilities": Case(
        lambda: nn.Sequential(nn.Linear(4, CLASSES), nn.Sigmoid()),
        (4,),
        target="binary",
        settings={"loss": nn.BCELoss(), "metrics": ("accuracy",)},
    ),
    **{name: with_loss(name, "values") for name in ("mse", "l1", "huber")},
    "summed mse": with_loss(nn.MSELoss(reduction="sum"), "values", accumulate_grad_batches=2),
    "smooth l1": with_loss(nn.SmoothL1Loss(), "values"),
    "focal loss": with_loss(focal_loss, metrics=("accuracy",)),
    "dice loss": with_loss(dice_loss, "binary"),
    "cox loss": with_loss(cox_loss, "values"),
    "ignore_index in a callable": with_loss(ignore_first_class),
}
"""The cases without randomness."""

RANDOM_CASES = {
    "dropout": Case(lambda: classify(nn.Linear(4, 6), nn.Dropout(0.3), nn.Linear(6, 6), nn.Dropout(0.5, True)), (4,)),
    "channel dropout": on_images(lambda: nn.Sequential(nn.Dropout2d(0.3), nn.AlphaDropout(0.2))),
    "dropout between recurrent layers": recurrent(lambda: nn.LSTM(8, 5, 2, batch_first=True, dropout=0.3)),
    "causal attention": on_tokens(attend_causally, projection=lambda: nn.Linear(8, 24)),
    "transformer with dropout": Case(lambda: LanguageModel(0.1), (4,), True, "tokens"),
    "gaussian noise": on_signals(lambda: Custom(lambda self, x: x * torch.randn_like(x) if self.training else x)),
}
