"""A user's datasets and loaders stay lazy for a loop, and give the same examples as their array form."""

import copy
import dataclasses
import pickle
import random
from collections import OrderedDict

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_map
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

import hansa as hs
from hansa.attacks.poisoning.sign_flipping import SignFlip
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.loop.batches import open_batches


class Rows(Dataset):
    def __init__(self, size=20, make=lambda i: (torch.tensor([float(i), 1.0]), i % 2)):
        self.size, self.make, self.reads = size, make, 0

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        self.reads += 1
        return self.make(index)


class Stream(IterableDataset):
    def __init__(self, order=range):
        self.order = order

    def __iter__(self):
        return ((torch.tensor([float(i), 1.0]), i % 2) for i in self.order(20))


def run_loop(data, read=lambda batch: batch, model=lambda: nn.Linear(2, 2), protocol=None, **settings):
    """Return what `read` makes of each training batch, and of each test batch."""
    trained, tested = [], []

    def train(model, batches):
        trained.extend(read(batch) for batch in batches)
        with torch.no_grad():
            next(model.parameters()).add_(1)

    def test(model, batches):
        tested.extend(read(batch) for batch in batches)
        return {"loss": 0.0}

    protocol = protocol or hs.FedAvg(rounds=1, cohort=len(data), evaluation=hs.Evaluation(every=0))
    learner = hs.learners.TorchLoop(model=model, train=train, test=test, batch_size=4)
    hs.simulate(hs.Plan(protocol, learner), data, workers=1, **settings)
    return trained, tested


def list_ids(batches):
    return sorted(int(row[0]) for x, _ in batches for row in x)


