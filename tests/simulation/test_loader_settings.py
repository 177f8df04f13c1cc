"""Of the batch sizes of a party's loader and of the plan, the user is told which one does not apply."""

from functools import partial

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.horizontal import FedSAM, PersonalizationBaselines
from hansa.simulation.loader_settings import list_loader_warnings

torch = pytest.importorskip("torch")

X = torch.linspace(-1, 1, 96).reshape(24, 4)
Y = torch.arange(24) % 2
FEDAVG = hs.FedAvg(rounds=1, cohort=1)
NEEDS_ARRAYS = hs.FedAvg(rounds=1, cohort=1, evaluation=hs.Evaluation(compare=PersonalizationBaselines(("prior",))))


def make_learner(**settings):
    return hs.learners.Torch(model=partial(torch.nn.Linear, 4, 2), **settings)


def make_loader(is_plain, batch_size=4):
    dataset = torch.utils.data.TensorDataset(X, Y) if is_plain else list(zip(X, Y, strict=True))
    return torch.utils.data.DataLoader(dataset, batch_size)


@pytest.mark.parametrize(
    ("protocol", "settings", "is_plain", "expected"),
    [
        (FEDAVG, {}, True, ""),
        (FEDAVG, {"batch_size": 8}, True, "batch_size = 8 of the learner Torch has no effect"),
        (NEEDS_ARRAYS, {}, True, "discards its batch size (4) and order"),
        (FEDAVG, {"batch_size": 4}, True, ""),
        (FEDAVG, {}, False, ""),
        (FEDAVG, {"batch_size": 4}, False, ""),
        (FEDAVG, {"batch_size": 8}, False, "batch_size = 8 of the learner Torch has no effect"),
        (FedSAM(rounds=1, cohort=1, batch_size=6), {}, False, "FedSAM needs batch_size = 6"),
        (NEEDS_ARRAYS, {}, False, "discards its batch size (4)"),
        (NEEDS_ARRAYS, {"batch_size": 4}, False, "its sampler"),
    ],
)
def test_setting_that_does_not_apply_is_reported(protocol, settings, is_plain, expected):
    data = hs.data.from_parties({"north": make_loader(is_plain)})
    warnings = list_loader_warnings(hs.Plan(protocol, make_learner(**settings)), data)
    assert [expected in warning for warning in warnings] == ([True] if expected else [])


@pytest.mark.slow
def test_simulation_warns():
    data = hs.data.from_parties({"north": make_loader(is_plain=True)})
    with pytest.warns(UserWarning, match="discards its batch size"):
        hs.simulate(hs.Plan(NEEDS_ARRAYS, make_learner()), data)


def test_batch_size_of_the_algorithm_replaces_that_of_the_loader():
    learner = make_learner()

    def train(loader_batch_size, work):
        data = LocalData(partial(make_loader, False, loader_batch_size), shape=(4,))
        return learner.fit(learner.init(Key.root(0), data), data, work, Key.root(1))

    update = train(4, LocalWork(batch_size=8))
    assert (update.scalars["steps"], update.weight) == (3, 24)
    assert np.array_equal(update.delta.array, train(8, LocalWork()).delta.array)
