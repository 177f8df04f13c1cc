"""The samples of a user's PyTorch or Hugging Face dataset, in the form that they would also have as arrays.

A (features, target) pair gets the dtypes of :func:`hansa.data.arrays`, so a model sees the same numbers whether the plan
reads the data lazily or not. A dict of features and a label stays a dict, of tensors. Other samples pass unchanged.

:func:`adapt` is the entry point. It reads one sample to decide whether any conversion is needed, and only then wraps the
user's dataset, or its loader's collate function, so that each sample is converted as it is read. :func:`read_labels`
serves partitioners, which need all labels but no features.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, final

import numpy as np
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset, default_collate

from hansa.data import conversion
from hansa.data.lazy.views import is_indexed, list_rows, replace_loader
from hansa.data.readers.randomness import preserve_generators
from hansa.data.readers.torch_and_hf import LABELS, is_batch_list, is_hugging_face


def has_label(item: Any) -> bool:
    """Return whether ``item`` is a mapping with a label and at least one other field."""
    return isinstance(item, Mapping) and len(item.keys()) > 1 and any(key in item for key in LABELS)


def dict_to_pair(item: Mapping[str, Any]) -> tuple[Any, Any]:
    """Return the (features, target) of a sample or batch that has a label; several scalar columns are stacked."""
    label_key = next(key for key in LABELS if key in item)
    columns = [value for key, value in item.items() if key != label_key]
    if len(columns) == 1:
        x = columns[0]
    else:
        x = torch.stack([_to_tensor(column).float() for column in columns], dim=-1)

    label = item[label_key]
    is_batch = _to_tensor(label).ndim > 0
    return _convert_pair(x, label, batched=is_batch)


def _is_numeric(value: Any) -> bool:
    """Return whether a value is a number, tensor, numeric array, PIL image or nested list of numbers."""
    if isinstance(value, torch.Tensor | int | float) or type(value).__module__.startswith("PIL."):
        return True
    if isinstance(value, list):
        return bool(value) and not isinstance(value[0], torch.Tensor) and _is_numeric(value[0])
    return isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "fiub"


def _to_tensor(value: Any) -> torch.Tensor:
    if isinstance(value, torch.Tensor):
        return value
    return torch.from_numpy(np.array(value))


def _convert_pair(x: Any, y: Any, batched: bool) -> tuple[Any, Any]:
    """Convert a sample or a batch to tensors with the dtypes that it would have as arrays."""
    x = _to_tensor(x)
    if x.requires_grad:
        x = x.detach()

    if x.dtype == torch.uint8:
        x = x / 255
    elif x.dtype in (torch.float64, torch.float16, torch.bool):
        x = x.float()
    elif not (x.is_floating_point() or x.is_complex()):
        x = x.long()

    batch_axes = 1 if batched else 0
    if x.ndim == batch_axes:  # a scalar feature becomes a vector of length 1
        x = x[..., None]

    y = _to_tensor(y)
    y = y.float() if y.is_floating_point() else y.long()
    return x, y


def _convert_pair_like(item: Any, *, batched: bool) -> Any:
    """Apply :func:`_convert_pair` to a pair. A named tuple keeps its class, and any other pair becomes a tuple."""
    x, y = item
    make_pair = getattr(item, "_make", tuple)
    return make_pair(_convert_pair(x, y, batched=batched))


def _is_pair(item: Any) -> bool:
    """Return whether a sample or batch is a (features, target) pair of numbers."""
    return isinstance(item, tuple | list) and len(item) == 2 and all(map(_is_numeric, item))


def _is_pair_dict(item: Any, is_table: bool) -> bool:
    """Return whether a dict holds a label and one numeric field or, in a table, any number of scalar ones."""
    if not has_label(item) or not all(map(_is_numeric, item.values())):
        return False
    if len(item) == 2:
        return True
    return is_table and all(np.ndim(value) == 0 for key, value in item.items() if key not in LABELS)


def _convert_sample(item: Any) -> Any:
    """Convert a pair, or a dict of one feature and a label, to tensors. Return ``item`` itself if it needs no change."""
    if _is_pair(item):
        return _convert_pair_like(item, batched=False)

    if not _is_pair_dict(item, is_table=False):
        return item
    if all(torch.is_tensor(value) or np.isscalar(value) for value in item.values()):
        return item
    return {key: value if np.isscalar(value) else _to_tensor(value) for key, value in item.items()}


def _convert_row(row: Any) -> Any:
    """Convert a row of a Hugging Face dataset, whose lists of numbers PyTorch's collate function would transpose."""
    if not isinstance(row, dict):
        return row
    return {key: _convert_cell(value) for key, value in row.items()}


def _convert_cell(value: Any) -> Any:
    """Convert one value of a Hugging Face row to a tensor, unless it is an integer or not numeric."""
    if isinstance(value, int | torch.Tensor) or not _is_numeric(value):
        return value

    try:
        tensor = _to_tensor(value)
    except TypeError, ValueError:  # ragged lists are left to the user's collate function
        return value

    return tensor.float() if tensor.dtype == torch.float64 else tensor


