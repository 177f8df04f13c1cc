"""DP-SGD for torch modules: per-sample clipping against the reference, sensitivity, and models that mix examples."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, example_release
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import SGD, Adam, DPSGDConfig, Softmax, Torch
from hansa.learners.torch.engines.dp_trials import select_method
from hansa.learners.torch.engines.layer_gradients import _dense
from hansa.learners.torch.engines.per_sample_gradients import LOOP, _clip_by_vmap, clip_rows
from hansa.learners.torch.losses.named import LOSSES
from hansa.learners.torch.model.module import CachedModule

SECRET = Key.of_secret(bytes(range(32)))
LOW_NOISE = DPSGDConfig(noise_multiplier=1e-6, max_grad_norm=0.3)


class Tied(nn.Module):
    """Use one layer twice, and a parameter outside any layer."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.outer, self.shift = nn.Linear(6, 6), nn.Linear(6, 3), nn.Parameter(torch.zeros(6))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.outer(torch.tanh(self.inner(torch.tanh(self.inner(x)) + self.shift)))
        return output


class SequenceFirst(nn.Module):
    """Feed a layer sequence-first inputs, with the batch on axis 1."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.outer = nn.Linear(2, 4), nn.Linear(12, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden: torch.Tensor = self.inner(x.reshape(-1, 3, 2).transpose(0, 1)).relu()
        output: torch.Tensor = self.outer(hidden.transpose(0, 1).flatten(1))
        return output


def convolutional() -> nn.Module:
    return nn.Sequential(
        nn.Unflatten(1, (2, 3)), nn.Conv1d(2, 4, 2, padding=1, groups=2), nn.ReLU(inplace=True), nn.GroupNorm(2, 4),
        nn.Linear(4, 5, bias=False), nn.LayerNorm(5), nn.Flatten(), nn.Linear(20, 3),
    )  # fmt: skip


def images() -> nn.Module:
    return nn.Sequential(
        nn.Unflatten(1, (1, 2, 3)), nn.Conv2d(1, 2, 2, stride=(1, 2), dilation=(1, 1), bias=False), nn.Tanh(),
        nn.Flatten(), nn.Linear(2, 3),
    )  # fmt: skip


def make_examples(size: int = 23) -> Examples:
    rng = np.random.default_rng(0)
    return Examples(rng.normal(size=(size, 6)).astype(np.float32), rng.integers(0, 3, size))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "layered"),
    [(convolutional, True), (images, True), (Tied, False), (SequenceFirst, True)],
)
def test_clipping_methods_match_reference(model: Callable[[], nn.Module], layered: bool) -> None:
    learner, data = Torch(model=model, optimizer=Adam(0.05), batch_size=8, dp_sgd=LOW_NOISE, epochs=2), make_examples()
    start = learner.init(Key.root(1), data)
    works = [LocalWork(proximal=0.3), LocalWork(gradient_correction=np.full(start.size, 0.01)), LocalWork()]
    parties = [data, make_examples(9), make_examples(0)]
    rngs = [SECRET.child("party", index) for index in range(3)]
    updates = learner.fit_many(start, parties, works, rngs)
    expected = replace(learner, engine="sequential").fit_many(start, parties, works, rngs)
    for update, reference, party in zip(updates, expected, parties, strict=True):
        np.testing.assert_allclose(update.delta.array, reference.delta.array, atol=2e-4)
        assert (release := example_release(learner, len(party))) is not None
        assert update.scalars == {"steps": release.steps}, "the training loss is not covered by the DP guarantee"

    cached = CachedModule(model(), torch.device("cpu"), 0, isolated=True)
    method = select_method(LOSSES["cross_entropy"], cached, cached.flat.clone(), data, use_loop=False)
    assert method is not LOOP
    assert (method.clip_and_sum is not _clip_by_vmap) == layered


def test_linear_layer_matches_numpy_dp_sgd() -> None:
    privacy, data = DPSGDConfig(1.0, max_grad_norm=0.3), make_examples()
    numpy_learner = Softmax(optimizer=SGD(0.1), batch_size=8, dp_sgd=privacy)
    torch_learner = Torch(model=lambda: nn.Linear(6, 3), optimizer=SGD(0.1), batch_size=8, dp_sgd=privacy)
    start = numpy_learner.init(Key.root(0), data)
    same = Params(start.flat, torch_learner.init(Key.root(0), data).layout)
    expected = numpy_learner.fit(start, data, LocalWork(), SECRET).delta.array
    np.testing.assert_allclose(torch_learner.fit(same, data, LocalWork(), SECRET).delta.array, expected, atol=1e-5)


class StoresExample(nn.Module):
    """Keep an example in a buffer."""

    seen: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(6, 3)
        self.register_buffer("seen", torch.zeros(6), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        with torch.no_grad():
            self.seen.copy_(x[0])
        output: torch.Tensor = self.layer(x - self.seen)
        return output


class Centred(nn.Linear):
    """Subtract the mean of the batch."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return super().forward(input - input.mean(0))


