"""A user's PyTorch or Hugging Face data, which stays lazy or is read into arrays, depending on what uses it.

The classes here are ordinary array data to any caller, and read the arrays when one is first asked for. A run whose
plan can train on lazy data takes their lazy form instead, and so reads none.

:func:`defer` wraps one dataset as a :class:`DeferredDataset`, and partitioning that gives :class:`DeferredParties`. Both
hold the two forms, and forward the attributes of their base class to the arrays. Reading such an attribute may therefore
load the whole dataset.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, replace
from functools import cache, cached_property, partial
from typing import Any, Final, final

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples, LocalData, Shard
from hansa.data.dataset import Dataset, Partitioner, check_test_fraction
from hansa.data.federated import FederatedData
from hansa.data.lazy.parties import LocalDataset
from hansa.data.partitioners import IID, Dirichlet, LabelLimited, QuantitySkew, Shards
from hansa.data.readers.arrow import is_frame
from hansa.data.readers.torch_and_hf import (
    LABELS,
    has_torch,
    is_batch_list,
    is_foreign,
    is_hugging_face,
    is_in_memory,
    is_loader,
)
from hansa.errors import DataError

_FIELDS: Final = tuple(field.name for field in fields(Dataset))
_INDEX_PARTITIONERS: Final = (IID, Dirichlet, LabelLimited, QuantitySkew, Shards)
"""The partitioners that read no features."""
_MAX_TABLE_CELLS: Final = 1 << 24
"""The largest lazy dataset of flat feature vectors that is also read as a table, for a run folder's schema."""
_DEFAULTED_ATTRIBUTES: Final = ("codes", "standardize", "mixed_by", "recipe", "origin")
"""The attributes for which :class:`FederatedData` has defaults, so that ``__getattr__`` is never asked for them."""


@final
class DeferredDataset(Dataset):
    """A :class:`Dataset` whose fields are read on first access. Create one with :func:`defer`.

    Attributes:
        read: returns the data as arrays, which it reads once.
        open: returns the lazy form, or None if the data has none.
        in_memory: whether the examples are tensors in memory already.
        has_batches: whether the user has formed batches, which arrays would lose.
    """

    __slots__ = ("has_batches", "in_memory", "open", "read")
    read: Callable[[], Dataset]
    open: Callable[[], LocalDataset | None]
    in_memory: bool
    has_batches: bool

    def __new__(cls, *arguments: Any, **keywords: Any) -> Any:
        return Dataset(*arguments, **keywords)  # dataclasses.replace gives plain arrays

    def __getattr__(self, name: str) -> Any:
        if name not in _FIELDS:
            raise AttributeError(name)

        # Such data never has a party column or ids, so asking for them need not read it.
        if name == "party":
            return ""
        if name == "ids":
            return None
        return getattr(self.read(), name)

    def __reduce__(self) -> tuple[Any, ...]:
        return _identity, (self.read(),)  # pickles as plain arrays

    def __repr__(self) -> str:
        return f"<Dataset {self.name}: read on demand>"

    def __len__(self) -> int:
        lazy = self.open()
        if lazy is not None and lazy.train.has_size:
            return len(lazy)
        return len(self.read())

    @property
    def prefers_arrays(self) -> bool:
        """Whether arrays cost nothing and lose nothing, so that a learner that can read both forms should take them."""
        return self.in_memory and not self.has_batches

    def partition(
        self, how: Partitioner, *, parties: int | None = None, seed: int = 0, test: float = 0.2
    ) -> FederatedData:
        """As :meth:`Dataset.partition`; by index, unless the partitioner reads features or the data is a stream."""
        check_test_fraction(test)

        def partition_arrays() -> FederatedData:
            return self.read().partition(how, parties=parties, seed=seed, test=test)

        lazy = self.open() if isinstance(how, _INDEX_PARTITIONERS) else None
        if lazy is None or not _is_indexed(lazy):
            return partition_arrays()

        lazy_parties = lazy.partition(how, parties=parties, seed=seed, test=test)
        data = DeferredParties(partition_arrays, lazy_parties, self.in_memory, self.has_batches)

        # Such data may also be read as a table, from which a run folder takes its schema.
        shape = lazy.train.shape
        is_small_table = len(shape) == 1 and len(lazy) * shape[0] <= _MAX_TABLE_CELLS
        if is_small_table:
            data.lazy.read_table = data.as_arrays

        return data


def _identity(value: Any) -> Any:
    return value


def _is_indexed(data: LocalDataset) -> bool:
    from hansa.data.lazy import views

    return views.is_indexed(data.train.open())


@final
class DeferredParties(FederatedData):
    """Federated data whose arrays are read on first access.

    Args:
        read: reads the arrays.
        lazy: the same parties with lazy data.
        in_memory: whether the examples are tensors in memory already.
        has_batches: whether the user has formed batches for a party, which arrays would lose.

    Attributes:
        prefers_arrays: see :attr:`DeferredDataset.prefers_arrays`.
    """

    def __init__(
        self, read: Callable[[], FederatedData], lazy: FederatedData, in_memory: bool, has_batches: bool
    ) -> None:
        self._read = read
        self.lazy = lazy
        self.in_memory = in_memory
        self.prefers_arrays = in_memory and not has_batches
        self.names = lazy.names

        # A run folder takes its schema from the arrays, if reading them is this cheap.
        if in_memory and has_batches:
            lazy.read_table = self.as_arrays

    @cached_property
    def arrays(self) -> FederatedData:
        """The data as arrays."""
        data = self._read()
        data.origin = replace(data.origin, identities=self.lazy.origin.identities)
        return data

    def as_arrays(self) -> FederatedData:
        return self.arrays

    def __getattribute__(self, name: str) -> Any:
        if name in _DEFAULTED_ATTRIBUTES:
            return getattr(self.arrays, name)
        return super().__getattribute__(name)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name in ("arrays", "lazy"):  # forwarding these could recurse without end
            raise AttributeError(name)
        return getattr(self.arrays, name)

    def __repr__(self) -> str:
        return f"<FederatedData: {len(self):,} parties, read on demand>"

    def shard(self, party: int) -> Shard:
        return self.arrays.shard(party)

    @cached_property
    def sizes(self) -> npt.NDArray[np.int64]:
        training_sets = (self.lazy.shard(party).train for party in range(len(self)))
        if all(isinstance(train, LocalData) and train.has_size for train in training_sets):
            return self.lazy.sizes
        return self.arrays.sizes

    @property
    def central_test(self) -> Examples:
        return self.arrays.central_test

    @property
    def example(self) -> Examples:
        return self.arrays.example