def fit(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def test_lazy_split_equals_the_array_split():
    north, south = Rows(20), Rows(10, lambda i: (torch.tensor([100.0 + i, 1.0]), 0))
    data = hs.data.from_parties({"north": north, "south": DataLoader(south, 3, shuffle=True)}, seed=3)
    assert (data.sizes.tolist(), north.reads) == ([16, 8], 1)
    trained, tested = run_loop(data)
    assert list_ids(trained) == sorted(int(i) for party in (0, 1) for i in data.shard(party).train.x[:, 0])
    assert list_ids(tested) == sorted(data.central_test.x[:, 0].tolist())


@pytest.mark.parametrize("how", [hs.data.IID(), hs.data.Dirichlet(0.3), hs.data.Shards(2), hs.data.LabelLimited(1)])
def test_partition_by_index_equals_that_of_arrays_and_decodes_nothing(how):
    rows = Rows(40)
    rows.targets = [i % 2 for i in range(40)]
    data = hs.data.load(rows).partition(how, parties=4, seed=1)
    assert rows.reads == 1
    for party in range(4):
        lazy = [int(x[0]) for x, _ in data.lazy.shard(party).train.open()]
        assert lazy == sorted(data.shard(party).train.x[:, 0].tolist())
    assert hs.data.skew.measure(data.lazy).entropy.tolist() == hs.data.skew.measure(data).entropy.tolist()
    assert len(data.lazy.central_test) == len(data.central_test)


@pytest.mark.slow(except_for=["<lambda>1-<lambda>0", "<lambda>1-<lambda>1"])
@pytest.mark.parametrize(
    "make",
    [
        lambda i: (np.full(2, i, np.uint8), np.int32(i % 2)),
        lambda i: (np.array([i, 0.5]), float(i)),
        lambda i: ([i, 1], i % 2 == 0),
        lambda i: {"label": i % 2, "image": np.array([i, 0.5])},
    ],
)
@pytest.mark.parametrize("wrap", [lambda rows: rows, lambda rows: DataLoader(rows, 4)])
def test_a_loop_gets_the_pairs_that_arrays_would_give(make, wrap):
    def unpack(batch):
        x, y = batch
        return x, y

    data = hs.data.from_parties({"north": (wrap(Rows(4, make)), wrap(Rows(4, make)))})
    (_, [lazy]), (_, [*_, eager]) = run_loop(data, unpack), run_loop(data.as_arrays(), unpack)
    torch.testing.assert_close(lazy, eager)


def make_scan(index):
    return {"label": index % 2, "image": torch.full((2,), 51, dtype=torch.uint8)}


def collate_by_key(samples):
    return {key: default_collate([sample[key] for sample in samples]) for key in samples[0]}


@pytest.mark.slow(except_for=["None-<lambda>0", "None-<lambda>1"])
@pytest.mark.parametrize(
    "read",
    [
        lambda batch: [tensor.to("cpu") for tensor in batch],
        lambda batch: [*map(torch.clone, batch)],
        lambda batch: (batch[0], batch[-1], batch[:1], len(batch), [*reversed(batch)]),
        lambda batch: [*pickle.loads(pickle.dumps(batch))],
        lambda batch: [*tree_map(torch.clone, batch)],
    ],
)
@pytest.mark.parametrize("collate", [None, collate_by_key])
def test_dict_batch_with_a_label_is_a_sequence_as_from_arrays(read, collate):
    loader = DataLoader(Rows(4, make_scan), 4, collate_fn=collate)
    data, model = hs.data.from_parties({"north": (loader, loader)}), lambda: nn.Linear(2, 2).double()
    (_, [lazy]), (_, [*_, eager]) = run_loop(data, read, model), run_loop(data.as_arrays(), read, model)
    torch.testing.assert_close(lazy, eager)


def test_dict_batch_keeps_its_keys_and_values():
    [batch], _ = run_loop(hs.data.from_parties({"north": Rows(4, make_scan)}, test=0))
    assert isinstance(batch, dict) and "image" in batch and batch["image"].tolist() == [[51, 51]] * 4
    for plain in (dict(**batch), dict(batch), {key: value.to("cpu") for key, value in batch.items()}):
        assert list(plain) == ["label", "image"] and plain["image"] is batch["image"]
    for moved in (type(batch)(OrderedDict(batch.items())), batch.to("cpu"), batch.copy(), copy.deepcopy(batch)):
        x, _ = moved
        torch.testing.assert_close((x, moved["image"]), (torch.full((4, 2), 0.2), batch["image"]))
    with pytest.raises(KeyError, match=r"iterate over batch.keys\(\)"):
        {key: batch[key] for key in batch}
    batch.pop("label")
    assert (list(batch), len(batch)) == (["image"], 1)


def test_loader_rebuilt_from_dict_samples_yields_pairs():
    data = hs.data.from_parties({"north": Rows(4, make_scan)}, test=0)
    batches, _ = open_batches(nn.Linear(2, 2), data.lazy.shard(0).train, 4, shuffle=False)
    (x, y), _ = DataLoader(batches.dataset, 3)
    torch.testing.assert_close((x, y), (torch.full((3, 2), 0.2), torch.tensor([0, 1, 0])))


def test_batches_of_a_loader_function_stay_plain_dicts():
    [batch], _ = run_loop(hs.data.local({"north": {}}, loader=lambda split: Rows(4, make_scan)))
    assert type(batch) is dict and list(batch) == ["label", "image"]


def test_string_labels_are_encoded_for_a_loop():
    data = hs.data.from_parties({"north": Rows(4, lambda i: (torch.ones(2), "ab"[i % 2]))}, test=0)
    assert sorted(run_loop(data)[0][0][1].tolist()) == [0, 0, 1, 1]


@pytest.mark.parametrize(
    "options",
    [
        {"batch_size": 3, "sampler": SubsetRandomSampler(range(5, 15))},
        {"batch_size": 3, "sampler": WeightedRandomSampler([1.0] * 20, 200)},
        {"batch_sampler": [[0, 1, 2, 3], [4, 5, 6], [7, 8, 9]]},
        {"batch_size": 3, "sampler": torch.utils.data.DistributedSampler(range(20), 1, 0)},
    ],
)
def test_no_sampler_draws_a_held_out_example(options):
    trained, tested = run_loop(hs.data.from_parties({"north": DataLoader(Rows(), **options)}, test=0.3))
    assert trained and tested and not set(list_ids(trained)) & set(list_ids(tested))


def test_streams_are_split_by_position_unless_they_shuffle():
    for stream in (Stream(), DataLoader(Stream(), 3)):
        trained, tested = run_loop(hs.data.from_parties({"north": stream}))
        assert list_ids(trained + tested) == list(range(20)) and len(list_ids(tested)) == 4
    with pytest.warns(UserWarning, match="no test set can be held out"):
        hs.data.from_parties({"north": Stream(lambda size: torch.randperm(size).tolist())})
    with pytest.raises(DataError, match="first epoch would exhaust"):
        hs.data.from_parties({"north": iter(Stream())})


def test_hugging_face_rows_are_tensors():
    datasets = pytest.importorskip("datasets")
    tokens = datasets.Dataset.from_dict({"input_ids": [[7, 8, 9]] * 4, "attention_mask": [[1, 1, 0]] * 4})
    assert run_loop(hs.data.from_parties({"a": tokens}, test=0))[0][0]["input_ids"].shape == (4, 3)
    table = datasets.Dataset.from_dict({"age": [1.5] * 4, "dose": [2] * 4, "label": [1] * 4})
    x, y = run_loop(hs.data.from_parties({"a": table}, test=0))[0][0]
    assert (x.tolist(), y.tolist()) == ([[1.5, 2.0]] * 4, [1] * 4)


def flip_with(draw):
    return Rows(20, lambda i: (torch.tensor([float(i), float(draw() < 0.02)]), i % 2))


@pytest.mark.parametrize("source", ["torch", "python", "own", "collate", "subclass"])
def test_arrays_refuse_random_transforms(source):
    class Noisy(TensorDataset):
        def __getitem__(self, index):
            return self.tensors[0][index] + torch.rand(2), 0

    def mix(samples):
        x, y = default_collate(samples)
        return x * (torch.rand(()) > 0.02), y

    generator = np.random.default_rng(0)
    draws = {"torch": lambda: torch.rand(()), "python": random.random, "own": generator.random}
    value = flip_with(draws.get(source))
    value.generator = generator
    value = {"collate": DataLoader(Rows(), collate_fn=mix), "subclass": Noisy(torch.ones(9, 2), torch.ones(9))}.get(
        source, value
    )
    data = hs.data.from_parties({"north": value})
    run_loop(data)
    with pytest.raises(DataError, match="changes between reads"):
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=1), hs.learners.Softmax()), data)


