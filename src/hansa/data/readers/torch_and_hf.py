"""Adapters for PyTorch and Hugging Face datasets, for plans that need them as arrays.

Neither library is imported here: their objects, which this module calls *foreign*, are recognized by module name.
:func:`from_splits` converts Hugging Face datasets column by column, and ``_read_torch`` converts PyTorch datasets and
loaders example by example. Arrays would freeze a single draw of a random transform for the whole run, so examples that
pass through user code are read again, and the dataset is rejected if they change.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Container, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from importlib.util import find_spec
from itertools import chain, repeat
from typing import Any, Final, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.data.dataset import Dataset, arrays
from hansa.data.readers.randomness import find_change, hash_generators, hash_sample
from hansa.errors import DataError, nearest

Array = npt.NDArray[Any]
LABELS: Final = ("label", "labels", "target", "y")
"""The column names that are recognized as the target by default."""
_RANDOMNESS_HINT: Final = (
    ", and arrays would keep one draw for the whole run. Use a learner that reads the data lazily, such as Torch or TorchLoop, in"
    " a plan that needs no arrays, or move the transforms into the model's forward()"
)
_STRIDE: Final = 1_000_003
"""A prime step that spreads the examples that are read again over the whole dataset."""
_MAX_PASSES: Final = 1000
"""The number of times that a stream may be started again to read its examples again."""
_PROBE_BATCH: Final = 8
"""The number of examples with which a collate function is tested for randomness."""


def has_torch() -> bool:
    """Return whether PyTorch is installed, without importing it."""
    if "torch" in sys.modules:
        return sys.modules["torch"] is not None  # None blocks the import
    return find_spec("torch") is not None


def is_in_memory(value: Any) -> bool:
    """Return whether ``value`` is an (x, y) ``TensorDataset``, or a loader of one that only batches and shuffles."""
    if is_loader(value):
        is_plain = type(value.sampler).__name__ in ("SequentialSampler", "RandomSampler", "SubsetRandomSampler")
        return is_plain and _has_default_collate(value) and is_in_memory(value.dataset)

    if type(value).__name__ == "Subset" and _is_torch(value):
        return is_in_memory(value.dataset)
    return _has_plain_tensors(value) and len(value.tensors) == 2


def _has_plain_tensors(value: Any) -> bool:
    """Return whether ``value`` is a ``TensorDataset``; a subclass may add transforms in ``__getitem__``."""
    getter = getattr(type(value), "__getitem__", None)
    return getattr(getter, "__qualname__", "") == "TensorDataset.__getitem__" and isinstance(value.tensors, tuple)


def is_loader(value: Any) -> bool:
    """Return whether a value is a ``DataLoader``."""
    return callable(getattr(value, "collate_fn", None)) and hasattr(value, "sampler")


def _has_default_collate(loader: Any) -> bool:
    return str(getattr(loader.collate_fn, "__module__", "")).startswith("torch.")


def is_foreign(value: object) -> bool:
    """Return whether a value is a PyTorch or Hugging Face dataset or loader."""
    return _is_torch(value) or is_hugging_face(value)


def is_batch_list(value: object) -> bool:
    """Return whether a value is a list of (x, y) batches, each of two tensors or arrays with a row for every example.

    >>> batch = (np.zeros((3, 2)), np.zeros(3))
    >>> is_batch_list([batch, batch]), is_batch_list(list(batch)), is_batch_list(list(zip(*batch)))
    (True, False, False)
    """
    return isinstance(value, list) and bool(value) and all(map(_is_batch, value))


def _is_batch(value: object) -> bool:
    if not isinstance(value, tuple | list) or len(value) != 2:
        return False

    x, y = value
    return _is_array(x) and _is_array(y) and x.ndim >= 2 and y.ndim >= 1 and len(x) == len(y)


@runtime_checkable
class _Tensor(Protocol):
    """A tensor of PyTorch, or of a library with the same interface, which Hansa need not import to recognize it."""

    def detach(self) -> Any: ...


def _is_array(value: object) -> bool:
    return isinstance(value, np.ndarray | _Tensor)


def _has_samples(value: object) -> bool:
    """Return whether a value is a PyTorch or Hugging Face dataset, or a list of batches or of examples that are dicts."""
    if is_foreign(value) or is_batch_list(value):
        return True
    return isinstance(value, list) and bool(value) and isinstance(value[0], Mapping)


def _is_torch(value: object) -> bool:
    return any(kind.__module__.startswith("torch.utils.data") for kind in type(value).__mro__)


def is_hugging_face(value: object) -> bool:
    """Return whether a value is a Hugging Face dataset or a dict of its splits."""
    modules = ("datasets.arrow_dataset", "datasets.dataset_dict", "datasets.iterable_dataset")
    return any(kind.__module__ in modules for kind in type(value).__mro__)


def convert_foreign(value: object, name: str) -> object:
    """Convert a PyTorch or Hugging Face dataset, and return any other value unchanged.

    Args:
        value: a PyTorch ``Dataset``, ``TensorDataset`` or ``DataLoader``; a list of (x, y) batches; a Hugging Face
            ``Dataset`` or ``DatasetDict``; or a (train, test) pair of these.
        name: the dataset's name, for error messages.

    Returns:
        (x, y) or (x, y, x_test, y_test) for PyTorch, and a :class:`Dataset` for Hugging Face.

    Raises:
        DataError: an example is not a (features, target) pair, or changes between reads.
    """
    if isinstance(value, tuple | list) and len(value) == 2 and all(map(_has_samples, value)):
        train, test = (convert_foreign(part, name) for part in value)
        if isinstance(train, Dataset) and isinstance(test, Dataset):
            return replace(train, test=Examples(test.x, test.y))
        if isinstance(train, tuple) and isinstance(test, tuple):
            return (*train, *test)
        raise DataError(f"{name}: the training and test sets come from different libraries; use one library for both")

    if not _has_samples(value):
        return value
    if is_hugging_face(value):
        return load_foreign(value, name)
    return _read_torch(value, name)


def load_foreign(value: Any, name: str, **options: Any) -> Dataset:
    """Convert a value that satisfies :func:`is_foreign` to a :class:`Dataset`.

    Args:
        value: the dataset or loader.
        name: the dataset's name, for error messages.
        options: as for :func:`arrays`; for Hugging Face, also as for :func:`from_splits`.

    Raises:
        DataError: see :func:`convert_foreign`.
    """
    if is_hugging_face(value):
        splits = dict(value) if isinstance(value, Mapping) else {"train": value}
        options.setdefault("test", "test" if "test" in splits else "")
        return from_splits(splits, name, **options)

    x, y = _read_torch(value, name)
    return arrays(x, y, name=name, **options)


def from_splits(
    splits: Mapping[str, Any],
    name: str,
    *,
    x: Sequence[str] = (),
    y: str = "",
    split: str = "train",
    test: str = "",
    extra_columns: Sequence[str] = (),
    **options: Any,
) -> Dataset:
    """Build a dataset from the splits of a Hugging Face dataset.

    Args:
        splits: the splits by name.
        name: the dataset's name, for error messages.
        x: the feature columns; empty uses all remaining columns, if there is only one or each is a scalar number.
        y: the column to predict; empty looks for one of :data:`LABELS`.
        split, test: the split to partition, and the split to use as the central test set.
        extra_columns: auxiliary columns for :class:`ByColumn` and ``split_by``.
        options: as for :func:`arrays`.

    Raises:
        DataError: a split or column is unknown, or the feature columns are ambiguous.
    """
    parts: list[tuple[Array, Array]] = []
    class_names: list[str] = []
    columns: dict[str, Array] = {}
    split_names = [split, test] if test else [split]
    for split_name in split_names:
        table = _open_split(splits, split_name, name)
        target = y or _find_label_key(table.column_names) or LABELS[0]
        inputs = tuple(x) or tuple(key for key in table.column_names if key not in (target, *extra_columns))
        _require_columns(table, [*inputs, target, *extra_columns], name)

        features = _combine_columns(table, inputs, explicit=bool(x), name=name)
        targets = np.asarray(_read_column(table, target))
        parts.append((features, targets))

        # The training split comes first, so it supplies the class names and the auxiliary columns.
        if not columns and not class_names:
            class_names = list(getattr(table.features[target], "names", None) or [])
            columns = {key: np.asarray(_read_column(table, key)) for key in extra_columns}

    train_x, train_y = parts[0]
    test_set = parts[1] if test else None
    return arrays(train_x, train_y, test=test_set, classes=class_names, columns=columns, name=name, **options)


def _open_split(splits: Mapping[str, Any], split_name: str, name: str) -> Any:
    """Return one split in NumPy format, with its transform applied."""
    if split_name not in splits:
        raise DataError(f"{name} has no split '{split_name}': {nearest(split_name, splits)}")

    split = splits[split_name]
    if not callable(getattr(split, "__len__", None)):
        raise DataError(f"{name}: the split '{split_name}' is a streaming dataset; load it without streaming=True")

    table = split.with_format("numpy")
    has_transform = split.format["type"] == "custom"
    if not has_transform:
        return table

    # with_format drops the transform, so the table is rebuilt from the transformed examples.
    examples = _read_examples(split, None, name)
    rows = [{key: _to_numpy(value).tolist() for key, value in example.items()} for example in examples]
    return type(table).from_list(rows).with_format("numpy")


def _require_columns(table: Any, keys: Sequence[str], name: str) -> None:
    for key in keys:
        if key not in table.column_names:
            raise DataError(f"{name} has no column '{key}': {nearest(key, table.column_names)}")


def _find_label_key(keys: Container[str]) -> str:
    """Return the first of :data:`LABELS` among ``keys``, or an empty string."""
    return next((key for key in LABELS if key in keys), "")


def _read_column(table: Any, key: str) -> Any:
    """Return a column of a table in NumPy format, which by default would round float64 to float32."""
    if "float64" in repr(table.features[key]):
        table = table.with_format("numpy", dtype=None)
    return table[key][:]


def _combine_columns(table: Any, inputs: Sequence[str], explicit: bool, name: str) -> Array:
    """Combine the feature columns into one array. ``explicit`` says that the user chose them."""
    stacked = [_stack_column(_read_column(table, key), key, name) for key in inputs]
    if len(stacked) == 1:
        return stacked[0]

    are_scalar_numbers = all(column.dtype.kind in "fiub" and column.ndim <= 1 for column in stacked)
    if not explicit and not are_scalar_numbers:
        raise DataError(
            f"{name} has the columns {', '.join(inputs)}: select the features with x=, such as x={inputs[0]}"
        )

    are_token_sequences = all(column.dtype.kind in "iu" and column.ndim > 1 for column in stacked)
    if are_token_sequences:
        if len({column.shape for column in stacked}) > 1:
            raise DataError(
                f"{name}: the columns {', '.join(inputs)} differ in length; pad them, or select one with x="
            )
        return np.stack(stacked, axis=1)  # a separate axis, so that an attention mask is not read as tokens

    return np.column_stack(stacked)


def _stack_column(values: Any, column: str, name: str) -> Array:
    """Return a column as one array of numbers; images of one size are stacked."""
    array = np.asarray(values)
    if array.dtype != object:
        return array

    try:
        return np.stack([np.asarray(value) for value in array])
    except ValueError as error:
        raise DataError(f"{name}: values of column '{column}' differ in shape; pad or resize them first") from error


def _read_torch(value: Any, name: str) -> tuple[Array, Array]:
    """Read the features and targets of a PyTorch dataset or loader, in dataset order, or of a list of batches."""
    if is_batch_list(value):
        return _join_batches(value, name)

    collate = None
    rows = None
    if is_loader(value):  # the learner controls batching and order, so only the loader's examples matter
        rows = _get_sampled_rows(value.sampler, name)
        collate = None if _has_default_collate(value) else value.collate_fn
        value = value.dataset

    if _has_plain_tensors(value) and collate is None:
        parts = [np.asarray(tensor.detach().cpu()) for tensor in value.tensors]
        x, y = _split_example(parts, name)
        return (x, y) if rows is None else (x[rows], y[rows])

    items = _read_examples(value, rows, name)
    if collate is not None:
        x, y = _split_example(_collate(collate, items, name), name)
        return _stack_examples(x, "x", name), _stack_examples(y, "y", name)

    pairs = [_split_example(item, name) for item in items]
    features = _stack_examples([x for x, _ in pairs], "x", name)
    targets = _stack_examples([y for _, y in pairs], "y", name)
    return features, targets


def _join_batches(batches: Sequence[Any], name: str) -> tuple[Array, Array]:
    try:
        x, y = (np.concatenate([_to_numpy(part) for part in parts]) for parts in zip(*batches, strict=True))
    except ValueError as error:
        raise DataError(
            f"{name}: the batches cannot be joined into one array, because their examples differ in shape"
        ) from error
    return x, y


def _get_sampled_rows(sampler: Any, name: str) -> list[int] | None:
    """Return the row indices that a loader's sampler covers, or None for all rows."""
    kind = type(sampler).__name__
    if kind == "SequentialSampler" or (kind == "RandomSampler" and not sampler.replacement):
        return None
    if kind == "SubsetRandomSampler":
        return sorted(int(row) for row in sampler.indices)
    raise DataError(f"{name}: unsupported sampler {kind}; pass the loader's dataset instead")


