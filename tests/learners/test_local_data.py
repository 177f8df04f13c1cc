"""A user's own loader and loop: lazy data, persistent state and the gradient hook, against plain PyTorch."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import hansa as hs
from hansa.errors import ConfigError

PARTIES = {"north": {"rows": 12}, "south": {"rows": 6}}


def make_model():
    torch.manual_seed(0)
    return nn.ModuleDict({"embedding": nn.EmbeddingBag(9, 3), "head": nn.Linear(3, 2)})


def collate(batch):
    return {"tokens": [sample["tokens"] for sample in batch], "label": torch.tensor([s["label"] for s in batch])}


def loader(split, rows):
    samples = [{"tokens": torch.arange(1 + i % 5) + i % 2 * 3, "label": i % 2} for i in range(rows + (split == "test"))]
    return DataLoader(samples, 4, collate_fn=collate)


def compute_loss(model, batch):
    bags = torch.cat([model["embedding"](tokens[None]) for tokens in batch["tokens"]])
    return nn.functional.cross_entropy(model["head"](bags), batch["label"])


def run_epoch(model, batches, optimizer, penalty=lambda: 0):
    for batch in batches:
        optimizer.zero_grad()
        (compute_loss(model, batch) + penalty()).backward()
        optimizer.step()


def train(model, batches, context):
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2])
    context.keep(optimizer=optimizer, schedule=schedule)
    run_epoch(model, batches, optimizer)
    schedule.step()


def evaluate(model, batches):
    return {"loss": np.mean([compute_loss(model, batch).item() for batch in batches])}


def make_plan(protocol):
    return hs.Plan(protocol, hs.learners.TorchLoop(model=make_model, train=train, test=evaluate))


def assert_same_model(params, module):
    for name, value in module.state_dict().items():
        np.testing.assert_allclose(params[name], value, atol=1e-5)


@pytest.mark.parametrize("mu", [0.0, 0.7])
def test_one_party_equals_plain_training(mu):
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2])
    for _ in range(4):
        pairs = [(parameter, parameter.detach().clone()) for parameter in model.parameters()]
        run_epoch(
            model, loader("train", 12), optimizer, lambda p=pairs: sum(mu / 2 * (w - w0).square().sum() for w, w0 in p)
        )
        schedule.step()
    protocol = hs.FedProx(rounds=4, cohort=1, mu=mu) if mu else hs.FedAvg(rounds=4, cohort=1)
    run = hs.simulate(make_plan(protocol), hs.data.local({"north": {"rows": 12}}, loader=loader))
    assert_same_model(run.params, model)


@pytest.mark.slow
@pytest.mark.parametrize("every", [1, 2])
def test_resumed_run_restores_the_state(tmp_path, every):
    data = hs.data.local(PARTIES, loader=loader)
    whole = hs.simulate(make_plan(hs.FedAvg(rounds=5, cohort=2)), data)
    hs.simulate(make_plan(hs.FedAvg(rounds=3, cohort=2)), data, folder=tmp_path, checkpoint_every=every)
    resumed = hs.simulate(make_plan(hs.FedAvg(rounds=5, cohort=2)), data, folder=tmp_path, resume=True)
    assert resumed.raise_if_failed().params.equals(whole.params)


def test_array_learner_is_rejected_before_the_run():
    with pytest.raises(ConfigError, match="Softmax needs arrays"):
        hs.simulate(
            hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax()), hs.data.local(PARTIES, loader=loader)
        )
