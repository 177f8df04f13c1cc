"""A small instance of each registered learner, with data that it can train on.

All have plain SGD and no dropout, so that they have a reference in NumPy. A framework is imported only when its learner is built.
"""

import functools
import os
import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.config import registry
from hansa.core.examples import Examples, Shard

FEATURES, CLASSES = 4, 3
LEARNING_RATE = 0.1
BATCH_SIZE = 8
PARTIES = ("north", "south", "west", "east", "centre", "coast", "island")
SIZES = (19, 27, 21, 30, 18, 25, 22)
"""None is a multiple of the batch size."""
FRAMEWORKS = {"jax", "keras", "lightning", "hugging_face", "script", "flower"}
"""The learners that take a second or more to start."""
TREES = {"boosted_trees", "xgboost", "lightgbm"}


@functools.cache
def make_arrays(party):
    """Return a party's features and labels. Its classes overlap, and it lacks one of them."""
    centres = np.random.default_rng(0).normal(size=(CLASSES, FEATURES))
    y = (party + (np.arange(SIZES[party % len(SIZES)]) % 3 == 0)) % CLASSES
    x = centres[y] + np.random.default_rng(party + 1).normal(size=(len(y), FEATURES))
    return x.astype(np.float32), y


@functools.cache
def make_data(parties=4, task="classes"):
    """Return data for the task ``classes``, ``binary`` or ``numbers``, or with ``options`` only each party's index."""
    names = [*PARTIES, *(f"party-{index}" for index in range(len(PARTIES), parties))][:parties]
    if task == "options":
        return hs.data.local({name: {"party": index} for index, name in enumerate(names)})

    shards = {}
    for index, name in enumerate(names):
        x, y = make_arrays(index)
        targets = {"classes": y, "binary": y % 2, "numbers": x[:, 0] + y.astype(np.float32)}[task]
        shards[name] = Shard(Examples(x, targets), Examples(x[::2], targets[::2]))
    return hs.data.from_parties(shards)


def get_task(learner):
    tasks = {"linear": "numbers", "hugging_face": "options", "script": "options", "flower": "options"}
    return "binary" if learner in TREES else tasks.get(learner, "classes")


def make_network():
    from torch import nn

    return nn.Sequential(nn.Linear(FEATURES, 6), nn.Tanh(), nn.Linear(6, CLASSES))


def make_dropout_network():
    from torch import nn

    return nn.Sequential(nn.Linear(FEATURES, 6), nn.Tanh(), nn.Dropout(0.2), nn.Linear(6, CLASSES))


def make_batch_norm_network():
    from torch import nn

    return nn.Sequential(nn.Linear(FEATURES, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, CLASSES))


def make_base(width=5):
    import torch

    with torch.random.fork_rng():
        torch.manual_seed(0)
        return torch.nn.Linear(FEATURES, width)


def train(model, batches, learning_rate=LEARNING_RATE):
    import torch

    optimizer = torch.optim.SGD(model.parameters(), learning_rate)
    for x, y in batches:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def make_lightning_module(make_layers=make_network):
    import lightning
    import torch

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = make_layers()

        def forward(self, x):
            return self.net(x)

        def training_step(self, batch, index):
            return torch.nn.functional.cross_entropy(self(batch[0]), batch[1])

        def validation_step(self, batch, index):
            self.log("val_loss", self.training_step(batch, index))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), LEARNING_RATE)

    return Classifier()


