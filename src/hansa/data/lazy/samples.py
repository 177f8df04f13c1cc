"""The samples of a user's PyTorch or Hugging Face dataset, in the form that they would also have as arrays.

A (features, target) pair gets the dtypes of :func:`hansa.data.arrays`, so a model sees the same numbers whether the plan
reads the data lazily or not. A dict of features and a label stays a dict, of tensors. Other samples pass unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, final

import numpy as np
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset, default_collate

from hansa.data import conversion
from hansa.data.lazy.views import is_indexed, list_rows, replace_loader
from hansa.data.readers.randomness import preserve_generators
from hansa.data.readers.torch_and_hf import LABELS, is_hugging_face


def has_label(item: Any) -> bool:
    """Return whether ``item`` is a mapping with a label and at least one other field."""
    return isinstance(item, Mapping) and len(item.keys()) > 1 and any(key in item for key in LABELS)


def dict_to_pair(item: Mapping[str, Any]) -> tuple[Any, Any]:
    """Return the (features, target) of a sample or batch that has a label; several scalar columns are stacked."""
    target = next(key for key in LABELS if key in item)
    columns = [value for key, value in item.items() if key != target]
    x = columns[0] if len(columns) == 1 else torch.stack([_to_tensor(column).float() for column in columns], -1)
    return _convert_pair(x, item[target], _to_tensor(item[target]).ndim > 0)


def _is_numeric(value: Any) -> bool:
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
    x = _to_tensor(x)
    y = _to_tensor(y)

    x = x.detach() if x.requires_grad else x
    if x.dtype == torch.uint8:
        x = x / 255
    elif x.dtype in (torch.float64, torch.float16, torch.bool):
        x = x.float()
    elif not (x.is_floating_point() or x.is_complex()):
        x = x.long()

    return x[..., None] if x.ndim == batched else x, y.float() if y.is_floating_point() else y.long()


def _is_pair(item: Any) -> bool:
    return isinstance(item, tuple | list) and len(item) == 2 and all(map(_is_numeric, item))


def _is_pair_dict(item: Any, is_table: bool) -> bool:
    if not has_label(item) or not all(map(_is_numeric, item.values())):
        return False
    return len(item) == 2 or (is_table and all(np.ndim(v) == 0 for key, v in item.items() if key not in LABELS))


def _convert_sample(item: Any) -> Any:
    if _is_pair(item):
        pair = _convert_pair(*item, batched=False)  # type: ignore[misc]
        return getattr(item, "_make", tuple)(pair)  # a named tuple keeps its names

    if not _is_pair_dict(item, False) or all(torch.is_tensor(v) or np.isscalar(v) for v in item.values()):
        return item
    return {key: value if np.isscalar(value) else _to_tensor(value) for key, value in item.items()}


def _convert_row(row: Any) -> Any:
    """Convert a row of a Hugging Face dataset, whose lists of numbers PyTorch's collate function would transpose."""
    if not isinstance(row, dict):
        return row
    return {key: _convert_cell(value) for key, value in row.items()}


def _convert_cell(value: Any) -> Any:
    if isinstance(value, int | torch.Tensor) or not _is_numeric(value):
        return value

    try:
        tensor = _to_tensor(value)
    except (TypeError, ValueError):  # ragged lists are left to the user's collate function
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
        if name.startswith("_") or name == "wrapped":
            raise AttributeError(name)
        return getattr(self.wrapped, name)


class _ConvertedMap(_Converted, Dataset[Any]):
    def __getitem__(self, index: int) -> Any:
        return self._convert(self.wrapped[int(index)])


