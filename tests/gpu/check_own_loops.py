"""The learners that run the user's training code: ``TorchLoop`` and ``Lightning``."""

from functools import partial

import pytest
import torch
from torch.nn import functional as F

import hansa as hs
from hansa.learners import Lightning, OpacusConfig, TorchLoop
from tests.gpu.device import DEVICE, IS_EMULATED, assert_repeats, assert_same_on_both, needs_float64
from tests.gpu.networks import NamesDevice, with_group_norm
from tests.gpu.runs import DP_SGD_ROUNDS, simulate, summarize


def train_privately(model, batches, context):
    optimizer, batches = context.make_private(model, torch.optim.SGD(model.parameters(), 0.1), batches)
    for x, y in batches:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()


@pytest.mark.real_gpu
@needs_float64
def test_loop_with_dp_sgd(backend):
    """The key of this noise covers the rounding errors of the clipped sum, so two devices agree only if it is tiny."""
    pytest.importorskip("opacus")

    def compute(device, noise_multiplier):
        dp_sgd = OpacusConfig(sample_rate=0.5, noise_multiplier=noise_multiplier)
        learner = TorchLoop(model=with_group_norm, train=train_privately, dp_sgd=dp_sgd, device=device)
        return summarize(simulate(hs.FedAvg(rounds=DP_SGD_ROUNDS, cohort=2), learner))

    assert_same_on_both(partial(compute, noise_multiplier=1e-5))
    assert_repeats(partial(compute, noise_multiplier=1.0))


def register_emulated_device(lightning):
    """Lightning knows how to set up CUDA and MPS. For another device, it needs an accelerator and a strategy."""

    class Accelerator(lightning.accelerators.CPUAccelerator):
        def setup_device(self, device):
            pass

    lightning.accelerators.AcceleratorRegistry.register(DEVICE, Accelerator, override=True)
    return {"strategy": lightning.strategies.SingleDeviceStrategy(DEVICE)}


@pytest.mark.filterwarnings("ignore:CUDA is not available")  # Lightning asks for its autocast on the emulated device
@pytest.mark.parametrize("precision", ["32-true", pytest.param("bf16-mixed", marks=pytest.mark.real_gpu)])
def test_lightnings_trainer(precision):
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(NamesDevice, lightning.LightningModule):
        pass

    def make_settings(device):
        if device == "cpu":
            return {}
        return {"precision": precision, **(register_emulated_device(lightning) if IS_EMULATED else {})}

    def compute(device):
        learner = Lightning(model=partial(Module, device), device=device, trainer=partial(make_settings, device))
        return summarize(simulate(hs.FedProx(rounds=2, cohort=2, mu=0.1), learner))

    assert_same_on_both(compute, **({} if precision == "32-true" else {"tolerance": 5e-3}))