def remembers_in_closure() -> nn.Module:
    layer, previous = nn.Linear(6, 3), [torch.zeros(3)]

    def add_previous(module: nn.Module, inputs: Any, output: torch.Tensor) -> torch.Tensor:
        result, previous[0] = output + previous[0], output.detach().mean(0)
        return result

    layer.register_forward_hook(add_previous)
    return layer


def batch_norm_net(**settings: Any) -> nn.Module:
    return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4, **settings), nn.Linear(4, 3))


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"model": batch_norm_net}, "model Sequential: its layer '1' uses batch statistics; use GroupNorm"),
        ({"model": lambda: batch_norm_net(track_running_stats=False)}, "layer '1' uses batch statistics"),
        ({"model": lambda: Centred(6, 3)}, "calls 'mean' over the batch"),
        ({"model": StoresExample}, "updates buffer 'seen'"),
        ({"model": lambda: nn.Linear(6, 3).half()}, "float32 or float64"),
        ({"loss": lambda output, target: torch.cdist(output, output).mean()}, "per-example loss"),
        ({"loss": lambda output, target: output[1].sum()}, "batch of size 1"),
        ({"model": remembers_in_closure}, "state outside the module"),
        ({"precision": "bfloat16"}, "precision 'float32'"),
        ({"engine": "batched"}, "engine 'auto'"),
    ],
)
def test_settings_that_void_dp_are_rejected(settings: dict[str, Any], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        Torch(**{"model": lambda: nn.Linear(6, 3), "dp_sgd": LOW_NOISE, **settings}).init(Key.root(0), make_examples())


def test_batch_norm_in_eval_mode_is_allowed() -> None:
    def model() -> nn.Module:
        module = batch_norm_net()
        module.get_submodule("1").eval()
        return module

    learner, data = Torch(model=model, batch_size=8, dp_sgd=LOW_NOISE), make_examples()
    update = learner.fit(start := learner.init(Key.root(0), data), data, LocalWork(), SECRET)
    assert update.delta.array[: start.layout.trained].any()
    assert not update.delta.array[start.layout.trained :].any()


@pytest.mark.parametrize("model", [convolutional, Tied])
def test_sensitivity_is_bounded_by_clip_norm(model: Callable[[], nn.Module]) -> None:
    """The noise is calibrated to this sensitivity, so it must hold for any example."""
    learner = Torch(model=model, optimizer=SGD(1.0), batch_size=64, dp_sgd=LOW_NOISE)
    data = make_examples(24)
    start = learner.init(Key.root(1), data)
    for value in (0.0, 1e3, 1e12, 1e30):
        x = np.concatenate([data.x, np.full((1, 6), value, np.float32)])
        adjacent = Examples(x, np.append(data.y, 0))
        without, with_example = (
            learner.fit(start, dataset, LocalWork(), SECRET).delta.array * len(dataset) for dataset in (data, adjacent)
        )
        assert np.linalg.norm(without - with_example) <= 0.3 * 1.001


def test_ghost_norm_does_not_underflow() -> None:
    squares, _ = _dense(nn.Linear(1, 1), torch.tensor([[1e18]]), torch.tensor([[2e-23]]))
    assert float(squares.sqrt()) == pytest.approx(2e-5)


@pytest.mark.slow
def test_clip_norm_is_accurate_for_millions_of_parameters() -> None:
    clipped = clip_rows([torch.full((1, 8_000_000), 0.1)], 1.0)
    assert float(clipped.double().norm()) == pytest.approx(1.0, abs=1e-5)
