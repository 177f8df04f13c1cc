"""fleet/browser and fleet/python: the time of local training with the TypeScript SDK in Chromium, and with the Python SDK.

The baseline is a plain PyTorch loop on one thread, with the same model, examples, batch size and optimizer. Both are timed in
turns after a first run, so neither includes loading. The browser's time includes passing the examples to its worker.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np
import torch
from torch import nn

from bench.figure import Disagreement, Figure, Figures, Size
from bench.fleet.browser import launch_chromium, serve_folder, write_app
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.identity.signed_statements import sign_statement
from hansa.device.graph_files import GraphFiles
from hansa.device.local_model import LocalModel, ModelGraphs
from hansa.device.report import digest_task
from hansa.device.task import MODEL_LABEL, SERVER, Blob, Envelope, LocalTraining, Model
from hansa.fleet.device_graphs import export_graphs
from hansa.fleet.protocols.rounds import serialize_parameters
from hansa.learners import SGD, Torch

if TYPE_CHECKING:
    from playwright.sync_api import Page

_BATCH_SIZE: Final = 16
_LEARNING_RATE: Final = 0.05
_CLASSES: Final = 10
_SYMBOLS: Final = 80

_PREPARE: Final = """async ({ population, key, x, y }) => {
    const options = { gateway: location.origin, population, federationKey: key, helperKey: key, token: () => "" };
    window.model = await new hansa.Device(options).getModel();
    window.examples = { x: Float32Array.from(x), y };
    return (await model.evaluate(examples)).loss;
}"""
_TRAIN: Final = """async () => {
    const start = performance.now();
    await model.fineTune(examples);
    return performance.now() - start;
}"""


def make_mlp() -> nn.Module:
    """Return an MLP for 28 x 28 pixels."""
    return nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, _CLASSES))


def make_cnn() -> nn.Module:
    """Return a CNN with two convolutions, for 28 x 28 pixels."""
    first = [nn.Conv2d(1, 8, 5), nn.ReLU(), nn.MaxPool2d(2)]
    second = [nn.Conv2d(8, 16, 5), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(256, _CLASSES))


class Recurrent(nn.Module):
    """A GRU that classifies a sequence of symbols."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(_SYMBOLS, 16)
        self.gru = nn.GRU(16, 128, batch_first=True)
        self.head = nn.Linear(128, _CLASSES)

    def forward(self, symbols: torch.Tensor) -> torch.Tensor:
        states, _ = self.gru(self.embedding(symbols))
        logits: torch.Tensor = self.head(states[:, -1])
        return logits


def _list_cases(size: Size) -> list[tuple[str, Callable[[], nn.Module], Array, Array]]:
    """Return each figure's suffix, with its model, its 320 inputs and their labels. A smoke test takes only the first."""
    count = size.of(320, 32)
    rng = np.random.default_rng(0)
    pixels = rng.random((count, 784), np.float32)
    labels = np.arange(count) % _CLASSES

    cases: list[tuple[str, Callable[[], nn.Module], Array, Array]] = [
        ("", make_mlp, pixels, labels),
        ("/cnn", make_cnn, pixels.reshape(count, 1, 28, 28), labels),
        ("/gru", Recurrent, rng.integers(_SYMBOLS, size=(count, 20)), labels),
    ]
    return cases[: size.of(3, 1)]