def make_model_with_loss(make_layers=make_network):
    import torch

    class ModelWithLoss(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = make_layers()

        def forward(self, input, labels):
            return {"loss": torch.nn.functional.cross_entropy(self.net(input), labels)}

    return ModelWithLoss()


def make_trainer(model, party, learning_rate=LEARNING_RATE):
    """Return a trainer whose epoch is one batch."""
    from transformers import Trainer, TrainingArguments

    rows = [{"input": x, "labels": y} for x, y in zip(*make_arrays(party), strict=True)]
    arguments = TrainingArguments(
        tempfile.gettempdir(),
        per_device_train_batch_size=len(rows),
        num_train_epochs=1,
        optim="sgd",
        learning_rate=learning_rate,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    return Trainer(model, arguments, train_dataset=rows, eval_dataset=rows)


def make_keras_model(momentum=0.0):
    import keras

    layers = [keras.layers.Dense(6, "tanh", name="body"), keras.layers.Dense(CLASSES, name="head")]
    model = keras.Sequential([keras.Input((FEATURES,)), *layers])
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(LEARNING_RATE, momentum), loss)
    return model


def make_keras_callbacks():
    import keras

    return [keras.callbacks.LearningRateScheduler(lambda epoch: LEARNING_RATE / 2)]


def init_jax(key, x, scale=0.3):
    weights = scale * np.random.default_rng(0).normal(size=(FEATURES, CLASSES))
    return {"w": weights.astype(np.float32), "b": np.zeros(CLASSES, np.float32)}


def apply_jax(params, x, gain=1.0, rngs=None):
    return gain * x @ params["w"] + params["b"]


def make_vectors(value=0.0):
    """Return the model of the script and the Flower app, whose loss is ``||w - 1||^2 / 2``."""
    return {"body": np.full(2, value), "head": np.full(2, value)}


SCRIPT = f"""
import numpy as np
from hansa import client

model = {{"body": np.zeros(2), "head": np.zeros(2)}}
for task in client.rounds(model, evaluate=lambda: (12, {{"loss": float(np.sum((model["body"] - 1) ** 2))}})):
    for _ in range(task.config.get("steps", 3)):
        for name, w in model.items():
            w -= {LEARNING_RATE} * (w - 1 + task.proximal_mu * (w - task.tensors[name]))
    client.send(model, examples=12)
"""

LIGHTNING_SCRIPT = """
import lightning
import torch
from hansa import client
from tests.generated.small_learners import make_arrays, make_lightning_module

trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False)
client.patch(trainer)
examples = torch.utils.data.TensorDataset(*map(torch.from_numpy, make_arrays(0)))
trainer.fit(make_lightning_module(), torch.utils.data.DataLoader(examples, len(examples)))
"""


def list_programs():
    """Return the ``programs`` of a simulation with the learner ``script``."""
    scripts = {"train": SCRIPT, "lightning": LIGHTNING_SCRIPT}
    repository = Path(__file__).parents[2]
    return {name: {"command": [sys.executable, "-c", text], "folder": repository} for name, text in scripts.items()}


def make_flower_app(pull=LEARNING_RATE):
    """Return an app that takes one step, and whose results depend on every entry of its configs."""
    os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
    pytest.importorskip("flwr")
    from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    def sum_configs(message, context):
        entries = {**context.run_config, **message.content["config"]}
        return sum(value for name, value in entries.items() if name in ("extra", "other-round"))

    def train_step(message, context):
        target = 1 + sum_configs(message, context)
        arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
        trained = ArrayRecord({name: Array(w - pull * (w - target)) for name, w in arrays.items()})
        metrics = MetricRecord({"num-examples": 12, "train_loss": 1.0, "other": 2.0})
        return Message(RecordDict({"arrays": trained, "metrics": metrics}), reply_to=message)

    def evaluate(message, context):
        metrics = MetricRecord({"num-examples": 12, "loss": 1.0 + sum_configs(message, context), "other": 2.0})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    app = ClientApp()
    app.train()(train_step)
    app.evaluate()(evaluate)
    return app


_MANAGED = {"optimizer": hs.SGD(LEARNING_RATE), "batch_size": BATCH_SIZE}
SETTINGS = {
    "linear": _MANAGED,
    "softmax": _MANAGED | {"classes": CLASSES},
    "mlp": _MANAGED | {"classes": CLASSES, "hidden": (6,), "activation": "tanh"},
    "torch": _MANAGED | {"model": make_network, "engine": "sequential"},
    "jax": _MANAGED | {"model": (init_jax, apply_jax)},
    "keras": {"model": make_keras_model, "batch_size": BATCH_SIZE},
    "lightning": {"model": make_lightning_module, "batch_size": BATCH_SIZE},
    "hugging_face": {"model": make_model_with_loss, "trainer": make_trainer},
    "torch_loop": {"model": make_network, "train": train, "batch_size": BATCH_SIZE},
    "script": {"program": "train", "initial": make_vectors},
    "flower": {"initial": make_vectors},
    "sklearn": {
        "estimator": "sklearn.linear_model:SGDClassifier",
        "classes": CLASSES,
        "params": {"loss": "log_loss", "learning_rate": "constant", "eta0": LEARNING_RATE},
    },
    "pretrained": {"base": make_base, "head": hs.learners.Softmax(classes=CLASSES, **_MANAGED)},
    "boosted_trees": {"max_depth": 2, "min_samples_leaf": 2, "max_bins": 16},
    "xgboost": {"params": {"objective": "binary:logistic", "max_depth": 2}},
    "lightgbm": {"params": {"objective": "binary", "min_data_in_leaf": 2}},
}


def build_learner(name, **changes):
    """Return a learner of the registry. A new one needs an entry in :data:`SETTINGS`."""
    if name == "flower":
        changes = {"app": make_flower_app()} | changes
    return registry.find("learners", name)(**SETTINGS[name] | changes)
