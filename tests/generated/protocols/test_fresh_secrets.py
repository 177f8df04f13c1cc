"""Every mask, coin and noise key is fresh across parties, rounds, steps and runs.

A sum is right and its noise has the right variance even if a key is a constant, so no other test would notice. This law
watches the keys themselves. Within a run, no line of code may use a key twice. Two runs of one plan, with one seed, may
have no key in common. None of these tests is marked slow, because they must run on every commit.
"""

from hashlib import sha256
from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from hansa.config import registry
from hansa.crypto.he import threshold_paillier
from hansa.crypto.secagg import pairwise_masks
from hansa.privacy.dp_sgd import DPSGDConfig
from hansa.testing import loopback
from tests.deployment.federation import iris
from tests.generated import pairwise_components, pairwise_plans
from tests.generated.protocols import recipes
from tests.generated.protocols.stale_keys import find_stale_keys

STAGES = [name for name in pairwise_components.list_names("stages") if name not in recipes.VARIANTS]


def prepare(plan, data, **settings):
    return lambda: hs.simulate(plan, data, progress=False, **settings)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("tables")
    recipes.write_tables(path)
    pairwise_components.write_table(path / "plain.csv", pairwise_components.make_columns())
    return path


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", [*recipes.NAMES, *recipes.OPTIONS])
def test_protocol(name, folder, monkeypatch):
    monkeypatch.setitem(threshold_paillier.MODULUS_BITS, "128-bit", 512)  # full keys would make this test slow
    plan, data = recipes.load_plan(folder, name, recipes.get_recipe(name).model)
    settings = {"inputs": recipes.simulate_inputs(folder, name)}
    if name == "prediction_service":
        settings["asked"] = {"guest": recipes.REQUESTS}

    has_secrets = name.endswith(("_sum", "_noise")) and name != "push_sum"
    assert not find_stale_keys(prepare(plan, data, **settings), has_secrets=has_secrets)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", STAGES)
def test_stage(name, folder):
    plan = pairwise_plans.make_plan("fedavg", "softmax", name, "float32", rounds=3)
    is_protection = registry.find("stages", name).__module__.split(".")[2] in ("dp", "secure")

    assert not find_stale_keys(prepare(plan, pairwise_plans.load(folder, "plain")), has_secrets=is_protection)


def test_secure_groups():
    clip = pairwise_components.build("stages", "clip")
    groups = pairwise_components.build(
        "stages", "secure_groups", rule=pairwise_components.build("stages", "trimmed_mean"), groups=3
    )
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=15, quorum=1.0), hs.learners.Softmax(), clip | groups)

    assert not find_stale_keys(prepare(plan, iris(15)))


def make_torch_model():
    import torch

    return torch.nn.Linear(4, 3)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("framework", ["numpy", "torch"])
def test_dp_sgd(framework):
    settings = {"batch_size": 10, "dp_sgd": DPSGDConfig(1.0)}
    if framework == "numpy":
        learner = hs.learners.Softmax(classes=3, **settings)
    else:
        learner = hs.learners.Torch(model=make_torch_model, **settings)

    assert not find_stale_keys(prepare(hs.Plan(hs.FedAvg(rounds=2, cohort=3), learner), iris(3)))


def test_one_program_draws_other_noise_for_each_release():
    """The recipes start a new program for each round, whose secrets would differ even without the round's number."""
    party = SimpleNamespace(
        data=SimpleNamespace(mixed_by=""), secret=lambda *name: sha256(repr(name).encode()).digest()
    )
    first, second = (hs.analytics.RecordLevelDP(1.0).hidden(party, np.zeros(8), 1.0, round) for round in (1, 2))

    assert not np.array_equal(first, second)


def test_nodes_draw_their_secrets_from_the_operating_system(folder, tmp_path_factory):
    plan, data = recipes.load_plan(folder, "secure_sum")

    assert not find_stale_keys(lambda: loopback.run(plan, data, tmp_path_factory.mktemp("homes")))


def prepare_sum_with_dropout_recovery():
    """The recipes' sums need every party, and so share no keys."""
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=5, quorum=0.8), hs.learners.Softmax(), hs.clip(1.0) | hs.secure_sum())
    return prepare(plan, iris(5))


def test_sum_with_dropout_recovery():
    assert not find_stale_keys(prepare_sum_with_dropout_recovery())


def test_law_finds_constant_coins(monkeypatch):
    split = pairwise_masks.split
    monkeypatch.setattr(pairwise_masks, "split", lambda *arguments: split(*arguments[:-1], bytes(32)))

    stale = find_stale_keys(prepare_sum_with_dropout_recovery())

    assert stale == {"shamir.split, across runs", "shamir.split, within a run"}
