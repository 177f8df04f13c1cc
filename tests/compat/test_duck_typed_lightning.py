"""A plain module with Lightning's methods trains without Lightning."""

import sys

import numpy as np
import pytest
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import SGD, Lightning, Torch

X, Y = np.random.default_rng(0).normal(size=(22, 3)).astype(np.float32), np.arange(22) % 2
DATA, KEY = Examples(X, Y), Key.root(0)


class Classifier(nn.Linear):
    def __init__(self):
        super().__init__(3, 2)

    def training_step(self, batch, index):
        x, y = batch
        self.log("unused", 0.0)
        return {"loss": nn.functional.cross_entropy(self(x), y)}

    def validation_step(self, batch, index):
        self.log("accuracy", (self(batch[0]).argmax(1) == batch[1]).float().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)


@pytest.fixture(autouse=True)
def without_lightning(monkeypatch):
    for name in ("lightning", "lightning.pytorch", "pytorch_lightning"):
        monkeypatch.setitem(sys.modules, name, None)


@pytest.mark.parametrize(
    "work", [{}, {"steps": 9}, {"full_batch": True}, {"proximal": 0.3, "lr_scale": 0.5}, {"trainable": frozenset({"bias"})}]
)  # fmt: skip
def test_training_and_evaluation_match_the_torch_learner(work):
    learner = Lightning(model=Classifier, batch_size=4, epochs=2)
    managed = Torch(model=Classifier, batch_size=4, epochs=2, optimizer=SGD(0.1, momentum=0.5), engine="sequential")
    params = learner.init(KEY, DATA)
    actual, expected = (one.fit(params, DATA, LocalWork(**work), KEY) for one in (learner, managed))
    np.testing.assert_allclose(actual.delta.array, expected.delta.array, atol=1e-6)
    assert (actual.weight, actual.scalars) == (22, pytest.approx(dict(expected.scalars), abs=1e-5))
    assert learner.evaluate(params, DATA) == pytest.approx(dict(managed.evaluate(params, DATA)), abs=1e-5)


@pytest.mark.parametrize(("interval", "distance"), [("epoch", 2 * 1 + 2 * 0.5), ("step", 1 + 0.5 + 0.25 + 0.125)])
def test_scheduler_steps_at_its_interval(interval, distance):
    class Scheduled(Classifier):
        def training_step(self, batch, index):
            return self.bias.sum()

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 1.0)
            return [optimizer], [
                {"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), "interval": interval}
            ]

    learner = Lightning(model=Scheduled, batch_size=11, epochs=2)
    assert learner.fit(learner.init(KEY, DATA), DATA, LocalWork(), KEY).delta.array[-1] == pytest.approx(-distance)


@pytest.mark.slow
def test_run_on_dict_samples_weights_parties_by_their_examples():
    samples = torch.utils.data.StackDataset(features=torch.from_numpy(X), label=torch.from_numpy(Y))
    data, learner = hs.data.from_parties({"north": (samples, samples)}), Lightning(model=Classifier, batch_size=22)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=1), learner)
    lazy, arrays = (hs.simulate(plan, form, workers=1).raise_if_failed() for form in (data, data.as_arrays()))
    np.testing.assert_allclose(lazy.params.flat, arrays.params.flat, atol=1e-6)
    assert learner.fit(lazy.params, data.lazy.shard(0).train, LocalWork(), KEY).weight == 22


def test_several_optimizers_are_rejected_before_training():
    class Alternating(Classifier):
        def configure_optimizers(self):
            return [torch.optim.SGD([parameter], 0.1) for parameter in self.parameters()]

    with pytest.raises(ConfigError, match=r"one optimizer.*LightningModule"):
        Lightning(model=Alternating).init(KEY, DATA)
