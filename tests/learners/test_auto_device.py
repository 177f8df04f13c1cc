"""The default ``device``, ``"auto"``: what it selects, what a run says of it, and the plans that predate it."""

import io
import subprocess
import sys
from pathlib import Path
from unittest import TestCase

import numpy as np
import pytest
import torch

import hansa as hs
from hansa.core.platforms import CAN_FORK, CPU_FALLBACK, GPU_GRANTED
from hansa.errors import ConfigError
from hansa.learners import Lightning, Pretrained, Torch, TorchLoop
from hansa.learners.torch.model import device
from hansa.monitoring.progress import Lines
from hansa.plan import parse, plain

X = np.random.default_rng(0).normal(size=(40, 6))
Y = (X[:, 0] > 0).astype(np.int64)
ON_THE_EMULATED_DEVICE = """
import os, sys, torch
from tests.learners import second_device
second_device._register()

import hansa as hs
from hansa.monitoring.progress import Lines, brief_progress
from tests.learners.test_auto_device import dense, simulate

devices = set()
torch.nn.modules.module.register_module_forward_pre_hook(
    lambda layer, inputs: devices.add(inputs[0].device.type) if layer.training else None
)
trackers = [Lines(sys.stderr), brief_progress(quiet=False)]
simulate(hs.FedAvg(rounds=1, cohort=2), hs.learners.Torch(model=dense), trackers=trackers)
print(*devices, flush=True)
os._exit(0)
"""


def dense():
    return torch.nn.Linear(6, 2)


def simulate(protocol, learner, **settings):
    data = hs.data.arrays(X, Y).partition(hs.data.IID(), parties=4)
    return hs.simulate(hs.Plan(protocol, learner), data, progress=False, **settings)


@pytest.fixture
def unusable_gpu(monkeypatch):
    """PyTorch finds an accelerator, but no result can be read from it."""
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: torch.device("meta"))
    for name in ("_find_accelerator_error", "_warn_of_unused_gpu"):
        monkeypatch.setattr(device, name, getattr(device, name).__wrapped__)


def test_every_learner_defaults_to_the_accelerator():
    learners = [
        Torch(model=dense),
        TorchLoop(model=dense, train=print),
        Lightning(model=dense),
        Pretrained(base=dense),
    ]
    assert {learner.device for learner in learners} == {"auto"}


def test_plan_without_a_device_gets_the_accelerator_and_does_not_state_it():
    text = 'protocol = { name = "fedavg", rounds = 1, cohort = 2 }\nlearner = { name = "torch", model = "mlp" }'
    plan, _ = parse(text, {})
    assert plan.learner.device == "auto" and "device" not in plain(plan)["learner"]


@pytest.mark.slow
def test_default_trains_on_the_accelerator_and_says_so():
    command = [sys.executable, "-c", ON_THE_EMULATED_DEVICE]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert "parameters, on second\nTraining on second\n" in done.stderr
    assert done.stdout.split() == ["second"]


def test_simulation_explains_why_it_leaves_a_gpu_unused(unusable_gpu):
    output = io.StringIO()
    with TestCase().assertLogs("hansa") as logs:
        simulate(hs.FedAvg(rounds=1, cohort=2), Torch(model=dense), trackers=[Lines(output)])

    assert "uses the CPU, because the GPU is unusable (PyTorch: " in logs.output[0]
    assert output.getvalue().splitlines()[0].endswith(" parameters")


def test_granted_gpu_is_required_only_for_a_sites_training(unusable_gpu, monkeypatch):
    monkeypatch.setenv(GPU_GRANTED, "1")
    with pytest.raises(ConfigError, match=r"GPU that this node grants \(PyTorch: .*meta"):
        Torch(model=dense).check_device()

    Torch(model=dense, device="cpu").check_device()
    assert device.resolve_device("Torch", "auto", required=False).type == "cpu"
    monkeypatch.setenv(CPU_FALLBACK, "1")
    assert device.resolve_device("Torch", "auto").type == "cpu"


@pytest.mark.parametrize("hiding", ["", "-1"])
def test_node_that_grants_nothing_hides_the_gpu_of_any_vendor(hiding, monkeypatch):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: torch.device("mps"))
    monkeypatch.setattr(device, "_find_accelerator_error", lambda: "")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert device.resolve_device("Torch", "auto").type == "mps"

    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", hiding)
    assert device.resolve_device("Torch", "auto").type == "cpu"


@pytest.mark.skipif(not CAN_FORK or torch.accelerator.is_available(), reason="needs fork, and no GPU")
@pytest.mark.filterwarnings("error:.*one process:RuntimeWarning")
def test_default_still_forks_workers_without_a_gpu():
    forked = simulate(hs.FedAvg(rounds=1, cohort=2), Torch(model=dense), workers=2)
    alone = simulate(hs.FedAvg(rounds=1, cohort=2), Torch(model=dense, device="cpu"))
    assert (forked.params.flat == alone.params.flat).all()


def test_run_resumes_with_another_device_setting(tmp_path):
    simulate(hs.FedAvg(rounds=1, cohort=2), Torch(model=dense), folder=tmp_path)
    run = simulate(hs.FedAvg(rounds=2, cohort=2), Torch(model=dense, device="cpu"), folder=tmp_path, resume=True)
    assert run.history[-1].round == 2