class _Converted:
    """A dataset with a function applied to each sample."""

    def __init__(self, dataset: Any, convert: Callable[[Any], Any]) -> None:
        self.wrapped = dataset
        self._convert = convert

    def __len__(self) -> int:
        return len(self.wrapped)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "wrapped":  # before __init__ has run, as in unpickling, this would recurse
            raise AttributeError(name)
        return getattr(self.wrapped, name)


class _ConvertedMap(_Converted, Dataset[Any]):
    """The variant for a map-style dataset."""

    def __getitem__(self, index: int) -> Any:
        return self._convert(self.wrapped[int(index)])


class _ConvertedStream(_Converted, IterableDataset[Any]):
    """The variant for a stream of samples."""

    def __iter__(self) -> Iterator[Any]:
        return map(self._convert, self.wrapped)


class _ConvertedBatches(_Converted):
    """The variant for an iterable of batches. It is no ``Dataset``, so that it is not batched again."""

    def __iter__(self) -> Iterator[Any]:
        return map(self._convert, self.wrapped)


def map_samples(dataset: Any, convert: Callable[[Any], Any]) -> Dataset[Any]:
    """Return a dataset that applies ``convert`` to each sample, and has the other attributes of ``dataset``."""
    if is_indexed(dataset):
        return _ConvertedMap(dataset, convert)
    return _ConvertedStream(dataset, convert)


def map_batches(batches: Iterable[Any], convert: Callable[[Any], Any]) -> Iterable[Any]:
    """Return an iterable that applies ``convert`` to each batch, and has the other attributes of ``batches``."""
    return _ConvertedBatches(batches, convert)


class _ConvertingCollate:
    """A wrapper of a loader's collate function. It converts samples before the default one, and batches after any other."""

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self.__wrapped__ = collate

    def __call__(self, samples: Any) -> Any:
        if self.__wrapped__ is default_collate:
            return default_collate([_convert_sample(sample) for sample in samples])

        return _convert_batch(self.__wrapped__(samples))


def _convert_batch(batch: Any) -> Any:
    return _convert_pair_like(batch, batched=True) if _is_pair(batch) else batch


def batch_to_pair(batch: Any) -> tuple[torch.Tensor, torch.Tensor] | None:
    """Return a batch's features and targets with the dtypes of arrays; None unless it has exactly these two parts."""
    if _is_pair_dict(batch, is_table=False):
        return dict_to_pair(batch)
    return _convert_pair(batch[0], batch[1], batched=True) if _is_pair(batch) else None


@final
@dataclass(frozen=True)
class Adapted:
    """A user's data, ready for a learner.

    Args:
        source: a ``DataLoader``, a ``Dataset`` or an iterable of batches; the user's own if it needs no conversion.
        shape: the shape of the first example's features; empty unless the samples are pairs.
        has_string_labels: whether the samples are numeric features with a label that only the array form encodes.
        has_dicts: whether the pairs are dicts with a label.
    """

    source: Any
    shape: tuple[int, ...] = ()
    has_string_labels: bool = False
    has_dicts: bool = False


def adapt(source: Any) -> Adapted:
    """Inspect the first sample of a dataset or loader, and wrap it if its samples need converting."""
    if is_batch_list(source):
        source = _load_batches(source)

    is_loader = isinstance(source, DataLoader)
    indexed = is_indexed(source)
    if not (is_loader or indexed or isinstance(source, Dataset) or is_hugging_face(source)):
        return Adapted(source)

    is_table = is_hugging_face(source)
    if is_table:
        source = map_samples(source, _convert_row)

    # Only a user's own collate function knows what its samples mean, so the first batch is inspected in that case.
    has_own_collate = is_loader and source.collate_fn is not default_collate
    with preserve_generators():
        item = _read_first_batch(source) if has_own_collate else _read_first_sample(source, indexed)

    converted = _convert_batch(item) if has_own_collate else _convert_sample(item)
    has_dicts = _is_pair_dict(converted, is_table)
    pair = dict_to_pair(converted) if has_dicts else converted

    return Adapted(
        shape=_get_feature_shape(pair, batched=has_own_collate),
        source=_wrap(source, needs_conversion=not _is_equivalent(item, converted)),
        has_string_labels=not has_own_collate and _has_string_label(item),
        has_dicts=has_dicts,
    )


def _load_batches(batches: list[Any]) -> DataLoader[Any]:
    """Return a loader that yields these (x, y) batches. Unlike the list, it lets single examples be counted and held out."""
    dataset: ConcatDataset[Any] = ConcatDataset([TensorDataset(_to_tensor(x), _to_tensor(y)) for x, y in batches])
    bounds = pairwise([0, *dataset.cumulative_sizes])
    return DataLoader(dataset, batch_sampler=[list(range(start, end)) for start, end in bounds if end > start])


def _get_feature_shape(item: Any, *, batched: bool) -> tuple[int, ...]:
    """Return the shape of one example's features in a converted sample or batch; empty unless it is a pair."""
    if not _is_pair(item):
        return ()

    features, _ = item
    batch_axes = 1 if batched else 0
    return tuple(features.shape[batch_axes:])