def measure_python(size: Size) -> Figures:
    """Time one epoch of each model with the Python SDK.

    Raises:
        Disagreement: the SDK trains another model than PyTorch.
    """
    figures = []
    for suffix, make_model, x, labels in _list_cases(size):
        examples = Examples(x, labels)
        learner = Torch(model=make_model, optimizer=SGD(_LEARNING_RATE), batch_size=_BATCH_SIZE)
        key = Key.root(0)
        params = learner.init(key, examples)
        graphs = ModelGraphs(export_graphs(learner, params, examples))
        model = LocalModel(graphs, params.flat, LocalTraining("sgd", (_LEARNING_RATE,)), "run", 0)

        expected = learner.fit(params, examples, LocalWork(), key).delta.array
        update = model.fine_tune(x, labels, shuffle_key=key.digest).parameters - model.parameters
        if np.linalg.norm(update - expected) > 0.01 * np.linalg.norm(expected):
            raise Disagreement(f"the SDK's update differs from PyTorch's for {make_model.__name__}")

        sdk_times = []
        torch_times = []
        for _ in range(1 + size.of(9, 1)):
            start = time.perf_counter()
            model.fine_tune(x, labels)
            sdk_times.append(1e3 * (time.perf_counter() - start))
            torch_times.append(_time_pytorch(make_model(), x, labels))

        figures.append(Figure(f"fleet/python{suffix}", median(sdk_times[1:]), "ms", "PyTorch", median(torch_times[1:])))
    return figures


def measure(size: Size) -> Figures:
    """Time one epoch of each model in Chromium."""
    figures = []
    with launch_chromium() as browser:
        for suffix, make_model, x, labels in _list_cases(size):
            with tempfile.TemporaryDirectory(prefix="hansa-bench-") as site, serve_folder(Path(site)) as origin:
                write_app(Path(site))
                page = browser.new_page()
                page.goto(origin)
                _load_model(page, Path(site), make_model, Examples(x, labels))

                browser_times = []
                torch_times = []
                for _ in range(1 + size.of(9, 1)):
                    browser_times.append(page.evaluate(_TRAIN))
                    torch_times.append(_time_pytorch(make_model(), x, labels))
                page.close()

            name = f"fleet/browser{suffix}"
            figures.append(Figure(name, median(browser_times[1:]), "ms", "PyTorch", median(torch_times[1:])))
    return figures


def _load_model(page: Page, site: Path, make_model: Callable[[], nn.Module], examples: Examples) -> None:
    """Give the page a model and the examples.

    Raises:
        Disagreement: the SDK computes another loss than PyTorch.
    """
    learner = Torch(model=make_model, optimizer=SGD(_LEARNING_RATE), batch_size=_BATCH_SIZE)
    params = learner.init(Key.root(0), examples)
    key = _publish(site, serialize_parameters(params), export_graphs(learner, params, examples))

    arguments = {"population": "bench", "key": key, "x": examples.x.ravel().tolist(), "y": examples.y.tolist()}
    loss = page.evaluate(_PREPARE, arguments)
    expected = learner.evaluate(params, examples)["loss"]
    if abs(loss - expected) > 1e-4:
        raise Disagreement(f"the loss is {loss} in Chromium, and {expected} in PyTorch")


def _publish(site: Path, parameters: bytes, graphs: GraphFiles) -> str:
    """Write a signed model under the paths at which a gateway would serve it, and return the signer's public key."""
    model = Model("bench", 0, Blob.of(parameters), graphs.describe(), LocalTraining("sgd", (_LEARNING_RATE,)))
    payload = msgspec.json.encode(model)
    keys = SealingKeys.make()
    signature = sign_statement(keys, "run", SERVER, MODEL_LABEL, digest_task(payload))

    files = {f"blobs/{Blob.of(blob).sha256}": blob for blob in (parameters, graphs.training, graphs.inference)}
    files["populations/bench/model"] = msgspec.json.encode(Envelope("run", payload, {SERVER: signature}))
    for name, content in files.items():
        path = site / "v1" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)

    return keys.public.sign.hex()


def _time_pytorch(model: nn.Module, x: Array, y: Array) -> float:
    """Return the milliseconds of one epoch on one thread."""
    inputs = torch.from_numpy(x)
    targets = torch.from_numpy(y)
    optimizer = torch.optim.SGD(model.parameters(), lr=_LEARNING_RATE)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)

    start = time.perf_counter()
    for batch in torch.randperm(len(inputs)).split(_BATCH_SIZE):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs[batch]), targets[batch]).backward()
        optimizer.step()
    seconds = time.perf_counter() - start

    torch.set_num_threads(threads)
    return 1e3 * seconds
