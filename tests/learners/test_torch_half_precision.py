"""float16 and bfloat16 models: trained and sent in 16 bits, aggregated in float32."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
from torch import nn

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.message import decode, encode
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners.torch import Torch

HALF_DTYPES = [torch.bfloat16, torch.float16]
RNG = np.random.default_rng(0)
X = RNG.normal(size=(60, 6)).astype(np.float32)
DATA = Examples(X, (X[:, 0] > 0).astype(int))
FEDERATION = hs.data.arrays(DATA.x, DATA.y).partition(hs.data.IID(), parties=3, seed=0)


def model(dtype: torch.dtype) -> Any:
    return lambda: nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)).to(dtype)


@pytest.mark.parametrize("dtype", HALF_DTYPES)
def test_step_matches_torch(dtype: torch.dtype) -> None:
    learner = Torch(model=lambda: nn.Linear(6, 2).to(dtype), optimizer=hs.SGD(0.5))
    params = learner.init(Key.root(0), DATA)
    module = nn.Linear(6, 2).to(dtype)
    module.load_state_dict({name: torch.from_numpy(value) for name, value in params.tensors().items()})
    output = module(torch.from_numpy(DATA.x).to(dtype)).float()
    grads = torch.autograd.grad(nn.functional.cross_entropy(output, torch.from_numpy(DATA.y)), [*module.parameters()])
    with torch.no_grad():
        for parameter, grad in zip(module.parameters(), grads, strict=True):
            parameter.sub_(0.5 * grad)
    update = learner.fit(params, DATA, LocalWork(steps=1, full_batch=True), Key.root(1))
    trained = params + update.delta.array
    for name, value in module.state_dict().items():
        np.testing.assert_allclose(trained[name], value.float().numpy(), rtol=2 * torch.finfo(dtype).eps, atol=1e-3)


@pytest.mark.parametrize("engine", ["layerwise", "batched"])
def test_fast_engines_reject_half_precision(engine: Any) -> None:
    learner = Torch(model=lambda: nn.Linear(6, 2).bfloat16(), engine=engine)
    with pytest.raises(ConfigError, match="precision is bfloat16"):
        learner.fit(learner.init(Key.root(0), DATA), DATA, LocalWork(), Key.root(1))


@pytest.mark.slow(except_for=["protocol0-dtype1", "protocol1-dtype0"])
@pytest.mark.parametrize("dtype", HALF_DTYPES)
@pytest.mark.parametrize(
    "protocol",
    [hs.FedAvg(rounds=4, cohort=3), hs.Scaffold(rounds=4, cohort=3), hs.decentralized.DecentralizedSGD(rounds=4)],
)
def test_run_approximates_float32_with_half_the_traffic(protocol: Any, dtype: torch.dtype) -> None:
    def run(dtype: torch.dtype) -> hs.Run:
        learner = Torch(model=model(dtype), optimizer=hs.SGD(0.3), batch_size=8)
        return hs.simulate(hs.Plan(protocol, learner), FEDERATION, seed=3)

    half, full = run(dtype), run(torch.float32)
    assert half.params is not None and full.params is not None
    assert half.params.flat.dtype == np.float32
    np.testing.assert_allclose(half.params.flat, full.params.flat, atol=0.1)
    vectors = {"TrainTask", "Contribution", "PeerModel"} & half.traffic.keys()
    for name in vectors:
        saved = (full.traffic[name].nbytes - half.traffic[name].nbytes) / half.traffic[name].messages
        assert saved == pytest.approx(
            2 * half.params.size * (1 + (name == "Contribution" and "Scaffold" in repr(protocol))), abs=32
        )
    assert vectors


@pytest.mark.parametrize("dtype", HALF_DTYPES)
def test_contributions_round_trip_through_wire_format(dtype: torch.dtype) -> None:
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3), Torch(model=model(dtype)), hs.clip(0.01) | hs.mean())
    run = hs.simulate(plan, FEDERATION, record=("server",))
    messages = run.view("server").of(Contribution)
    assert len(messages) == 3
    assert all(decode(encode(message), Contribution) == message for message in messages)
