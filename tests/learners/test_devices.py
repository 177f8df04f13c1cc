"""The PyTorch learners on a second device, and the handling of a GPU that needs no device to be tested."""

import contextlib
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.platforms import CAN_FORK, CPU_FALLBACK
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import Lightning, Torch, TorchLoop
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.module import CachedModule
from tests.learners.second_device import run_on_second_device

X = np.random.default_rng(0).normal(size=(40, 3, 2))
Y = (X[:, -1, 0] > 0).astype(np.int64)
DATA = Examples(X, Y)


def dense():
    return nn.Sequential(nn.Flatten(), nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 2))


class Module(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = dense()

    def forward(self, x):
        return self.layers(x)

    def training_step(self, batch, index):
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


LEARNERS = {
    "torch": lambda device: Torch(model=Module, device=device, metrics=("accuracy", "roc_auc")),
    "loop": lambda device: TorchLoop(model=Module, train=train, device=device),
    "lightning": lambda device: Lightning(model=Module, device=device),
}


def simulate(protocol, learner, **settings):
    data = hs.data.arrays(X, Y).partition(hs.data.IID(), parties=4)
    return hs.simulate(hs.Plan(protocol, learner), data, progress=False, **settings)


@pytest.mark.slow
def test_runs_on_a_second_device_equal_those_on_the_cpu():
    run_on_second_device(Path(__file__).parents[1] / "gpu")


def test_the_generator_of_cuda_is_seeded_and_restored(monkeypatch):
    cuda = Mock(get_rng_state=lambda device: "initial", device=lambda device: contextlib.nullcontext())
    for name in ("device", "manual_seed", "get_rng_state", "set_rng_state"):
        monkeypatch.setattr(torch.cuda, name, getattr(cuda, name))

    with forked(torch.device("cuda"), user_code=False) as seed:
        seed(7)
    cuda.manual_seed.assert_called_once_with(7)
    cuda.set_rng_state.assert_called_once_with("initial", torch.device("cuda"))


def test_mps_rejects_a_float64_model():
    with pytest.raises(ConfigError, match=r"float64.*mps"):
        CachedModule(dense().double(), torch.device("mps"), 0)


@pytest.mark.parametrize("learner", LEARNERS)
def test_only_the_parties_need_the_device(learner, monkeypatch):
    trainer = LEARNERS[learner]("cuda:77")
    params = trainer.init(Key.root(0), DATA)
    assert trainer.evaluate(params, DATA) == LEARNERS[learner]("cpu").evaluate(params, DATA)
    assert trainer.predict(params, X).shape == (40, 2)
    with pytest.raises(ConfigError, match="cuda:77"):
        simulate(hs.FedAvg(rounds=1, cohort=2), trainer)
    monkeypatch.setenv(CPU_FALLBACK, "1")
    assert trainer.fit(params, DATA, LocalWork(), Key.root(1)).delta.array.any()


def test_hidden_gpus_are_explained(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(ConfigError, match=r"\[limits\] gpus"):
        Torch(model=dense, device="cuda").check_device()


@pytest.mark.skipif(not CAN_FORK, reason="no fork")
@pytest.mark.parametrize("device", ["cuda", "auto"])
def test_workers_are_not_forked_for_a_gpu(device, monkeypatch):
    # The machine seems to have a GPU, but one that the learner cannot use, so the run falls back to the CPU.
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    monkeypatch.setenv(CPU_FALLBACK, "1")

    with pytest.warns(RuntimeWarning, match=f"device '{device}'.*one process"):
        simulate(hs.FedAvg(rounds=1, cohort=2), Torch(model=dense, device=device), workers=2)


@pytest.mark.slow
@pytest.mark.skipif(not CAN_FORK, reason="no fork")
def test_workers_are_not_forked_after_autograd_started_device_threads():
    program = """
import os, torch
from hansa.simulation.workers.fork_safety import explain_unsafe_fork
torch.utils.backend_registration._setup_privateuseone_for_python_backend()
before = explain_unsafe_fork(None)
torch.ones(1, requires_grad=True).sum().backward()
print(bool(before), bool(explain_unsafe_fork(None)), flush=True)
os._exit(0)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["False", "True"]


@pytest.mark.skipif(not CAN_FORK, reason="no fork")
@pytest.mark.parametrize("has_gpu", [False, True])
def test_looking_for_a_gpu_prevents_a_fork_only_if_there_is_one(has_gpu, monkeypatch):
    from hansa.simulation.workers.fork_safety import explain_unsafe_fork

    monkeypatch.setattr("hansa.simulation.workers.torch_fork_check.is_in_bad_fork", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: has_gpu)

    assert bool(explain_unsafe_fork(None)) == has_gpu


def test_engine_trials_run_without_tf32(monkeypatch):
    from hansa.learners.torch.accelerators import trial

    seen, compare = [], trial._relative_error
    monkeypatch.setattr(
        trial,
        "_relative_error",
        lambda *args: seen.append(torch.backends.cudnn.allow_tf32) or compare(*args),
    )
    learner = Torch(model=dense, engine="layerwise")
    learner.fit_many(learner.init(Key.root(77), DATA), [DATA] * 2, [LocalWork()] * 2, [Key.root(1)] * 2)
    assert seen == [False] and torch.backends.cudnn.allow_tf32
