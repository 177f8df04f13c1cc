"""Representations: the last layer's input, and backpropagation from it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.errors import ConfigError

RNG = np.random.default_rng(0)
DATA = Examples(RNG.normal(size=(6, 4)), RNG.integers(3, size=6))


def torch_model() -> Any:
    from torch import nn

    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 7), nn.ReLU(), nn.Linear(7, 3)).double()


LEARNERS: dict[str, Any] = {
    "relu": lambda: hs.learners.MLP((5, 7), dtype="float64"),
    "tanh": lambda: hs.learners.MLP((5,), activation="tanh", dtype="float64"),
    "torch": lambda: hs.learners.Torch(model=torch_model),
}


@pytest.mark.parametrize("name", sorted(LEARNERS))
def test_representation_feeds_last_layer_and_gradient_matches_finite_differences(name: str) -> None:
    learner: Any = LEARNERS[name]()
    params = learner.init(Key.root(0), DATA)
    features, names = learner.represent(params, DATA.x), params.layout.names
    np.testing.assert_allclose(
        features @ params[names[-2]].T + params[names[-1]], learner.predict(params, DATA.x), atol=1e-12
    )
    grad_features = RNG.normal(size=features.shape)
    gradient, direction = learner.representation_vjp(params, DATA.x, grad_features), RNG.normal(size=params.size)
    ends = [(learner.represent(params + step * direction, DATA.x) * grad_features).sum() for step in (1e-6, -1e-6)]
    assert gradient @ direction == pytest.approx((ends[0] - ends[1]) / 2e-6, rel=1e-6)
    assert not gradient[-params[names[-1]].size :].any()


def test_nonlinear_last_layer_is_rejected() -> None:
    from torch import nn

    learner: Any = hs.learners.Torch(model=lambda: nn.Sequential(nn.Linear(4, 3), nn.LayerNorm(3)))
    with pytest.raises(ConfigError, match="the last layer of model Sequential is not linear"):
        learner.represent(learner.init(Key.root(0), DATA), DATA.x.astype(np.float32))