def is_lazy(value: object) -> bool:
    """Return whether ``value`` is a dataset, loader or stream that can stay lazy, or a (train, test) pair of these."""
    parts = _list_parts(value)
    if not has_torch() or not all(map(_is_source, parts)):
        return False
    return not all(map(_is_tensor_pair, parts))  # plain tensors in memory are read as arrays


def _list_parts(value: Any) -> list[Any]:
    """Return the training data in ``value``, followed by the test data if it has any."""
    if is_hugging_face(value) and isinstance(value, Mapping):
        if "train" not in value:
            return [None]  # which is no source, so the value is not lazy
        return [value[split] for split in ("train", "test") if split in value]

    if isinstance(value, tuple | list) and len(value) == 2 and all(map(_is_source, value)):
        return list(value)
    return [value]


def _is_source(value: Any) -> bool:
    """Return whether a value is a dataset, loader or stream of examples, rather than an array or a table."""
    if is_foreign(value) or is_batch_list(value):
        return True
    if isinstance(value, list):  # samples such as a tokenizer's; other lists may be arrays
        return bool(value) and isinstance(value[0], Mapping)

    is_array = any(hasattr(value, name) for name in ("__array__", "shape")) or is_frame(value)
    if is_array or isinstance(value, str | bytes | tuple | range | set | Mapping | Dataset | LocalDataset | type):
        return False
    return hasattr(value, "__iter__") or (hasattr(value, "__getitem__") and hasattr(value, "__len__"))


def _is_tensor_pair(value: Any) -> bool:
    """Return whether a value is a dataset, but not a loader, of (x, y) tensors in memory."""
    return is_in_memory(value) and not is_loader(value)


def defer(value: object, name: str, read: Callable[[], Dataset]) -> DeferredDataset:
    """Wrap a value that satisfies :func:`is_lazy`; ``read`` reads it into arrays."""
    # The class is frozen, and its own __new__ returns a plain Dataset.
    dataset = object.__new__(DeferredDataset)
    attributes = {
        "name": name,
        "read": cache(read),
        "open": cache(partial(open_lazily, value, name)),
        "in_memory": holds_tensors(value),
        "has_batches": forms_batches(value),
    }
    for key, attribute in attributes.items():
        object.__setattr__(dataset, key, attribute)

    return dataset


def holds_tensors(value: object) -> bool:
    """Return whether all examples of ``value`` are (x, y) tensors in memory, or the rows of a numeric table."""
    if isinstance(value, DeferredDataset):
        return value.in_memory
    return all(is_in_memory(part) or _is_numeric_table(part) for part in _list_parts(value))


def forms_batches(value: object) -> bool:
    """Return whether the training data in ``value`` is a loader or a list of batches, and so has its own batch size."""
    if isinstance(value, DeferredDataset):
        return value.has_batches

    train, *_ = _list_parts(value)
    return is_loader(train) or is_batch_list(train)


def _is_numeric_table(value: Any) -> bool:
    """Return whether a value is a Hugging Face dataset of scalar numbers that has a label and no transform."""
    if not is_hugging_face(value) or not hasattr(value, "format") or value.format["type"] == "custom":
        return False

    for feature in value.features.values():
        dtype = str(getattr(feature, "dtype", ""))
        if hasattr(feature, "shape") or not dtype.startswith(("int", "uint", "float", "bool")):
            return False

    return any(key in value.features for key in LABELS)


def open_lazily(value: object, name: str) -> LocalDataset | None:
    """Return the lazy form of a value that satisfies :func:`is_lazy`; None if its labels are strings to be encoded.

    Raises:
        DataError: it is empty, or can be read only once.
    """
    from hansa.data.lazy.samples import adapt

    parts = _list_parts(value)
    if any(isinstance(part, Iterator) and not is_foreign(part) for part in parts):
        raise DataError(
            f"{name} is an iterator, which the first epoch would exhaust; pass the function that creates it as"
            " hs.data.local(..., loader=function), or as a 'loader:' source"
        )

    adapted = [adapt(part) for part in parts]
    if adapted[0].has_string_labels:
        return None

    splits = [
        LocalData(partial(_identity, part.source), shape=part.shape, has_dicts=part.has_dicts) for part in adapted
    ]
    train = splits[0]
    test = splits[1] if len(splits) > 1 else None
    if not len(train):
        raise DataError(f"{name} has no examples")

    train_dataset = getattr(parts[0], "dataset", parts[0])  # a loader is identified by its dataset
    class_name = type(train_dataset).__qualname__
    return LocalDataset(train, test, name, identity=f"{class_name}/{len(train)}/{train.shape}")
