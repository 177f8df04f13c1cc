"""``Torch.channels_last`` changes the memory format of the images, and neither the update nor which models train."""

import numpy as np
import pytest
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Torch

SEEN = []
"""For each training pass on a full batch, whether its first feature map had the format."""
BATCH = 8


class Net(nn.Module):
    def __init__(self, channels=3, layer=nn.Identity, views_from=None):
        super().__init__()
        self.convolution = nn.Conv2d(channels, 8, 3, padding=1)
        self.body = nn.Sequential(nn.BatchNorm2d(8), nn.ReLU(), layer(), nn.MaxPool2d(2))
        self.head = nn.Sequential(nn.Dropout(0.2), nn.Linear(8 * 4 * 4, 3))
        self.views_from = views_from

    def forward(self, x):
        x = self.convolution(x)
        if self.training and len(x) == BATCH and torch.is_grad_enabled():
            SEEN.append(not x.is_contiguous())

        x = self.body(x)
        calls_view = self.views_from is not None and len(x) >= self.views_from
        return self.head(x.view(len(x), -1) if calls_view else x.flatten(1))


def make_data(channels=3, is_lazy=False):
    rng = np.random.default_rng(0)
    x, y = rng.random((20, channels, 8, 8), np.float32), rng.integers(0, 3, 20)
    if is_lazy:
        return LocalData(lambda: torch.utils.data.TensorDataset(torch.tensor(x), torch.tensor(y)))
    return Examples(x, y)


def train(model, data, **settings):
    """Return the delta of a local training, and the formats that it used."""
    learner = Torch(model=model, batch_size=BATCH, epochs=2, **settings)
    params = learner.init(Key.root(0), data)
    SEEN.clear()
    return learner.fit(params, data, LocalWork(), Key.root(1)).delta.array, set(SEEN)


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("layer", [nn.Identity, nn.Dropout2d])
def test_format_is_used_and_changes_only_rounding(is_lazy, channels, layer):
    def model():
        return Net(channels, layer)

    data = make_data(channels, is_lazy)
    plain, plain_formats = train(model, data)
    with_trial, formats = train(model, data, channels_last=True)
    after_trial, _ = train(model, data, channels_last=True)

    assert (plain_formats, formats) == ({False}, {True})
    np.testing.assert_allclose(with_trial, plain, atol=1e-5 * np.abs(plain).max())
    np.testing.assert_array_equal(with_trial, after_trial)


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize(
    ("options", "settings", "formats"),
    [
        pytest.param({"views_from": 0}, {}, {False}, id="view"),
        pytest.param({"views_from": BATCH}, {}, {True, False}, id="view that the trial misses"),
        pytest.param({"layer": nn.Dropout}, {}, {False}, id="dropout on a feature map"),
        pytest.param({"layer": lambda: nn.InstanceNorm2d(8)}, {}, {False}, id="slower layer"),
        pytest.param({}, {"precision": "bfloat16"}, {False}, id="autocast"),
    ],
)
def test_unsuitable_model_gets_exactly_its_usual_update(is_lazy, options, settings, formats):
    def model():
        return Net(**options)

    data = make_data(is_lazy=is_lazy)
    plain, _ = train(model, data, **settings)
    delta, seen = train(model, data, channels_last=True, **settings)

    assert seen == formats
    np.testing.assert_array_equal(delta, plain)


@pytest.mark.parametrize(("settings", "is_used"), [({}, True), ({"channels_last": False}, False)])
def test_a_plan_uses_the_format_by_default(settings, is_used):
    data = make_data()
    sites = hs.data.from_parties({"north": (data.x, data.y), "south": (data.x, data.y)}, test=0)
    plan = hs.Plan(hs.FedAvg(rounds=2), Torch(model=Net, batch_size=BATCH, **settings))

    SEEN.clear()
    hs.simulate(plan, sites, workers=1, progress=False)
    assert any(SEEN) == is_used == ("channels_last =" in plan.to_toml())


def test_default_leaves_out_tables_and_bundles(tmp_path):
    (tmp_path / "network.py").write_text("from torch import nn\n\ndef build():\n    return nn.Linear(2, 2)\n")
    table = hs.Plan(hs.FedAvg(), Torch(model=Net), target="ill")
    bundle = hs.Plan(hs.FedAvg(), Torch(model="network:build"), code=tmp_path)
    assert "channels_last =" not in table.to_toml() + bundle.to_toml()
