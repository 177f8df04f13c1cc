"""An ordinary Flower ``ClientApp``: each message builds a module, and each client holds 18 handwritten digits.

The variable ``DIGITS_FILE`` names the data. The order of the examples is seeded, so two simulators reach the same model.
"""

from __future__ import annotations

import os
from functools import cache

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

app = ClientApp()


def make_model() -> nn.Module:
    """Return a network with one hidden layer and 4,810 parameters."""
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


@cache
def read_file(path: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return all clients' features and labels."""
    with np.load(path) as archive:
        return torch.from_numpy(archive["x"]), torch.from_numpy(archive["y"])


def load(message: Message, context: Context) -> tuple[nn.Module, TensorDataset]:
    """Return the received model and the client's data."""
    model = make_model()
    x, y = read_file(os.environ["DIGITS_FILE"])
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return model, TensorDataset(x[context.node_config["partition-id"]], y[context.node_config["partition-id"]])


@app.train()  # type: ignore[untyped-decorator]  # Flower is not installed where types are checked
def train(message: Message, context: Context) -> Message:
    """Train for one epoch."""
    model, dataset = load(message, context)
    config = message.content["config"]

    optimizer = torch.optim.SGD(model.parameters(), config["lr"])
    losses = []
    generator = torch.Generator().manual_seed(config["server-round"])
    for x, y in DataLoader(dataset, batch_size=10, shuffle=True, generator=generator):
        loss = F.cross_entropy(model(x), y)
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        optimizer.step()
        losses.append(loss.item())

    metrics = MetricRecord({"train_loss": sum(losses) / len(losses), "num-examples": len(dataset)})
    return Message(RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=message)


@app.evaluate()  # type: ignore[untyped-decorator]
def evaluate(message: Message, context: Context) -> Message:
    """Report the accuracy on the client's data."""
    model, dataset = load(message, context)
    x, y = dataset.tensors
    with torch.no_grad():
        accuracy = (model(x).argmax(1) == y).float().mean().item()

    metrics = MetricRecord({"eval_accuracy": accuracy, "num-examples": len(dataset)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
