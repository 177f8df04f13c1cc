"""FedAvg with a single client reproduces centralized training bit for bit."""

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

import hansa as hs
from hansa.aggregation import Contribution
from hansa.simulation.simulate import try_simulate
from hansa.testing.interception import tampered

ONE, TWO = (hs.data.local({name: {} for name in names}, loader=lambda split: [None]) for names in ("a", "ab"))


def make_model(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 1)).to(dtype)


def train(model, batches):
    """The bias before BatchNorm has a gradient of pure rounding noise, which Adam scales up to full steps."""
    x = torch.randn(7, 6, generator=torch.Generator().manual_seed(1)).to(model[0].weight.dtype)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    for _ in range(3):
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
    return {"examples": 7}


def make_plan(rounds=3, dtype=torch.float32, cohort=1, **settings):
    learner = hs.learners.TorchLoop(model=make_model(dtype), train=train, test=lambda model, batches: {"examples": 1})
    return hs.Plan(hs.FedAvg(rounds=rounds, cohort=cohort), learner, **settings)


def measure_error(run, rounds=3, dtype=torch.float32):
    model = make_model(dtype)
    for _ in range(rounds):
        train(model, None)
    plain = model.state_dict()
    return max(np.abs(value - plain[name].double().numpy()).max() for name, value in run.params.tensors().items())


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_run_equals_centralized_adam(dtype):
    assert measure_error(hs.simulate(make_plan(dtype=dtype), ONE), dtype=dtype) == 0


@pytest.mark.slow
def test_workers_and_resume_stay_exact(tmp_path):
    hs.simulate(make_plan(rounds=2), ONE, folder=tmp_path, workers=2)
    assert measure_error(hs.simulate(make_plan(), ONE, folder=tmp_path, resume=True)) == 0


def test_clip_still_bounds_the_update():
    plan = make_plan(rounds=1, aggregation=hs.clip(1e-3) | hs.mean())
    run = hs.simulate(plan, ONE)
    start = nn.utils.parameters_to_vector(make_model().parameters()).detach().numpy()
    assert np.linalg.norm(run.params.flat[: start.size] - start) == pytest.approx(1e-3, rel=0.01)


def test_unrequested_model_is_rejected():
    def claim_model(sender, receiver, message):
        return replace(message, is_model=True) if isinstance(message, Contribution) else message

    plan = make_plan(cohort=2)
    run = try_simulate(hs.Plan(tampered(plan.protocol, claim_model), plan.learner), TWO)
    assert "the server asked for an update" in run.cause
