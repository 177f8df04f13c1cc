"""Every algorithm that trains a learner. A new one joins through the registry."""

from dataclasses import fields
from functools import partial

import pytest

import hansa as hs
from hansa.config import registry
from tests.generated import small_driver
from tests.gpu.device import assert_same_on_both
from tests.gpu.networks import Adapted, Recurrent, dense, with_batch_norm
from tests.gpu.runs import LEARNERS, simulate, summarize
from tests.learners import plain_loop

WITHOUT_LOCAL_TRAINING = {
    "boosting": "it grows trees",
    "evaluate": "it evaluates an earlier run",
    "fleet": "phones train an exported graph",
    "fleet_statistics": "it trains nothing",
    "flower": "a Flower app chooses its own device",
}
ALGORITHMS = [
    name
    for name, place in registry.BUILT_IN["protocols"].items()
    if not place.startswith(("hansa.vertical", "hansa.analytics")) and name not in WITHOUT_LOCAL_TRAINING
]
NEEDING_TORCH = {"fedsgd", "perfedavg", "pfedme", "mimelite", "fedsam", "moon", "fedmd", "feddf", "fedgkt", "one_shot"}
"""The algorithms that a user's own loop cannot follow."""

DISTILLATION = {"synthetic_examples": 12, "distillation": hs.distillation.Distillation(epochs=2, optimizer=hs.SGD(0.1))}
SETTINGS = {
    "fedprox": {"mu": 0.1},
    "pfedme": {"local_steps": 2, "inner_steps": 2},
    "perfedavg": {"local_steps": 2},
    "fedex_lora": {"scale": 1.0},
    "flora": {"scale": 1.0},
    "fedbuff": {"concurrency": 2, "buffer_size": 2},
    "driver": {"main": small_driver.REFERENCE},
    "hierarchical": {"edges": 1},
    "choco": {"codec": hs.aggregation.TopK(0.5), "gamma": 0.5},
    "fedmd": DISTILLATION,
    "feddf": DISTILLATION,
    "one_shot": DISTILLATION,
    "fedgkt": {"width": 6, "distillation": DISTILLATION["distillation"]},
}
MODELS = {
    "fedbn": with_batch_norm,
    "fedgkt": dense,
    "rolora": Adapted,
    "hetlora": Adapted,
    "fedex_lora": partial(Adapted, exchanges_base=True),
    "flora": partial(Adapted, exchanges_base=True),
}


def assert_algorithm_agrees(name, learner, model, rounds):
    kind = registry.find("protocols", name)
    names = {field.name for field in fields(kind)}
    sizes = {setting: value for setting, value in {"rounds": rounds, "cohort": 2}.items() if setting in names}
    protocol = kind(**sizes, **SETTINGS.get(name, {}))

    def compute(device):
        return summarize(simulate(protocol, LEARNERS[learner](model=MODELS.get(name, model), device=device)))

    assert_same_on_both(compute)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_algorithm_with_a_recurrent_network(name):
    assert_algorithm_agrees(name, "torch", Recurrent, rounds=1)


@pytest.mark.filterwarnings("ignore:.* needs a learner whose optimizer is SGD")
@pytest.mark.parametrize("name", [name for name in ALGORITHMS if name not in NEEDING_TORCH])
def test_algorithm_with_a_users_loop(name):
    assert_algorithm_agrees(name, "loop", dense, rounds=1)


@pytest.mark.real_gpu
@pytest.mark.parametrize("name", ALGORITHMS)
def test_algorithm_over_several_rounds(name):
    """Many algorithms equal FedAvg until their state from an earlier round acts."""
    assert_algorithm_agrees(name, "torch", dense, rounds=3)


@pytest.mark.parametrize(("protocol", "settings"), plain_loop.SETTINGS)
def test_settings_and_algorithms_act_as_on_the_cpu(protocol, settings):
    assert_same_on_both(lambda device: plain_loop.train_dense(protocol, rows=20, device=device, **settings))
