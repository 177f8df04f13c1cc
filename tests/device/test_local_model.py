"""A device's training and evaluation through exported graphs, against the learner's own."""

from typing import Any

import msgspec
import numpy as np
import pytest

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.device import ComputationFailed, LocalModel
from hansa.device.local_model import ModelGraphs
from hansa.device.task import LocalTraining
from hansa.errors import DataError
from hansa.fleet.device_graphs import export_graphs
from hansa.fleet.protocols.local_training import check_learner, describe_training
from hansa.learners import MLP, SGD, Adam, AdamW, Linear, Softmax, Torch
from hansa.learners.schedules import Cosine, Exponential, Warmup

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X = RNG.normal(size=(11, 5)).astype(np.float32)
LABELS = Examples(X, np.arange(11) % 3)
NUMBERS = Examples(X, X @ RNG.normal(size=5).astype(np.float32))
KEY = Key.root(3)
ROUND = 2


def make_network(dropout: float = 0.0) -> Any:
    from torch import nn

    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Dropout(dropout), nn.Linear(6, 3))


OPTIMIZERS = {
    "sgd": SGD(0.1),
    "momentum": SGD(0.1, momentum=0.9, weight_decay=0.1),
    "nesterov": SGD(0.1, momentum=0.5, nesterov=True),
    "adam": Adam(0.05),
    "adam's settings": Adam(0.05, betas=(0.7, 0.9), eps=0.01, weight_decay=0.1),
    "adamw": AdamW(0.05, weight_decay=0.3),
    "a schedule over rounds": SGD(0.1, schedule=Exponential(0.5)),
    "a schedule over epochs": SGD(0.1, schedule=Exponential(0.5, over="epochs")),
}
TORCH_SETTINGS = {
    **{name: {"optimizer": optimizer} for name, optimizer in OPTIMIZERS.items()},
    "steps": {"steps": 7, "optimizer": SGD(0.1, schedule=Warmup(2, Cosine(7, over="steps"), over="steps"))},
    "steps and a schedule over epochs": {"steps": 7, "optimizer": OPTIMIZERS["a schedule over epochs"]},
    "drop_last": {"drop_last": True},
    "max_grad_norm": {"max_grad_norm": 0.3, "optimizer": OPTIMIZERS["momentum"]},
    "a slower layer": {"layer_lr_scales": {"0": 0.25}, "optimizer": OPTIMIZERS["adamw"]},
    "a frozen layer": {
        "unfreeze_at_round": {"0": ROUND + 1},
        "max_grad_norm": 0.3,
        "optimizer": OPTIMIZERS["momentum"],
    },
    "a frozen layer with adam": {"unfreeze_at_round": {"3": ROUND + 1}, "optimizer": OPTIMIZERS["adamw"]},
}


def export(learner: Any, examples: Examples, **names: Any) -> tuple[Any, LocalModel]:
    check_learner(learner)
    params = learner.init(Key.root(0), examples)
    graphs = ModelGraphs(export_graphs(learner, params, examples, **names))
    training = describe_training(learner, params.layout, ROUND)
    return params, LocalModel(graphs, params.flat[: params.layout.trained], training, "run", ROUND - 1)


def require_equal_training(learner: Any, params: Any, model: LocalModel, examples: Examples) -> None:
    expected = learner.fit(params, examples, LocalWork(round=ROUND), KEY).delta.array
    update = model.fine_tune(examples.x, examples.y, shuffle_key=KEY.digest).parameters - model.parameters

    assert np.linalg.norm(expected) > 0.01
    np.testing.assert_allclose(update, expected, atol=1e-5)


@pytest.fixture(scope="module")
def network() -> tuple[Any, LocalModel]:
    return export(Torch(model=make_network, batch_size=4), LABELS, classes=("a", "b", "c"))


@pytest.mark.parametrize("n_examples", [11, 3])
@pytest.mark.parametrize("name", TORCH_SETTINGS)
def test_training_equals_the_torch_learner(network: Any, name: str, n_examples: int) -> None:
    params, exported = network
    settings = TORCH_SETTINGS[name]
    learner = Torch(model=make_network, batch_size=4, epochs=1 if "steps" in settings else 3, **settings)
    model = LocalModel(exported.graphs, exported.parameters, describe_training(learner, params.layout, ROUND), "run", 1)

    require_equal_training(learner, params, model, Examples(LABELS.x[:n_examples], LABELS.y[:n_examples]))


def test_every_setting_of_local_training_is_compared(network: Any) -> None:
    learners = [Torch(model=make_network, **settings) for settings in [*TORCH_SETTINGS.values(), {"epochs": 3}]]
    trainings = [describe_training(learner, network[0].layout, ROUND) for learner in learners]

    for field in msgspec.structs.fields(LocalTraining):
        assert len({getattr(training, field.name) for training in trainings}) > 1, field.name


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize(("kind", "examples"), [(Linear, NUMBERS), (Softmax, LABELS), (MLP, LABELS)])
def test_training_equals_the_built_in_learners(kind: Any, examples: Examples, name: str) -> None:
    learner = kind(optimizer=OPTIMIZERS[name], batch_size=4, epochs=2)
    require_equal_training(learner, *export(learner, examples), examples)


def test_evaluation_and_prediction_equal_the_learner(network: Any) -> None:
    params, model = network
    expected = Torch(model=make_network).evaluate(params, LABELS)

    assert model.evaluate(LABELS.x, LABELS.y) == pytest.approx({name: expected[name] for name in ("loss", "accuracy")})
    assert np.mean(model.predict(X).argmax(axis=1) == LABELS.y) == pytest.approx(expected["accuracy"])


@pytest.mark.parametrize("labels", [[0, 3], [-1, 0], [0, 0.5], ["a", "b"]])
def test_invalid_labels_are_the_developers_mistake(network: Any, labels: list[Any]) -> None:
    with pytest.raises(DataError):
        network[1].fine_tune(X[:2], labels)


def test_divergence_is_an_error(network: Any) -> None:
    with pytest.raises(ComputationFailed, match="scaled like the plan's data"):
        network[1].fine_tune(LABELS.x, LABELS.y, learning_rate=1e39)


def test_dropout_follows_the_shuffle_key() -> None:
    _, model = export(Torch(model=lambda: make_network(dropout=0.5), batch_size=4), LABELS)

    # With one example, only the dropout can depend on the key.
    first, again, other = (model.fine_tune(X[:1], [0], shuffle_key=bytes([n]) * 16).parameters for n in (1, 1, 2))
    assert np.array_equal(first, again) and not np.array_equal(first, other)
