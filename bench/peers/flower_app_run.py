"""Time ``digits_app`` in Flower's simulation, in its own environment; print one JSON object.

python bench/peers/flower_app_run.py CLIENTS MODEL.npy
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from importlib import import_module
from pathlib import Path
from typing import Any

os.environ.update(FLWR_TELEMETRY_ENABLED="0", RAY_USAGE_STATS_ENABLED="0", RAY_DEDUP_LOGS="0", OMP_NUM_THREADS="1")

import flwr
import numpy as np
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation

HERE = Path(__file__).resolve().parent


def time_app(server: Any, client: Any, clients: int, model_path: str) -> dict[str, Any]:
    """Simulate a FedAvg app with one actor per core, and save its final model as a flat array.

    The result holds the median wall time of the rounds after the first, which starts Ray.
    """
    ends: list[float] = []
    aggregate = FedAvg.aggregate_train

    def record(strategy: Any, server_round: int, replies: Any) -> Any:
        failed = [reply.error.reason for reply in replies if reply.has_error()]
        if failed:
            raise RuntimeError(f"error in a client: {failed[0]}")

        arrays, metrics = aggregate(strategy, server_round, replies)
        ends.append(time.perf_counter())
        models[:] = [arrays]
        return arrays, metrics

    models: list[Any] = []
    FedAvg.aggregate_train = record
    os.environ["PYTHONPATH"] = os.pathsep.join(map(str, (HERE, HERE / "digits_app")))  # for the actors
    run_simulation(server, client, clients, backend_config={"client_resources": {"num_cpus": 1, "num_gpus": 0.0}})
    np.save(model_path, np.concatenate([array.numpy().ravel() for array in models[0].values()]))

    return {"version": flwr.__version__, "seconds": statistics.median(np.diff(ends))}


if __name__ == "__main__":
    sys.path.append(str(HERE / "digits_app"))
    apps = import_module("digits_server").app, import_module("digits_client").app
    print(json.dumps(time_app(*apps, int(sys.argv[1]), sys.argv[2])))