def test_arrays_accept_a_dataset_that_seeds_itself():
    def make(index):
        random.seed(index)
        return [random.random()], 0

    assert hs.data.load(Rows(5, make)).x.shape == (5, 1)


def test_deferred_data_is_ordinary_array_data():
    dataset = hs.data.load(Rows())
    assert isinstance(dataset, hs.data.Dataset) and dataclasses.replace(dataset, name="b").classes == ("0", "1")
    scaled = hs.data.from_parties({"north": hs.data.load(Rows()), "south": dataset}, standardize="party")
    assert abs(scaled.shard(0).train.x[:, 0].mean()) < 1e-6


def test_baselines_pool_lazy_data_and_lazy_layers_get_their_shape(tmp_path):
    data = hs.data.from_parties({"north": DataLoader(Rows(), 4), "south": (np.ones((10, 2)), np.zeros(10, int))})
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2), hs.learners.TorchLoop(model=lambda: nn.LazyLinear(2), train=fit))
    run = hs.simulate(plan, data, baselines=True, folder=tmp_path / "run")
    assert set(run.baselines["central"]) == set(run.baselines["local only"]) == {"loss", "accuracy"}
    assert "test_accuracy" in run.metrics and "arrays" not in vars(data)


def test_client_level_split_ignores_other_parties():
    def held_out(other):
        data = hs.data.from_parties({"a": Rows(other), "b": Rows()}).lazy
        return hs.data.split_for_unit(data, "client").shard(1).test.open().indices

    assert held_out(10) == held_out(11)


def load_rows(split, root, size):
    assert root.startswith("/") or root == "plain"
    return Rows(size)


def make_model():
    return nn.Linear(2, 2)


def test_plan_gives_each_party_its_options(tmp_path):
    (tmp_path / "north").mkdir()
    (tmp_path / "plan.toml").write_text(f"""
        protocol = {{ name = "fedavg", rounds = 1, cohort = 2 }}
        learner = {{ name = "torch_loop", model = "{__name__}:make_model", train = "{__name__}:fit" }}
        [data]
        source = "loader:{__name__}:load_rows"
        options = {{ size = 8 }}
        sites.north = {{ root = "north" }}
        sites.south = {{ root = "plain", size = 4 }}
    """)
    run = hs.simulate(tmp_path / "plan.toml", baselines=True)
    assert run.provenance.population == 2 and "central" in run.baselines


def test_what_needs_rows_is_rejected_by_name():
    data = hs.data.local({"north": {"root": "plain", "size": 8}}, loader=load_rows)
    with pytest.raises(ConfigError, match="the attack SignFlip needs the examples as arrays"):
        run_loop(data, attacks=[SignFlip(parties=1)])
    with pytest.raises(ConfigError, match="the protocol Analysis needs the examples as arrays"):
        hs.simulate(hs.Plan(hs.analytics.Analysis(query=hs.analytics.Statistics(columns=("0",)))), data)


@pytest.mark.parametrize(
    "make",
    [
        lambda i: ([i % 3, 1], i % 2),
        lambda i: {"image": np.array([i, 9], np.uint8), "label": i % 2},
    ],
)
def test_managed_learner_trains_the_same_model_on_both_forms(make):
    data = hs.data.from_parties({"north": Rows(make=make)})
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=1), hs.learners.Torch(model=lambda: nn.LazyLinear(2), batch_size=16))
    lazy, eager = (hs.simulate(plan, form) for form in (data, data.as_arrays()))
    np.testing.assert_allclose(lazy.params.flat, eager.params.flat, atol=1e-6)
    assert lazy.metrics["test_loss"] == pytest.approx(eager.metrics["test_loss"], rel=1e-5)


def test_lazy_table_keeps_the_schema_of_its_arrays(tmp_path):
    class Rows(torch.utils.data.Dataset):
        def __len__(self):
            return 20

        def __getitem__(self, index):
            return torch.tensor([index, 255 - index], dtype=torch.uint8), index % 2

    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Torch(model=lambda: torch.nn.Linear(2, 2)))
    data = hs.data.load(Rows()).partition(hs.data.IID(), parties=2)
    for name, form in {"lazy": data, "arrays": data.as_arrays()}.items():
        hs.simulate(plan, form, folder=tmp_path / name)
    lazy, arrays = ((tmp_path / name / "features.json").read_text() for name in ("lazy", "arrays"))
    assert lazy == arrays and '"scale": 255' in lazy
