"""An ordinary Flower ``ServerApp``: FedAvg, in which every client trains and evaluates in every round."""

from __future__ import annotations

import os
from importlib import import_module

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

app = ServerApp()


@app.main()  # type: ignore[untyped-decorator]  # Flower is not installed where types are checked
def main(grid: Grid, context: Context) -> None:
    """Run eight rounds."""
    client = import_module("digits_client")
    clients = len(client.read_file(os.environ["DIGITS_FILE"])[1])
    torch.manual_seed(0)
    strategy = FedAvg(min_train_nodes=clients, min_evaluate_nodes=clients, min_available_nodes=clients)
    arrays = ArrayRecord(client.make_model().state_dict())
    strategy.start(grid, arrays, num_rounds=8, train_config=ConfigRecord({"lr": 0.05}))
