"""Programs that name the device themselves, in a model, a loss or a dataset."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import Subset, TensorDataset

import hansa as hs
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Pretrained, Torch
from tests.gpu.device import IS_EMULATED, assert_repeats, assert_same_on_both
from tests.gpu.networks import NamesDevice, dense
from tests.gpu.runs import DATA, LEARNERS, X, Y, simulate, summarize

# The emulated device draws the same numbers for a seed as the CPU, but a real one draws others.
assert_same_for_a_seed = assert_same_on_both if IS_EMULATED else assert_repeats


@pytest.mark.parametrize("learner", LEARNERS)
@pytest.mark.parametrize("is_lazy", [False, True])
def test_forward_may_name_the_device(learner, is_lazy):
    def compute(device):
        trainer = LEARNERS[learner](model=partial(NamesDevice, device, is_lazy), device=device)
        run = simulate(hs.FedAvg(rounds=1, cohort=2), trainer)

        assert trainer.output_type(run.params, X) == "logits"
        assert trainer.find_layers("head", run.params, DATA) == {"head.weight", "head.bias"}
        return np.concatenate([summarize(run), trainer.predict(run.params, X).ravel()])

    assert_same_on_both(compute)


@pytest.mark.parametrize("learner", [*LEARNERS, "pretrained"])
def test_factory_may_build_on_the_device(learner, backend):
    """The frozen layer draws from the device's generator, so the parties agree on it only if that is seeded."""

    def make_model(device):
        model = NamesDevice(device).to(device)
        with torch.no_grad():
            model.cell.requires_grad_(False).weight.uniform_(-1, 1)
        return model

    def make_base(device):
        return nn.Sequential(nn.Flatten(), nn.Linear(6, 4, device=device))

    def compute(device):
        if learner == "pretrained":
            trainer = Pretrained(base=partial(make_base, device), device=device)
        else:
            trainer = LEARNERS[learner](model=partial(make_model, device), device=device)
        return summarize(simulate(hs.FedAvg(rounds=1, cohort=2), trainer))

    # In a run of make_model on the CPU, the generator has first drawn the layers' default values.
    state = backend.get_rng_state()
    if learner == "pretrained":
        assert_same_for_a_seed(compute)
    else:
        assert_repeats(compute)
    assert torch.equal(backend.get_rng_state(), state)


def test_lazy_layer_may_be_built_on_the_device():
    def compute(device):
        learner = Torch(model=lambda: nn.Sequential(nn.Flatten(), nn.LazyLinear(2, device=device)), device=device)
        return summarize(simulate(hs.FedAvg(rounds=1, cohort=2), learner))

    assert_same_for_a_seed(compute)


@pytest.mark.parametrize("kind", ["regression", "probabilities"])
def test_loss_may_hold_tensors_of_the_device(kind):
    """Trials of the loss decide that its targets need another shape or dtype, and what its outputs mean."""

    def compute(device):
        weight = torch.tensor([2.0], device=device)
        if kind == "regression":
            learner = Torch(model=partial(dense, 1), loss=lambda z, y: (weight * (z - y) ** 2).mean(), device=device)
        else:
            learner = Torch(
                model=lambda: nn.Sequential(dense(1), nn.Sigmoid()),
                loss=lambda z, y: F.binary_cross_entropy(z, y, weight),
                device=device,
            )

        params = learner.init(Key.root(0), DATA)
        delta = learner.fit(params, DATA, LocalWork(), Key.root(1)).delta.array
        _, slope = learner.loss_and_grad(learner.predict(params, X), Y.astype(np.float32))
        return np.concatenate([delta, slope.ravel(), list(learner.evaluate(params, DATA).values())])

    assert_same_on_both(compute)


@pytest.mark.parametrize("learner", ["torch", "loop", "pretrained"])
def test_dataset_may_be_on_the_device(learner):
    def compute(device):
        tensors = torch.tensor(X, dtype=torch.float32, device=device), torch.tensor(Y, device=device)
        datasets = {"north": TensorDataset(*tensors), "south": Subset(TensorDataset(*tensors), range(12))}
        if learner == "pretrained":
            trainer = Pretrained(base=dense, head=hs.learners.Softmax(classes=2), device=device)
        else:
            trainer = LEARNERS[learner](model=dense, device=device)

        return summarize(simulate(hs.FedAvg(rounds=1, cohort=2), trainer, hs.data.from_parties(datasets)))

    assert_same_on_both(compute)
