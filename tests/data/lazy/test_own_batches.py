"""A party's batches reach the learner as the user formed them, whatever holds the examples."""

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

import hansa as hs
from hansa.data.read_context import WITHOUT_DP
from hansa.data.site.reading import read_site
from hansa.data.site.request import DataRequest
from hansa.deployment.worker.data.binding import Binding
from hansa.errors import DataError

X = torch.sin(torch.arange(120.0)).reshape(30, 4)
Y = (X[:, 0] > 0).long()
HOLDERS = {
    "tensors": lambda x, y: DataLoader(TensorDataset(x, y), 4),
    "subset": lambda x, y: DataLoader(Subset(TensorDataset(x, y), range(len(x))), 4),
    "concatenation": lambda x, y: DataLoader(ConcatDataset([TensorDataset(x, y)]), 4),
    "samples": lambda x, y: DataLoader(list(zip(x, y, strict=True)), 4),
    "batches": lambda x, y: list(zip(x.split(4), y.split(4), strict=True)),
    "materialized": lambda x, y: list(DataLoader(TensorDataset(x, y), 4)),
    "numpy": lambda x, y: [(a.double().numpy(), b.numpy()) for a, b in zip(x.split(4), y.split(4), strict=True)],
}


def make_pair(holder="tensors"):
    """Return 6 training batches, and 2 test batches, which could be mistaken for a pair."""
    return HOLDERS[holder](X[:22], Y[:22]), HOLDERS[holder](X[22:], Y[22:])


def make_model():
    model = torch.nn.Linear(4, 2)
    torch.nn.init.zeros_(model.weight)
    torch.nn.init.zeros_(model.bias)
    return model


PLAN = hs.Plan(hs.FedAvg(rounds=1, cohort=1), hs.learners.Torch(model=make_model, optimizer=hs.SGD(0.1)))


@pytest.mark.slow
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("wrap", [lambda pair: pair, hs.data.load], ids=["pair", "loaded"])
def test_training_equals_a_plain_loop_over_the_batches(holder, wrap):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x, y in zip(X[:22].split(4), Y[:22].split(4), strict=True):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

    data = hs.data.from_parties({"north": wrap(make_pair(holder))})
    run = hs.simulate(PLAN, data, workers=1)
    torch.testing.assert_close(run.model().weight, model.weight)
    assert run.metrics["test_loss"] == pytest.approx(
        torch.nn.functional.cross_entropy(model(X[22:]), Y[22:]).item(), abs=1e-6
    )
    assert data.sizes.tolist() == [22]


@pytest.mark.parametrize("holder", HOLDERS)
def test_batches_have_an_array_form(holder):
    shard = hs.data.from_parties({"north": make_pair(holder)}).shard(0)
    np.testing.assert_array_equal(np.concatenate([shard.train.x, shard.test.x]), X)
    assert (shard.train.y.tolist(), shard.test.y.tolist()) == (Y[:22].tolist(), Y[22:].tolist())


@pytest.mark.parametrize("count", [2, 3, 4])
def test_examples_are_held_out_of_a_single_list_of_batches(count):
    data = hs.data.from_parties({"north": HOLDERS["batches"](X, Y)[:count]}, test=0.25)
    held_out = torch.cat([x for x, _ in data.lazy.shard(0).test.open()])
    assert data.sizes.tolist() == [3 * count]
    assert sorted(held_out.tolist()) == sorted(data.shard(0).test.x.tolist())


def test_batches_of_different_widths_have_only_a_lazy_form():
    data = hs.data.from_parties({"north": [(X[:4], Y[:4]), (X[4:7, :2], Y[4:7])]}, test=0)
    assert [tuple(x.shape) for x, _ in data.lazy.shard(0).train.open()] == [(4, 4), (3, 2)]
    with pytest.raises(DataError, match="differ in shape"):
        data.shard(0)


@pytest.mark.parametrize("holder", ["tensors", "batches"])
def test_node_keeps_the_batches_of_its_source(holder):
    source = read_site(
        Binding(f"python:{__name__}:make_pair?holder={holder}"), DataRequest(lazy="unless in memory"), WITHOUT_DP
    ).data
    assert [len(x) for x, _ in source.train.open()] == [4, 4, 4, 4, 4, 2]


@pytest.mark.slow
def test_model_from_a_loader_of_tensors_predicts_from_a_table(tmp_path):
    data = hs.data.from_parties({"north": make_pair()})
    run = hs.simulate(PLAN, data, folder=tmp_path / "run", workers=1)
    table = {name: X[:, index].tolist() for index, name in enumerate(data.as_arrays().features)}
    expected = run.model()(X).argmax(1).tolist()
    assert [int(label) for label in hs.read_run(tmp_path / "run").predict(table)] == expected