def _split_example(item: Any, name: str) -> tuple[Any, Any]:
    """Return features and target of one example."""
    if isinstance(item, Mapping):
        target = _find_label_key(item)
        others = [key for key in item if key != target]
        if target and len(others) == 1:
            return item[others[0]], item[target]
        description = f"the keys {', '.join(map(str, item))}"
    elif isinstance(item, tuple | list):
        if len(item) == 2:
            return item[0], item[1]
        description = f"{len(item)} elements"
    else:
        description = "no target"
    raise DataError(f"{name}: an example has {description}, but must be a (features, target) pair")


def _stack_examples(values: Any, argument: str, name: str) -> Array:
    """Return a list of examples, or a collated batch, as one array. ``argument`` is "x" or "y", for the error."""
    try:
        if isinstance(values, list):
            return np.stack([_to_numpy(value) for value in values])
        return _to_numpy(values)
    except (TypeError, ValueError) as error:
        raise DataError(
            f"{name}: {argument} cannot be stacked into one array, because examples differ: {error}"
        ) from error


def _to_numpy(value: Any) -> Array:
    """Return a tensor, an image or a number as an array."""
    detach = getattr(value, "detach", None)
    return np.asarray(detach().cpu() if callable(detach) else value)


def _read_examples(dataset: Any, rows: Sequence[int] | None, name: str) -> list[Any]:
    """Read every example, and reject random transforms, of which the arrays would keep a single draw."""
    generators_before = hash_generators(dataset)
    if callable(getattr(dataset, "__len__", None)) and _is_map_style(dataset):
        items, is_unchanged = _read_by_index(dataset, rows)
    else:
        items, is_unchanged = _read_stream(dataset)

    if not items:
        raise DataError(f"{name} has no examples")

    has_drawn_random_numbers = hash_generators(dataset) != generators_before
    if find_change(is_unchanged, has_drawn_random_numbers) is not None:
        raise DataError(f"{name}: an example changes between reads, as with random transforms{_RANDOMNESS_HINT}")
    return items


