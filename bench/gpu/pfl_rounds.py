"""A workload in pfl-research at its best: the users' tensors are on the device, and nothing is evaluated.

It runs in this process, so that it has the same build of PyTorch as Hansa.
"""

from __future__ import annotations

import asyncio
import sys
import sysconfig
from dataclasses import replace
from importlib.util import find_spec
from typing import Any, Final

import torch
from torch import nn
from torch.nn import functional as F

from bench.gpu.clock import RoundClock, find_device
from bench.gpu.workloads import Workload

# pfl's metadata would bring another PyTorch, and excludes versions of Python on which it runs.
_REQUIREMENTS: Final = ("--no-deps", "--ignore-requires-python", "pfl==0.6.0", "multiprocess", "dill", "prv-accountant")


def load_pfl() -> str:
    """Make pfl importable, installing it on first use if this interpreter lacks it, and return its name and version.

    Raises:
        Unavailable: it cannot be installed.
    """
    if find_spec("pfl") is None:
        from bench import peers

        python = peers.ensure_environment(replace(peers.PFL, name="pfl_without_torch", requirements=[_REQUIREMENTS]))
        sys.path.append(sysconfig.get_path("purelib", "venv", {"base": str(python.parents[1])}))

    import pfl

    return f"pfl {pfl.__version__}"


def time_pfl(workload: Workload, rounds: int) -> list[float]:
    """Return the seconds of each round. The first includes moving the data to the device."""
    load_pfl()
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
    from pfl.callback.base import TrainingProcessCallback
    from pfl.data import FederatedDataset, get_user_sampler
    from pfl.data.dataset import Dataset
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.metrics import Metrics, Weighted
    from pfl.model.pytorch import PyTorchModel

    class Network(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = workload.model()

        def loss(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
            return F.cross_entropy(self.inner(x), y)

        def metrics(self, x: torch.Tensor, y: torch.Tensor) -> dict[str, Weighted]:
            # pfl always evaluates in its first round, so this spares it the forward pass.
            return {"loss": Weighted(0.0, len(y))}

    class EndRound(TrainingProcessCallback):
        def after_central_iteration(self, *_: Any, **__: Any) -> tuple[bool, Metrics]:
            clock.end_round()
            return False, Metrics()

    clock = RoundClock()
    device = find_device()
    network = Network().to(device)
    users = [Dataset(tensors, user_id=str(number)) for number, tensors in enumerate(workload.split(device))]
    sampler = get_user_sampler("random", list(range(len(users))))

    with asyncio.Runner():  # pfl expects the thread to have an event loop
        FederatedAveraging().run(
            NNAlgorithmParams(
                central_num_iterations=rounds,
                evaluation_frequency=rounds + 1,
                train_cohort_size=workload.cohort,
                val_cohort_size=0,
            ),
            SimulatedBackend(FederatedDataset(users.__getitem__, sampler), None),
            PyTorchModel(network, workload.make_optimizer, torch.optim.SGD(network.parameters(), 1.0)),
            NNTrainHyperParams(local_num_epochs=1, local_learning_rate=workload.rate, local_batch_size=workload.batch),
            NNEvalHyperParams(local_batch_size=None),
            [EndRound()],
            send_metrics_to_platform=False,
        )

    return clock.seconds
