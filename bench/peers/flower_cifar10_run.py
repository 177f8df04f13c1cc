"""Time :mod:`bench.peers.cifar10` in Flower's simulation, in its own environment; print one JSON object.

Each core runs one actor, which caches the data and a module. Nothing is evaluated.

    python bench/peers/flower_cifar10_run.py ROUNDS DATA.npz MODEL.npy
"""

from __future__ import annotations

import json
import os
import sys
from functools import cache
from importlib import import_module
from typing import Any

os.environ.update(FLWR_TELEMETRY_ENABLED="0", RAY_USAGE_STATS_ENABLED="0")

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from torch.nn import functional as F

client = ClientApp()
setting = import_module("simple_cnn")


@cache
def _load_cached(path: str) -> tuple[Any, Any, Any]:
    torch.set_num_threads(1)
    archive = np.load(path)
    return torch.from_numpy(archive["x"]), torch.from_numpy(archive["y"]), setting.SimpleCNN()


def _train_client(message: Message, context: Context) -> Message:
    x, y, module = _load_cached(os.environ["HANSA_BENCH_DATA"])
    module.load_state_dict(message.content["arrays"].to_torch_state_dict())
    user = int(context.node_config["partition-id"])

    images = x[user].float()
    labels = y[user]
    optimizer = torch.optim.SGD(module.parameters(), setting.RATE)
    for rows in torch.randperm(len(labels)).split(setting.BATCH):
        optimizer.zero_grad()
        torch.autograd.backward(F.cross_entropy(module(images[rows]), labels[rows]))
        optimizer.step()

    metrics = MetricRecord({"num-examples": len(labels)})
    return Message(RecordDict({"arrays": ArrayRecord(module.state_dict()), "metrics": metrics}), reply_to=message)


client.train()(_train_client)


def main(rounds: int, path: str, model_path: str) -> None:
    os.environ["HANSA_BENCH_DATA"] = path
    archive = np.load(path)
    server = ServerApp()
    users = len(archive["y"])
    start = setting.load_model(torch.from_numpy(archive["start"]))

    def serve(grid: Grid, context: Context) -> None:
        cohort = int(archive["cohort"])  # a fraction alone would apply to the nodes that have registered so far
        strategy = FedAvg(
            fraction_train=cohort / users, fraction_evaluate=0.0, min_train_nodes=cohort, min_available_nodes=users
        )
        strategy.start(grid, ArrayRecord(start.state_dict()), num_rounds=rounds)

    server.main()(serve)
    print(json.dumps(import_module("flower_app_run").time_app(server, client, users, model_path)))


if __name__ == "__main__":
    # The actors get the client by reference to this module's own name, not to __main__.
    import_module("flower_cifar10_run").main(int(sys.argv[1]), sys.argv[2], sys.argv[3])