def _read_by_index(dataset: Any, rows: Sequence[int] | None) -> tuple[list[Any], Callable[[int], bool]]:
    """Return a map-style dataset's examples, and a function that reads one again and says whether it is unchanged."""
    indices = range(len(dataset)) if rows is None else rows
    items = [dataset[index] for index in indices]

    def is_unchanged(read_number: int) -> bool:
        position = read_number * _STRIDE % len(items)
        return hash_sample(dataset[indices[position]]) == hash_sample(items[position])

    return items, is_unchanged


def _read_stream(dataset: Any) -> tuple[list[Any], Callable[[int], bool]]:
    """Return a stream's examples, and a function that reads a further one and says whether it was among them."""
    items = list(dataset)
    digests = set(map(hash_sample, items))  # A stream may shuffle, so positions cannot be compared.
    later_passes = chain.from_iterable(repeat(dataset, _MAX_PASSES))

    def is_unchanged(read_number: int) -> bool:
        # An exhausted stream counts as unchanged, because the default is an example of the first pass.
        return hash_sample(next(later_passes, items[0])) in digests

    return items, is_unchanged


def _is_map_style(dataset: Any) -> bool:
    """Return whether examples can be read by index. An ``IterableDataset`` inherits ``__getitem__`` but cannot."""
    is_stream = any(kind.__name__ == "IterableDataset" for kind in type(dataset).__mro__)
    return callable(getattr(dataset, "__getitem__", None)) and not is_stream


def _collate(collate: Callable[[list[Any]], Any], items: list[Any], name: str) -> Any:
    """Collate all examples into one batch, and reject a collate function that is random."""

    def hash_probe_batch() -> bytes:
        batch = deepcopy(items[:_PROBE_BATCH])  # the collate function may modify its examples
        return hash_sample(collate(batch))

    generators_before = hash_generators(collate)
    first_digest = hash_probe_batch()
    has_drawn_random_numbers = hash_generators(collate) != generators_before
    if find_change(lambda _: hash_probe_batch() == first_digest, has_drawn_random_numbers) is not None:
        raise DataError(f"{name}: a batch changes between reads, as with a random collate function{_RANDOMNESS_HINT}")

    return collate(items)
