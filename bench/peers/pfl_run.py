"""Time :mod:`bench.work` in pfl-research, in its own environment.

This is its best case: the users' tensors stay in memory, batches are prepared once, and nothing is evaluated.
After each round it prints a JSON object with the round's CPU time, and waits for a line of input or its end.

    python bench/peers/pfl_run.py MODEL ROUNDS DATA.npz
"""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import numpy as np
import pfl
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam.base import NNEvalHyperParams, NNTrainHyperParams
from pfl.metrics import Metrics, Weighted
from pfl.model.pytorch import PyTorchModel
from torch import nn
from torch.nn import functional as F

VERSION = getattr(pfl, "__version__", "")


class Net(nn.Module):
    """A module as pfl requires it, with its own loss and metrics."""

    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self.inner = inner

    def loss(self, x: torch.Tensor, y: torch.Tensor, eval: bool = False) -> torch.Tensor:
        return F.cross_entropy(self.inner(x), y)

    def metrics(self, x: torch.Tensor, y: torch.Tensor, eval: bool = True) -> dict[str, Any]:
        with torch.no_grad():
            return {"loss": Weighted(self.loss(x, y).item() * len(y), len(y))}


class Clock(TrainingProcessCallback):  # type: ignore[misc]  # pfl ships no types
    """Reports each round's CPU time, and then pauses."""

    def __init__(self) -> None:
        self.last = time.process_time()

    def after_central_iteration(
        self, aggregate_metrics: Metrics, model: Any, *, central_iteration: int
    ) -> tuple[bool, Metrics]:
        print(json.dumps({"version": VERSION, "seconds": time.process_time() - self.last}), flush=True)
        sys.stdin.readline()
        self.last = time.process_time()
        return False, Metrics()


def main(name: str, rounds: int, path: str) -> None:
    torch.set_num_threads(1)
    archive = np.load(path)
    x = archive["x"]
    y = archive["y"]
    rows = archive["rows"]
    cohort = int(archive["cohort"])
    users = {
        i: Dataset((torch.from_numpy(x[indices]), torch.from_numpy(y[indices])), user_id=str(i))
        for i, indices in enumerate(rows)
    }
    time_fedavg(_models()[name](), users, rounds, cohort, 0.05, 10)


def time_fedavg(inner: nn.Module, users: dict[int, Any], rounds: int, cohort: int, rate: float, batch: int) -> None:
    """Train ``inner`` in place, and report each round."""
    module = Net(inner)
    model = PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), 1.0))
    FederatedAveraging().run(
        NNAlgorithmParams(
            # Iteration 0 always evaluates, so it is left out with the others that warm up.
            central_num_iterations=rounds,
            evaluation_frequency=10**6,
            train_cohort_size=cohort,
            val_cohort_size=0,
        ),
        SimulatedBackend(FederatedDataset(users.__getitem__, get_user_sampler("random", list(users))), None),
        model,
        NNTrainHyperParams(local_num_epochs=1, local_learning_rate=rate, local_batch_size=batch),
        NNEvalHyperParams(local_batch_size=None),
        [Clock()],
        send_metrics_to_platform=False,
    )


def _models() -> dict[str, Any]:
    """Return the modules of ``bench.work``, which cannot be imported here."""
    return {
        "logistic": lambda: nn.Linear(64, 10),
        "cnn": lambda: nn.Sequential(
            nn.Unflatten(1, (1, 8, 8)),
            nn.Conv2d(1, 16, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(16, 32, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(512, 180),
            nn.ReLU(),
            nn.Linear(180, 10),
        ),
        "mlp": lambda: nn.Sequential(
            nn.Linear(64, 1230), nn.ReLU(), nn.Linear(1230, 1230), nn.ReLU(), nn.Linear(1230, 10)
        ),
    }


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
