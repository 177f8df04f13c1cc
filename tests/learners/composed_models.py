"""PyTorch models composed of named layers, and a check of every engine on them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations

from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners.optimizers import SGD
from hansa.learners.torch import Torch
from tests.learners.engine_checks import record_fallbacks
from tests.learners.torch_reference import BATCH, CLASSES, WIDTH, make_parties, reference_fit

ENGINES: tuple[str, ...] = (
    "sequential",
    "auto",
    "layerwise",
    "batched",
)


class FunctionLayer(nn.Module):
    """A layer whose forward is a function of itself and its input."""

    def __init__(self, function: Callable[[Any, Any], Any]) -> None:
        super().__init__()
        self.function, self.inner, self.calls = function, nn.Linear(WIDTH, WIDTH), 0
        self.temperatures = [1.0]
        self.register_buffer("average", torch.ones(WIDTH))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.function(self, x)
        return output


def counted(layer: Any, x: Any) -> Any:
    layer.calls += layer.training
    layer.temperatures.append(0.9 * layer.temperatures[-1])
    return x * (0.5 + 0.1 * layer.calls) / layer.temperatures[-1]


def averaged(layer: Any, x: Any) -> Any:
    if layer.training:
        layer.average = 0.9 * layer.average + 0.1 * x.detach().abs().mean(0)
    return x / (0.5 + layer.average)


def renormed(layer: Any, x: Any) -> Any:
    layer.inner.weight.data = layer.inner.weight.data / layer.inner.weight.data.norm()
    return layer.inner(x)


def without_gradient(layer: Any, x: Any) -> Any:
    with torch.no_grad():
        hidden = layer.inner(x)
    return x + hidden


def noisy(layer: Any, x: Any) -> Any:
    return x + torch.as_tensor(np.random.normal(size=tuple(x.shape)), dtype=x.dtype) * layer.training  # noqa: NPY002


def frozen() -> nn.Module:
    return nn.Linear(WIDTH, WIDTH).requires_grad_(False)


def eval_batch_norm() -> nn.Module:
    return nn.BatchNorm1d(WIDTH).eval()


LAYERS: dict[str, Callable[[], nn.Module]] = {
    "linear": lambda: nn.Linear(WIDTH, WIDTH),
    "unbiased": lambda: nn.Linear(WIDTH, WIDTH, bias=False),
    "tanh": nn.Tanh,
    "gelu": nn.GELU,
    "relu": nn.ReLU,
    "dropout": lambda: nn.Dropout(0.3),
    "layer norm": lambda: nn.LayerNorm(WIDTH),
    "running norm": lambda: nn.BatchNorm1d(WIDTH),
    "batch statistics": lambda: nn.BatchNorm1d(WIDTH, track_running_stats=False),
    "eval-mode norm": eval_batch_norm,
    "frozen": frozen,
    "weight norm": lambda: parametrizations.weight_norm(nn.Linear(WIDTH, WIDTH)),
    "spectral norm": lambda: parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    "centred": lambda: FunctionLayer(lambda layer, x: x - x.mean(0)),
    "softmax over the batch": lambda: FunctionLayer(lambda layer, x: x * x.softmax(0)),
    "branch on the batch": lambda: FunctionLayer(lambda layer, x: x * 2 if len(x) == BATCH else x),
    "divided by batch size": lambda: FunctionLayer(lambda layer, x: x / x.shape[0]),
    "similar rows": lambda: FunctionLayer(lambda layer, x: (x @ x.T).tanh() @ x),
    "detached": lambda: FunctionLayer(lambda layer, x: x + layer.inner(x).detach()),
    "no gradient": lambda: FunctionLayer(without_gradient),
    "counted": lambda: FunctionLayer(counted),
    "averaged": lambda: FunctionLayer(averaged),
    "renormed": lambda: FunctionLayer(renormed),
    "noisy": lambda: FunctionLayer(noisy),
}


def mask_gradient(layer: nn.Linear) -> None:
    mask = torch.ones_like(layer.weight)
    mask[0] = 0
    layer.weight.register_hook(lambda gradient: gradient * mask)  # type: ignore[no-untyped-call]


def halve_gradient(module: nn.Module, grad_input: Any, grad_output: Any) -> Any:
    return (grad_input[0] * 0.5,)


HOOKS: dict[str, Callable[[nn.Linear], object]] = {
    "none": lambda layer: None,
    "gradient": mask_gradient,
    "forward": lambda layer: layer.register_forward_hook(lambda module, inputs, output: 2 * output),
    "before": lambda layer: layer.register_forward_pre_hook(lambda module, inputs: (inputs[0].clamp(-1, 1),)),
    "backward": lambda layer: layer.register_full_backward_hook(halve_gradient),
}


def make_model(layers: Sequence[str], hook: str = "none", shared: str = "none", wide: bool = True) -> nn.Module:
    first, last = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, CLASSES)
    parts = [first, *(LAYERS[name]() for name in layers)]
    HOOKS[hook](last)
    if shared == "layer":
        parts.append(first)
    elif shared == "activation":
        activation = nn.Tanh()
        parts += [activation, nn.Linear(WIDTH, WIDTH), activation]
    elif shared == "weight":
        other = nn.Linear(WIDTH, WIDTH)
        other.weight = first.weight
        parts += [nn.Tanh(), other]
    module = nn.Sequential(*parts, last)
    return module.double() if wide else module


def check_engines(make: Callable[[], nn.Module], sizes: Sequence[int], wide: bool = True) -> set[str]:
    """Compare each engine with the plain loop, and ``evaluate_many`` with ``evaluate``; return the engines that ran."""
    datas, supported = make_parties(sizes), set[str]()
    works, rngs = [LocalWork()] * len(datas), [Key.root(index) for index in range(len(datas))]
    learner = Torch(model=make, optimizer=SGD(0.05), batch_size=BATCH, engine="sequential")
    params = learner.init(Key.root(3), datas[0])
    expected = [reference_fit(learner, params, data, rng) for data, rng in zip(datas, rngs, strict=True)]
    for engine in ENGINES:
        with record_fallbacks() as fallbacks:
            updates = replace(learner, engine=engine).fit_many(params, datas, works, rngs)
        if not fallbacks:
            supported.add(engine)
        for update, delta in zip(updates, expected, strict=True):
            difference = np.abs(update.delta.array - delta).max()
            assert difference <= (1e-8 if wide else 3e-3) * np.abs(delta).max(), f"{engine} differs by {difference:.2g}"
    single = [learner.evaluate(params, data)["loss"] for data in datas]
    assert [m["loss"] for m in learner.evaluate_many(params, datas)] == pytest.approx(
        single, rel=1e-9 if wide else 1e-4
    )
    return supported
