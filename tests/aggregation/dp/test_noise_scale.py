"""The noise that a client adds has the calibrated scale, at a clip norm and a multiplier other than 1."""

from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from hansa.core.params import Params
from hansa.core.protocol import RoundContext
from hansa.core.tensor import Tensor
from hansa.core.update import Bounded, Update
from hansa.errors import ConfigError

SIZE = 2000
BOUND = 2.0
HONEST = 4


def add_noise_to_zeros(stage, buffers=(), still=False):
    params = Params.of({"weights": np.zeros(SIZE - 1), "mean": np.zeros(1)}, buffers)
    occasion = RoundContext(1, bytes(32), params, 60.0, still=still)
    context = SimpleNamespace(occasion=occasion, honest=HONEST, draws=SimpleNamespace(secret=bytes(range(32))))
    noised, _ = stage.on_client(Bounded(Update(Tensor(np.zeros(SIZE)), 1.0, {}), BOUND), context, {})
    return noised


@pytest.mark.parametrize(
    ("stage", "variance"),
    [(hs.local_gaussian(3.0), 9.0), (hs.local_laplace(5.0), 8 * SIZE / 25)],
    ids=["gaussian", "laplace"],
)
def test_local_noise_has_the_stated_variance(stage, variance):
    noise = add_noise_to_zeros(stage).update.delta.array / BOUND

    assert noise.var() == pytest.approx(variance, rel=0.2)
    assert stage.compute_noise_variance(SIZE, 5, HONEST) == pytest.approx(5 * variance)


def test_noise_shares_of_the_honest_clients_add_up_to_the_full_variance():
    stage = hs.discrete_gaussian(3.0)
    share = add_noise_to_zeros(stage)
    noise = stage.decode({"sum": share.codes}, SimpleNamespace(size=SIZE)).array

    assert HONEST * noise.var() == pytest.approx(9.0, rel=0.15)
    assert stage.compute_noise_variance(SIZE, 5, HONEST) == pytest.approx(5 * 9.0 / HONEST)


def test_running_statistics_are_rejected_unless_they_stay_local():
    stage = hs.local_gaussian(3.0)

    assert add_noise_to_zeros(stage, ["mean"], still=True).update.delta.array[-1] == 0
    with pytest.raises(ConfigError, match="running statistics"):
        add_noise_to_zeros(stage, ["mean"])