class _ConvertedStream(_Converted, IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return map(self._convert, self.wrapped)


class _ConvertedBatches(_Converted):
    def __iter__(self) -> Iterator[Any]:
        return map(self._convert, self.wrapped)


def map_samples(dataset: Any, convert: Callable[[Any], Any]) -> Dataset[Any]:
    """Return a dataset that applies ``convert`` to each sample, and has the other attributes of ``dataset``."""
    return (_ConvertedMap if is_indexed(dataset) else _ConvertedStream)(dataset, convert)


def map_batches(batches: Iterable[Any], convert: Callable[[Any], Any]) -> Iterable[Any]:
    """Return the same for an iterable of batches."""
    return _ConvertedBatches(batches, convert)


class _ConvertingCollate:
    """A loader's collate function, for batches that are pairs."""

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self.__wrapped__ = collate

    def __call__(self, samples: Any) -> Any:
        if self.__wrapped__ is default_collate:
            return default_collate([_convert_sample(sample) for sample in samples])

        batch = self.__wrapped__(samples)
        if _is_pair(batch):
            return getattr(batch, "_make", tuple)(_convert_pair(*batch, batched=True))  # type: ignore[misc]
        return batch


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
    is_loader = isinstance(source, DataLoader)
    indexed = is_indexed(source)
    if not (is_loader or indexed or isinstance(source, Dataset) or is_hugging_face(source)):
        return Adapted(source)

    is_table = is_hugging_face(source)
    if is_table:
        source = map_samples(source, _convert_row)

    collates = is_loader and source.collate_fn is not default_collate
    with preserve_generators():
        item = _read_first(source, indexed, collates)

    converted = _ConvertingCollate(lambda batch: batch)(item) if collates else _convert_sample(item)
    pair = dict_to_pair(converted) if _is_pair_dict(converted, is_table) else converted
    shape = tuple(pair[0].shape[collates:]) if _is_pair(pair) else ()

    if is_loader and not _is_equivalent(item, converted):
        source = replace_loader(source, collate_fn=_ConvertingCollate(source.collate_fn))
    elif not is_loader and not (isinstance(source, Dataset) and _is_equivalent(item, converted)):
        source = map_samples(source, _convert_sample)

    return Adapted(source, shape, not collates and _has_string_label(item), pair is not converted)


def _read_first(source: Any, indexed: bool, collates: bool) -> Any:
    """Return the first sample, or the first batch if the loader has its own collate function; None if there is none."""
    if collates:
        in_process = {"num_workers": 0, "persistent_workers": False, "prefetch_factor": None, "timeout": 0}
        return next(iter(replace_loader(source, **in_process, pin_memory=False, generator=None)), None)
    dataset = source.dataset if isinstance(source, DataLoader) else source
    return next((dataset[int(row)] for row in list_rows(source)[:1]) if indexed else iter(dataset), None)


def _is_equivalent(item: Any, converted: Any) -> bool:
    """Return whether collating ``item`` would give the same batch as collating ``converted``."""
    if item is converted or not _is_pair(item):
        return item is converted
    return all(
        new is old or (type(old) is int and new.ndim == 0 and new.dtype == torch.int64)
        for old, new in zip(item, converted, strict=True)
    )


def _has_string_label(item: Any) -> bool:
    if not isinstance(item, Mapping | tuple | list) or not isinstance(_get_label(item), str):
        return False
    values = item.values() if isinstance(item, Mapping) else item
    return len(item) > 1 and sum(not _is_numeric(value) for value in values) == 1


def _get_label(item: Any) -> Any:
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
            label = np.asarray(_get_label(dataset[int(row)]))
            if label.size != 1 or label.dtype.kind == "O":
                return np.zeros(0)
            labels.append(label.item())

    return np.array(labels)


def _find_labels(dataset: Any) -> np.ndarray[Any, Any] | None:
    if isinstance(dataset, _Converted):
        return _find_labels(dataset.wrapped)

    if isinstance(dataset, Subset):
        labels = _find_labels(dataset.dataset)
        return None if labels is None else labels[np.asarray(dataset.indices)]

    if isinstance(dataset, ConcatDataset):
        parts = [labels for part in dataset.datasets if (labels := _find_labels(part)) is not None]
        return np.concatenate(parts) if len(parts) == len(dataset.datasets) else None

    if is_hugging_face(dataset):
        columns = (dataset.with_format(None)[key][:] for key in LABELS if key in dataset.column_names)
    else:
        names = () if getattr(dataset, "target_transform", None) else ("targets", "labels")
        columns = (getattr(dataset, name, None) for name in names)

    for column in columns:
        is_column = isinstance(column, list | np.ndarray | torch.Tensor) and len(column) == len(dataset) > 0
        if is_column and not isinstance(column[0], Mapping | list) and np.ndim(column[0]) == 0:
            return np.asarray(column)

    return None
