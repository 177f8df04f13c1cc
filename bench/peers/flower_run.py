"""Time :mod:`bench.work` in Flower's simulation, in its own environment; print one JSON object.

It runs FedAvg on the logistic model with one core per client and no evaluation. Each actor caches the data and a module.

    python bench/peers/flower_run.py ROUNDS DATA.npz
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from functools import cache
from importlib import import_module
from typing import Any

os.environ.update(FLWR_TELEMETRY_ENABLED="0", RAY_USAGE_STATS_ENABLED="0", RAY_DEDUP_LOGS="0", OMP_NUM_THREADS="1")

import flwr
import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from torch import nn
from torch.nn import functional as F

client = ClientApp()


@cache
def _load_cached(path: str) -> tuple[Any, Any, Any, nn.Module]:
    torch.set_num_threads(1)
    archive = np.load(path)
    return torch.from_numpy(archive["x"]), torch.from_numpy(archive["y"]), archive["rows"], nn.Linear(64, 10)


@client.train()  # type: ignore[untyped-decorator]  # Flower is not installed where types are checked
def train(message: Message, context: Context) -> Message:
    x, y, rows, module = _load_cached(os.environ["HANSA_BENCH_DATA"])
    module.load_state_dict(message.content["arrays"].to_torch_state_dict())

    client_rows = torch.from_numpy(rows[int(context.node_config["partition-id"])].astype(np.int64))
    optimizer = torch.optim.SGD(module.parameters(), 0.05)
    for indices in torch.split(client_rows[torch.randperm(len(client_rows))], 10):
        optimizer.zero_grad()
        F.cross_entropy(module(x[indices]), y[indices]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()

    content = RecordDict(
        {"arrays": ArrayRecord(module.state_dict()), "metrics": MetricRecord({"num-examples": len(client_rows)})}
    )
    return Message(content=content, reply_to=message)


def main(rounds: int, path: str) -> None:
    os.environ["HANSA_BENCH_DATA"] = path

    # The actors import this file by its name.
    os.environ["PYTHONPATH"] = os.path.dirname(os.path.abspath(__file__))
    archive = np.load(path)
    cohort = int(archive["cohort"])
    clients = len(archive["rows"])
    ends: list[float] = []
    server = ServerApp()

    class Timed(FedAvg):  # type: ignore[misc]
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            result = FedAvg.aggregate_train(self, server_round, replies)
            ends.append(time.perf_counter())
            return result

    @server.main()  # type: ignore[untyped-decorator]
    def serve(grid: Grid, context: Context) -> None:
        strategy = Timed(fraction_train=cohort / clients, fraction_evaluate=0.0, min_available_nodes=clients)
        start = ArrayRecord(nn.Linear(64, 10).state_dict())
        strategy.start(grid, start, num_rounds=rounds, train_config=ConfigRecord({}))

    run_simulation(server, client, clients, backend_config={"client_resources": {"num_cpus": 1, "num_gpus": 0.0}})
    if len(ends) != rounds:
        raise SystemExit(f"only {len(ends)} of {rounds} rounds ended")

    # Round 1 starts Ray.
    steady = np.diff(ends)
    print(json.dumps({"version": flwr.__version__, "rate": cohort / statistics.median(steady)}))


if __name__ == "__main__":
    # The actors get the client by reference to this module's own name, not to __main__.
    import_module("flower_run").main(int(sys.argv[1]), sys.argv[2])