def _wrap(source: Any, *, needs_conversion: bool) -> Any:
    """Return a loader or a PyTorch ``Dataset`` that yields converted samples; ``source`` itself if it already does."""
    if isinstance(source, DataLoader):
        if needs_conversion:
            return replace_loader(source, collate_fn=_ConvertingCollate(source.collate_fn))
        return source

    # The wrapper also makes a PyTorch Dataset of any other indexed object, such as a list.
    if needs_conversion or not isinstance(source, Dataset):
        return map_samples(source, _convert_sample)
    return source


def _read_first_batch(loader: DataLoader[Any]) -> Any:
    """Return a loader's first batch without starting its workers; None if there is none."""
    in_process = replace_loader(
        loader,
        num_workers=0,
        persistent_workers=False,
        prefetch_factor=None,
        timeout=0,
        pin_memory=False,
        generator=None,
    )
    return next(iter(in_process), None)


def _read_first_sample(source: Any, indexed: bool) -> Any:
    """Return the first sample of a dataset, or of a loader's dataset; None if there is none."""
    dataset = source.dataset if isinstance(source, DataLoader) else source
    if not indexed:
        return next(iter(dataset), None)

    rows = list_rows(source)
    return dataset[int(rows[0])] if len(rows) else None


def _is_equivalent(item: Any, converted: Any) -> bool:
    """Return whether collating ``item`` would give the same batch as collating ``converted``."""
    if item is converted:
        return True
    if not _is_pair(item):
        return False

    for old, new in zip(item, converted, strict=True):
        if new is old:
            continue

        # The default collate function turns Python integers into int64 by itself.
        is_plain_integer = type(old) is int and new.ndim == 0 and new.dtype == torch.int64
        if not is_plain_integer:
            return False

    return True


def _has_string_label(item: Any) -> bool:
    """Return whether a sample's label is a string, and all its other fields are numeric."""
    if not isinstance(item, Mapping | tuple | list) or not isinstance(get_label(item), str):
        return False
    values = item.values() if isinstance(item, Mapping) else item
    non_numeric = [value for value in values if not _is_numeric(value)]  # the label is one of them
    return len(item) > 1 and len(non_numeric) == 1


def get_label(item: Any) -> Any:
    """Return a sample's label: its last element, its label field or its attribute ``y``; None if it has none."""
    if isinstance(item, tuple | list):
        return item[-1] if len(item) > 1 else None
    if isinstance(item, Mapping):
        return next((item[key] for key in LABELS if key in item), None)
    return getattr(item, "y", None)


def to_tensor_dataset(x: Any, y: Any, name: str) -> TensorDataset | None:
    """Wrap the arrays of a party whose peers have lazy data; None if its labels are strings."""
    features = conversion.convert_features(x, (), name, None)
    targets = conversion.convert_targets(y, name)
    if targets.dtype.kind == "U" or len(features) != len(targets):
        return None
    return TensorDataset(torch.from_numpy(features), torch.from_numpy(targets))


def read_labels(source: Any) -> np.ndarray[Any, Any]:
    """Return each example's label, from the dataset's ``targets`` or label column if it has one.

    Otherwise the examples are read one at a time. The result is empty if they have no scalar label.
    """
    dataset = source.dataset if isinstance(source, DataLoader) else source
    rows = list_rows(source)
    declared = _find_labels(dataset)
    if declared is not None:
        return declared[rows]

    labels = []
    with preserve_generators():
        for row in rows:
            label = np.asarray(get_label(dataset[int(row)]))
            if label.size != 1 or label.dtype.kind == "O":
                return np.zeros(0)
            labels.append(label.item())

    return np.array(labels)


def _find_labels(dataset: Any) -> np.ndarray[Any, Any] | None:
    """Return the labels that a dataset stores apart from its samples, or None."""
    if isinstance(dataset, _Converted):
        return _find_labels(dataset.wrapped)

    if isinstance(dataset, Subset):
        labels = _find_labels(dataset.dataset)
        return None if labels is None else labels[np.asarray(dataset.indices)]

    if isinstance(dataset, ConcatDataset):
        parts = [labels for labels in map(_find_labels, dataset.datasets) if labels is not None]
        return np.concatenate(parts) if len(parts) == len(dataset.datasets) else None

    if is_hugging_face(dataset):
        columns = (dataset.with_format(None)[key][:] for key in LABELS if key in dataset.column_names)
    elif getattr(dataset, "target_transform", None):  # the stored labels are not those of the samples
        return None
    else:
        columns = (getattr(dataset, name, None) for name in ("targets", "labels"))

    for column in columns:
        if _has_scalar_per_example(column, dataset):
            return np.asarray(column)
    return None


def _has_scalar_per_example(column: Any, dataset: Any) -> bool:
    """Return whether ``column`` is a list or array with one scalar for each example, judging by its first element."""
    if not isinstance(column, list | np.ndarray | torch.Tensor):
        return False
    if len(column) != len(dataset) or len(column) == 0:
        return False
    return not isinstance(column[0], Mapping | list) and np.ndim(column[0]) == 0
