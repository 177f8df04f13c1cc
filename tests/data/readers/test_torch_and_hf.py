"""Loading PyTorch and Hugging Face datasets, and rejecting those that a single read would misrepresent."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa.data as d
from hansa.errors import DataError

X, Y = np.arange(12.0, dtype=np.float32).reshape(6, 2), np.array([0, 1, 2, 0, 1, 2])


@pytest.mark.slow
def test_loads_torch_datasets_and_loaders() -> None:
    torch = pytest.importorskip("torch")
    data = torch.utils.data

    class MapStyle(data.Dataset):  # type: ignore[misc, name-defined]
        def __len__(self) -> int:
            return 6

        def __getitem__(self, row: int) -> Any:
            return torch.tensor(X[row], requires_grad=True), int(Y[row])

    class DictExamples(MapStyle):
        def __getitem__(self, row: int) -> Any:
            return {"x": X[row], "label": Y[row]}

    class Stream(data.IterableDataset):  # type: ignore[misc, name-defined]
        def __iter__(self) -> Any:
            return iter([(X[row], Y[row]) for row in range(6)])

    tensors = data.TensorDataset(torch.tensor(X), torch.tensor(Y))
    for value in (
        tensors, MapStyle(), DictExamples(), Stream(), data.DataLoader(tensors, batch_size=4, shuffle=True, drop_last=True),
        data.DataLoader(MapStyle(), batch_size=4), data.Subset(tensors, range(6)),
        data.DataLoader(MapStyle(), collate_fn=lambda items: (torch.stack([x for x, _ in items]), [y for _, y in items])),
    ):  # fmt: skip
        dataset = d.load(value)
        assert dataset.x.tolist() == X.tolist() and dataset.y.tolist() == Y.tolist(), type(value)
    half = data.DataLoader(tensors, sampler=data.SubsetRandomSampler([4, 1]))
    assert d.load(half).y.tolist() == [1, 1]
    fed = d.from_parties({"a": (tensors, half), "b": (X, Y), "c": MapStyle()}, test=0.5)
    assert [(len(fed.shard(i).train), len(fed.shard(i).test)) for i in range(3)] == [(6, 2), (3, 3), (3, 3)]
    assert len(d.from_function(lambda party: tensors, parties=2, sizes=6, test=0.0).shard(1).train) == 6


def test_rejects_random_or_malformed_torch_data() -> None:
    torch = pytest.importorskip("torch")
    data = torch.utils.data

    class Augmented(data.Dataset):  # type: ignore[misc, name-defined]
        reads = 0

        def __len__(self) -> int:
            return 6

        def __getitem__(self, row: int) -> Any:
            self.reads += 1
            return X[row] + self.reads, Y[row]

    tensors = data.TensorDataset(torch.tensor(X), torch.tensor(Y))
    for value, message in (
        (Augmented(), "changes between reads"),
        (data.DataLoader(tensors, sampler=data.WeightedRandomSampler([1.0] * 6, 3)), "WeightedRandomSampler"),
        (data.TensorDataset(torch.tensor(X)), "an example has 1 elements"),
        (data.TensorDataset(torch.tensor(X), torch.tensor(X), torch.tensor(Y)), "an example has 3 elements"),
    ):
        with pytest.raises(DataError, match=message):
            _ = d.load(value).x


def test_loads_hugging_face_datasets() -> None:
    datasets = pytest.importorskip("datasets")
    tokens = {"input_ids": [[7, 8], [9, 0]], "attention_mask": [[1, 1], [1, 0]], "label": [0, 1]}
    table = datasets.Dataset.from_dict(tokens)
    with pytest.raises(DataError, match="select the features with x=, such as x=input_ids"):
        _ = d.load(table).x
    assert d.load(table, x=["input_ids"]).x.tolist() == [[7, 8], [9, 0]]
    assert d.load(table, x=["input_ids", "attention_mask"]).x.tolist() == [[[7, 8], [1, 1]], [[9, 0], [1, 0]]]
    plain = datasets.Dataset.from_dict({"age": [1.5, 2.5], "labels": [0, 1]})
    both = datasets.DatasetDict({"train": plain, "test": plain})
    assert d.load(both).test is not None
    fed = d.from_parties({"a": both, "b": (plain, plain)})
    assert [(len(fed.shard(i).train), len(fed.shard(i).test)) for i in range(2)] == [(2, 2), (2, 2)]
    with pytest.raises(DataError, match="without streaming"):
        _ = d.load(plain.to_iterable_dataset()).x
