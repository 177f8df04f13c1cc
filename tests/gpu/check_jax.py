"""The learner ``Jax``, which computes on JAX's default device."""

import numpy as np
import pytest

import hansa as hs
from tests.gpu.runs import make_unequal_parties, simulate, summarize

pytestmark = pytest.mark.real_gpu


def make_network(kind):
    linen = pytest.importorskip("flax.linen")

    features = linen.Dense(8) if kind == "dense" else linen.Conv(8, (2,))
    return linen.Sequential([features, linen.tanh, lambda x: x.reshape(len(x), -1), linen.Dense(2)])


def count_allocations(device):
    return device.memory_stats()["num_allocs"]


@pytest.mark.parametrize("kind", ["dense", "convolutional"])
def test_jax_trains_on_its_default_device(kind):
    jax = pytest.importorskip("jax")
    if jax.default_backend() == "cpu":
        pytest.skip("JAX finds no GPU")

    network = make_network(kind)
    device = jax.devices()[0]

    def train():
        learner = hs.learners.Jax(model=lambda: network, batch_size=3)
        with jax.default_matmul_precision("highest"):  # the default is TF32
            return summarize(simulate(hs.FedAvg(rounds=2, cohort=3), learner, make_unequal_parties(3)))

    with jax.default_device(jax.devices("cpu")[0]):
        expected = train()

    allocations = count_allocations(device)
    actual = train()
    assert count_allocations(device) > allocations, f"nothing was computed on {device}"

    np.testing.assert_allclose(actual, expected, atol=1e-4, err_msg=f"{device} (actual) differs from the CPU")
    np.testing.assert_array_equal(train(), actual, err_msg=f"two runs on {device} with one seed differ")
