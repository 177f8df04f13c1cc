"""Federated data built from explicit per-party datasets, or generated lazily by a function."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, final

import numpy as np
import numpy.typing as npt

from hansa.config.aliases import accepts_spellings_of
from hansa.config.spellings import TABLE_SOURCE
from hansa.core.examples import Examples, Shard, weights_of
from hansa.core.party import Roster
from hansa.core.rng import Key
from hansa.data import conversion
from hansa.data.dataset import (
    Assignment,
    Dataset,
    arrays,
    build_recipe,
    check_test_fraction,
    shuffle_within_parties,
    standardize_features,
)
from hansa.data.federated import TEST, TRAIN, FederatedData, Origin, Packed
from hansa.data.lazy.deferred import DeferredDataset, DeferredParties, holds_tensors, is_lazy, open_lazily
from hansa.data.lazy.parties import LocalDataset, federate
from hansa.data.raw import (
    Float64Features,
    Part,
    RawData,
    SeparateTables,
    describe_arrays,
    keep_float64,
    keep_float64_targets,
    pool_float64,
)
from hansa.data.readers.arrow import is_frame
from hansa.data.readers.detection.party_spellings import align_spellings
from hansa.data.readers.detection.record import merge_recipes
from hansa.data.readers.torch_and_hf import convert_foreign
from hansa.data.row_hash import derive_key, hash_names, score_rows
from hansa.data.signature.pooling import pool_fills
from hansa.data.train_test_split import count_test_rows, split_party_rows
from hansa.errors import DataError

Array = npt.NDArray[Any]
MAX_EAGER_PARTIES = 10_000


@accepts_spellings_of(TABLE_SOURCE)
def from_parties(
    parties: Mapping[str, Any],
    *,
    seed: int = 0,
    test: float = 0.2,
    classes: Sequence[str] = (),
    features: Sequence[str] = (),
    standardize: str = "none",
    split_by: str = "random",
    missing: str = "error",
) -> FederatedData:
    """Build federated data from a natural partition, given as one dataset per party.

    PyTorch and Hugging Face data stays lazy for a learner that reads local data. It is read into arrays on demand, for
    any other use, and at once with ``features``, ``standardize``, ``split_by`` or ``missing``.

    Args:
        parties: maps each name to (x, y), (x, y, x_test, y_test), a :class:`Dataset`, a ``Shard``, a lazy source from
            :func:`load`, or a PyTorch or Hugging Face dataset, a loader or an iterable of batches (or a (train, test)
            pair of these). Predefined test rows are kept.
        seed, test: the random seed and test fraction, in [0, 1), for splitting parties without predefined test rows.
        classes, features: class and feature names; taken from the datasets by default.
        standardize, split_by: as in :class:`Dataset`; taken from the datasets by default.
        missing: as for :func:`arrays`; datasets that already keep missing values continue to do so.

    Raises:
        DataError: a party is empty, or parties differ in shape, features or target type.

    >>> fed = from_parties({"north": ([[0.0], [1.0]], [0, 1]), "south": ([[2.0]], [1])}, test=0.5)
    >>> fed.names, fed.sizes.tolist(), len(fed.central_test)
    (('north', 'south'), [1, 1], 1)
    """
    check_test_fraction(test)
    _require_mapping(parties)
    if any(isinstance(value, Dataset) and value.raw.error for value in parties.values()):
        return _federate_tables(parties)

    read = partial(_read_parties, dict(parties), seed, test, classes, features, standardize, split_by, missing)
    needs_arrays = bool(features) or (standardize, split_by, missing) != ("none", "random", "error")
    lazy = None if needs_arrays else _open_parties(parties, tuple(classes))
    if lazy is None:
        return read()
    if any(isinstance(value, LocalDataset) for value in parties.values()):
        return federate(lazy, seed, test)

    return DeferredParties(read, federate(lazy, seed, test), all(map(_is_array_like, parties.values())))


def _federate_tables(parties: Mapping[str, Any]) -> FederatedData:
    """Federate tables of which some yield no features. They may differ in columns, since only a query can read them."""
    error = next(value.raw.error for value in parties.values() if isinstance(value, Dataset) and value.raw.error)
    if not all(isinstance(value, Dataset) and value.has_table for value in parties.values()):
        raise DataError(error)

    tables = SeparateTables([value.raw for value in parties.values()])
    sizes = np.array([len(tables(party)) for party in range(len(parties))], np.int64)
    empty = np.zeros((sizes.sum(), 0), np.float32)
    offsets = np.concatenate([[0], np.cumsum(sizes)])
    origin = Origin(raw=RawData(error=error), tables=tables)

    return Packed(
        x=empty,
        y=empty,
        rows=np.arange(len(empty)),
        offsets=offsets,
        train=sizes,
        names=tuple(parties),
        recipe={},
        origin=origin,
    )


def _list_tables(
    parties: Mapping[str, Any], splits: Mapping[str, Sequence[Examples]], pooled: Dataset
) -> SeparateTables | None:
    """Return each party's source as a table; None if one has no such form."""
    sources = []
    for name, value in parties.items():
        if (
            isinstance(value, Dataset)
            and value.has_table
            and (value.raw.arrays is None or value.features == pooled.features)
        ):
            sources.append(value.raw)
        elif isinstance(value, tuple | list) and pooled.features:
            converted = [Examples(*part.base) for part in splits[name][: len(value) // 2]]
            parts = [(value[2 * side], value[2 * side + 1], rows) for side, rows in enumerate(converted)]
            classes = pooled.classes if converted[0].y.dtype.kind in "iu" else ()
            sources.append(RawData(arrays=describe_arrays(parts, pooled.features, classes, None)))
        else:
            return None

    return SeparateTables(sources)


def _is_array_like(value: Any) -> bool:
    return holds_tensors(value) or not (is_lazy(value) or isinstance(value, DeferredDataset))


def _open_parties(parties: Mapping[str, Any], classes: tuple[str, ...]) -> dict[str, LocalDataset] | None:
    """Return every party's lazy form; None if no party's data is lazy, or one party's can only be arrays."""
    if not any(isinstance(value, LocalDataset | DeferredDataset) or is_lazy(value) for value in parties.values()):
        return None

    opened: dict[str, LocalDataset] = {}
    for name, value in parties.items():
        data = _open_party(value, f"party '{name}'")
        if data is None:
            return None
        if classes and data.classes != classes:
            data = replace(data, classes=classes) if data.with_classes is None else data.with_classes(classes)
        opened[name] = data

    return opened


def _open_party(value: Any, name: str) -> LocalDataset | None:
    if isinstance(value, LocalDataset | DeferredDataset):
        return value if isinstance(value, LocalDataset) else value.open()
    if is_lazy(value) or holds_tensors(value):
        return open_lazily(value, name)
    if not (isinstance(value, tuple | list) and len(value) in (2, 4)):
        return None

    from hansa.data.lazy.samples import to_tensor_dataset

    parts = [to_tensor_dataset(value[i], value[i + 1], name) for i in range(0, len(value), 2)]
    if any(part is None for part in parts):
        return None
    return open_lazily(parts if len(parts) == 2 else parts[0], name)


def _read_parties(
    parties: Mapping[str, Any],
    seed: int,
    test: float,
    classes: Sequence[str],
    features: Sequence[str],
    standardize: str,
    split_by: str,
    missing: str,
) -> FederatedData:
    """Read all parties into shared arrays; the arguments are those of :func:`from_parties`."""
    parties = align_spellings({name: _convert_party(value, f"party '{name}'") for name, value in parties.items()})
    key = Key.root(seed).child("partition")
    keep = missing == "keep"
    splits = {
        name: _split_party(_read_party(name, raw, keep), raw, split_by, test, key) for name, raw in parties.items()
    }
    _require_compatible(splits)
    _require_same_scale(parties, splits)
    has_test = [len(parts) == 2 for parts in splits.values()]
    pieces = [part for parts in splits.values() for part in parts]
    datasets = [raw for raw in parties.values() if isinstance(raw, Dataset)]
    keep = keep or any(ds.x.dtype.kind == "f" and bool(np.isnan(ds.x).any()) for ds in datasets)
    frames = {
        name: conversion.get_column_names(raw[0]) for name, raw in parties.items() if isinstance(raw, tuple | list)
    }
    features = tuple(features) or _resolve_features(datasets, {name: cols for name, cols in frames.items() if cols})
    dataset = arrays(
        np.concatenate([part.x for part in pieces]),
        np.concatenate([part.y for part in pieces]),
        weights=weights_of(pieces),
        classes=classes or _merge_classes([raw.classes for raw in datasets]),
        features=features,
        standardize=_resolve_standardize(datasets, standardize),
        missing="keep" if keep else missing,
        name="from_parties",
    )
    codes = datasets[0].codes if datasets else {}

    recipe = dataset.recipe
    if datasets:
        recipes = pool_fills({name: raw for name, raw in parties.items() if isinstance(raw, Dataset)})
        recipe = merge_recipes({name: recipes.get(name, {}) for name in parties})
    elif recipe and all(map(_is_pixels, parties.values())):
        recipe = {**recipe, "scale": 255.0}

    mixed_by = _find_cross_row_preprocessing(parties.values())
    raw_data = RawData(
        _keep_unrounded(parties, splits, dataset.x),
        targets=_keep_unrounded(parties, splits, dataset.y, targets=True),
    )
    dataset = replace(dataset, codes=codes, recipe=recipe, mixed_by=mixed_by, raw=raw_data)
    sizes = np.array([sum(len(part) for part in parts) for parts in splits.values()], dtype=np.int64)
    offsets = np.concatenate([[0], np.cumsum(sizes)])
    assignment = Assignment(np.arange(len(dataset)), offsets, tuple(splits))
    train = np.where(has_test, [len(parts[0]) for parts in splits.values()], sizes - count_test_rows(sizes, test))
    rows = np.where(np.repeat(has_test, sizes), assignment.rows, shuffle_within_parties(assignment, key.child("order")))
    x, _ = standardize_features(dataset, rows, assignment, train)
    origin = _describe_origin(
        parties, pooled=dataset, has_test=has_test, split_by=split_by, has_classes=bool(classes), seed=seed, test=test
    )

    return Packed(
        x=x,
        y=dataset.y,
        rows=rows.astype(np.int32 if len(dataset) < 2**31 else np.int64),
        offsets=offsets,
        train=train.astype(np.int32),
        names=tuple(splits),
        classes=dataset.classes,
        features=dataset.features,
        codes=tuple(dataset.codes.values()),
        standardize=dataset.standardize,
        mixed_by=dataset.mixed_by,
        recipe=build_recipe(dataset, rows, assignment, train),
        weights=dataset.weights,
        origin=replace(origin, tables=_list_tables(parties, splits, dataset)),
    )


def _keep_unrounded(
    parties: Mapping[str, Any], splits: Mapping[str, Sequence[Examples]], pooled: Array, *, targets: bool = False
) -> Float64Features | None:
    """Return the unrounded form of the pooled features or targets; None if no party has one."""
    parts: list[Part] = []
    start = 0
    for name, value in parties.items():
        source = (value.raw.targets if targets else value.raw.float64) if isinstance(value, Dataset) else None
        if isinstance(value, tuple | list) and targets:
            source = keep_float64_targets(value[1], value[3] if len(value) == 4 else None, splits[name][0].base[1])
        elif isinstance(value, tuple | list):
            source = keep_float64(value[0], value[2] if len(value) == 4 else None, splits[name][0].base[0])

        for side, part in enumerate(splits[name]):
            if source is not None:  # a temporal or grouped split selects both sides from the training features
                parts.append(Part(source, part.rows is None and side == 1, part.rows, start))
            start += len(part)

    return partial(pool_float64, parts, pooled) if parts else None


def _describe_origin(
    parties: Mapping[str, object],
    pooled: Dataset,
    has_test: Sequence[bool],
    split_by: str,
    has_classes: bool,
    seed: int,
    test: float,
) -> Origin:
    datasets = [raw for raw in parties.values() if isinstance(raw, Dataset)]
    splits = [
        raw.split_by if isinstance(raw, Dataset) and split_by == "random" else split_by
        for raw in parties.values()
        if (raw.test is None if isinstance(raw, Dataset) else isinstance(raw, tuple | list) and len(raw) == 2)
    ]
    unstable = next((split for split in splits if split.startswith(("time", "group"))), "")
    inferred = next((ds.inferred_classes for ds in datasets if ds.inferred_classes), pooled.inferred_classes)

    return Origin(
        test if unstable or not all(has_test) else 0.0,
        seed,
        fixed=np.flatnonzero(has_test).tolist(),
        unstable_split=unstable and f"split_by={unstable} in from_parties",
        natural=not all(has_test),
        inferred_categories=tuple(dict.fromkeys(entry for ds in datasets for entry in ds.inferred_categories)),
        inferred_classes="" if has_classes else inferred,
        unscaled=pooled if pooled.standardize == "party" else None,
        raw=pooled.raw,
        options=tuple(sorted({option for dataset in (pooled, *datasets) for option in dataset.options})),
    )


def _require_mapping(parties: object) -> None:
    if not isinstance(parties, Mapping):
        raise DataError(
            f"from_parties expects a mapping from party names to data, such as {{'north': (x, y), 'south': (x, y)}}, not {type(parties).__name__}"
        )
    if not parties:
        raise DataError("from_parties needs at least one party")


def _convert_party(value: object, name: str) -> Any:
    if isinstance(value, LocalDataset):
        raise DataError(
            f"{name} is read lazily, so it cannot be combined with tables, string labels, features=, standardize=,"
            " split_by= or missing="
        )
    if isinstance(value, DeferredDataset):
        return value.read()
    return convert_foreign(value, name)


def _read_party(name: str, value: object, missing: bool) -> list[Examples]:
    """Return a party's examples as [all], or as [train, test] if it has a predefined test set."""
    where = f"party '{name}'"
    if isinstance(value, Dataset):
        parts = [Examples(value.x, value.y, weights=value.weights)] + ([] if value.test is None else [value.test])
        if value.classes:
            parts = [Examples(part.x, np.asarray(value.classes)[part.y], weights=part.weights) for part in parts]
    elif isinstance(value, Shard):
        parts = [
            Examples(conversion.convert_features(part.x, (), where, None, missing), part.y, weights=part.weights)
            for part in (value.train, value.test)
        ]
    elif isinstance(value, tuple | list) and len(value) in (2, 4):
        parts = [
            Examples(
                conversion.convert_features(value[i], (), where, None, missing),
                conversion.convert_targets(value[i + 1], where),
            )
            for i in range(0, len(value), 2)
        ]
    else:
        hint = "; for data frames, use hs.data.load({name: frame}, target=...)" if is_frame(value) else ""
        raise DataError(f"{where} must be (x, y), (x, y, x_test, y_test), a Dataset or a Shard{hint}")

    for part in parts:
        if len(part.x) != len(part.y):
            raise DataError(f"{where}: x has {len(part.x)} rows and y has {len(part.y)}; they must be equal")

    if not len(parts[0]):
        raise DataError(f"{where} has no training rows; remove it")
    return parts


def _split_party(parts: list[Examples], value: object, split: str, test: float, key: Key) -> list[Examples]:
    """Apply a non-random train/test split; leave predefined and random splits unchanged."""
    columns: Mapping[str, Array] = {}
    if isinstance(value, Dataset):
        split = value.split_by if split == "random" else split
        columns = value.columns

    if len(parts) == 2 or split == "random":
        return parts

    x, y = parts[0].base
    rows, train = split_party_rows(
        rows=np.arange(len(x)),
        offsets=np.array([0, len(x)]),
        split=split,
        columns=columns,
        test_fraction=test,
        key=key.child("groups"),
    )
    cut = int(train[0])
    weights = parts[0].weights

    return [Examples(x, y, side, weights=weights) for side in (rows[:cut], rows[cut:])]


def _require_compatible(party_parts: Mapping[str, list[Examples]]) -> None:
    shape: tuple[int, ...] | None = None
    origin = ""
    for name, parts in party_parts.items():
        for part in parts:
            if not len(part):
                continue
            if shape is None:
                shape = part.x.shape[1:]
                origin = name
            elif part.x.shape[1:] != shape:
                raise DataError(
                    f"party '{name}' has rows of shape {part.x.shape[1:]} and party '{origin}' of shape {shape}; "
                    "all must be equal"
                )

    kinds = {_describe_target_type(part.y) for parts in party_parts.values() for part in parts}
    if len(kinds) > 1:
        raise DataError(f"parties have different target types: {' and '.join(sorted(kinds))}; use one type")


def _require_same_scale(parties: Mapping[str, object], party_parts: Mapping[str, list[Examples]]) -> None:
    """Reject a mix of ``uint8`` pixels, which are rescaled to [0, 1], with parties whose features are on another scale."""
    pixels = [name for name, value in parties.items() if _is_pixels(value)]
    if not pixels or len(pixels) == len(parties):
        return

    for name, parts in party_parts.items():
        x = parts[0].x
        if name not in pixels and (x.dtype.kind in "iu" or x.min() < 0 or x.max() > 1):
            raise DataError(
                f"party '{pixels[0]}' has uint8 pixels, which are rescaled to [0, 1], but party '{name}' has {x.dtype} "
                f"features from {x.min():g} to {x.max():g}; use one dtype for both"
            )


def _is_pixels(value: object) -> bool:
    if isinstance(value, Shard):
        x = value.train.x
    elif isinstance(value, tuple | list) and value:
        x = value[0]
    else:
        x = None
    return str(getattr(x, "dtype", "")).removeprefix("torch.") == "uint8"


def _describe_target_type(y: Array) -> str:
    return {"f": "floats", "U": "strings"}.get(y.dtype.kind, "integers")


def _resolve_features(datasets: Sequence[Dataset], frames: Mapping[str, tuple[str, ...]]) -> tuple[str, ...]:
    """Return the feature names after checking that all parties agree on them and on their encoding.

    Equal widths do not imply equal columns, and equal columns do not imply equal categories.
    """
    named = [(value.name, value.features) for value in datasets] + [
        (f"party '{name}'", frame_columns) for name, frame_columns in frames.items()
    ]
    for name, features in named[1:]:
        if features != named[0][1]:
            difference = ", ".join(sorted(set(features) ^ set(named[0][1]))[:5]) or "their order"
            hint = "; use a codebook= that lists all categories" if "=" in difference else ""
            raise DataError(f"{name} and {named[0][0]} differ in features: {difference}{hint}")

    for value in datasets[1:]:
        columns = [column for column in value.codes if value.codes[column] != datasets[0].codes.get(column, "")]
        if columns:
            raise DataError(
                f"{value.name} and {datasets[0].name} differ in the categories or the scale of column '{columns[0]}', so equal "
                "feature values would have different meanings; load both with the same codebook="
            )

    return named[0][1] if named else ()


def _resolve_standardize(datasets: Sequence[Dataset], requested: str) -> str:
    """Return the standardization mode: the requested one, or else the one that the datasets agree on."""
    modes = {value.standardize for value in datasets}
    if requested != "none" or not modes:
        return requested
    if len(modes) > 1:
        raise DataError(f"the parties' datasets differ in standardize: {', '.join(sorted(modes))}; use one mode")
    return modes.pop()


def _find_cross_row_preprocessing(parties: Iterable[object]) -> str:
    """Return the first option that makes a party's rows depend on each other, or an empty string."""
    return next((party.mixed_by for party in parties if isinstance(party, Dataset | Shard) and party.mixed_by), "")


def _merge_classes(class_lists: list[tuple[str, ...]]) -> tuple[str, ...]:
    """Merge the parties' class names, ordered by the longest list first and then by first appearance.

    Raises:
        DataError: two parties use names that differ only in case.
    """
    merged: dict[str, None] = {}
    for names in sorted(class_lists, key=len, reverse=True):
        merged.update(dict.fromkeys(names))

    pair = conversion.find_case_collision(merged)
    if pair and not any(set(pair) <= set(names) for names in class_lists):
        raise conversion.case_collision_error(pair, "from_parties")
    return tuple(merged)


def from_function(
    make: Callable[[int], tuple[npt.ArrayLike, npt.ArrayLike] | Shard],
    *,
    parties: int | Sequence[str],
    sizes: int | Sequence[int] | None = None,
    central_test: tuple[npt.ArrayLike, npt.ArrayLike] | None = None,
    classes: Sequence[str] = (),
    features: Sequence[str] = (),
    seed: int = 0,
    test: float = 0.2,
) -> FederatedData:
    """Build federated data whose shards are generated on demand and not cached.

    Args:
        make: a deterministic function from a party's index to its (x, y) or ``Shard``.
        parties: the number of parties, or their names.
        sizes: the number of training examples, as one value for all parties or one per party. None counts them on
            first use by calling ``make`` for every party, which is limited to 10,000 parties.
        central_test: the central test set; None pools the parties' test sets, which is limited to 10,000 parties.
        classes, features: class and feature names.
        seed, test: control the train/test split of an (x, y); a ``Shard`` is used as is.

    Raises:
        DataError: ``make`` returned invalid data.

    >>> fed = from_function(lambda i: ([[float(i)]] * 4, [0, 1, 0, 1]), parties=1_000_000, sizes=3, test=0.25)
    >>> fed.shard(999_999).train.x.tolist()
    [[999999.0], [999999.0], [999999.0]]
    """
    check_test_fraction(test)
    if isinstance(parties, int):
        if isinstance(parties, bool) or parties < 1:
            raise DataError(f"parties must be a positive integer, not {parties!r}")
        names: Sequence[str] = Roster("client", parties)
    else:
        names = tuple(parties)
        if not names or len(set(names)) < len(names):
            raise DataError("parties must be a non-empty list of unique names")

    train_sizes = None
    if sizes is not None:
        train_sizes = np.broadcast_to(np.asarray(sizes, dtype=np.int64), (len(names),)) if np.ndim(sizes) == 0 else None
        if train_sizes is None:
            train_sizes = np.array(sizes, dtype=np.int64)
        if train_sizes.shape != (len(names),) or train_sizes.min() < 1:
            raise DataError(f"sizes must be a positive integer, or one for each of the {len(names)} parties")

    test_set = None if central_test is None else arrays(*central_test, classes=classes, name="central_test")
    return LazyFederatedData(
        make=make,
        names=names,
        sizes=train_sizes,
        central=test_set,
        classes=tuple(classes),
        features=tuple(features),
        seed=seed,
        test=test,
    )


@final
class LazyFederatedData(FederatedData):
    """Federated data generated lazily by a function; see :func:`from_function`."""

    def __init__(
        self,
        make: Callable[[int], tuple[npt.ArrayLike, npt.ArrayLike] | Shard],
        names: Sequence[str],
        sizes: npt.NDArray[np.int64] | None,
        central: Dataset | None,
        classes: tuple[str, ...],
        features: tuple[str, ...],
        seed: int,
        test: float,
    ) -> None:
        self.make = make
        self.names = names
        self.classes = classes
        self.features = features
        self._sizes = sizes
        self._central = central
        self._rng = Key.root(seed).child("partition").child("order")
        self._test = test
        self._seed = seed
        self._hash_key: bytes | None = None

    def split_by_hash(self) -> LazyFederatedData:
        """Return the same population with each (x, y) split by a hash of its rows; declared ``sizes`` still hold."""
        population = copy(self)
        population._hash_key = derive_key(self._seed)
        for cached in ("sizes", "central_test", "example"):
            vars(population).pop(cached, None)
        return population

    def shard(self, party: int) -> Shard:
        if not 0 <= party < len(self.names):
            raise DataError(f"party index {party} is out of range for {len(self)} parties")

        name = self.names[party]
        value = convert_foreign(self.make(party), f"party '{name}'")
        if isinstance(value, Shard):
            train = value.train
            test = value.test
            shard = Shard(
                train.named((party, TRAIN)),
                test.named((party, TEST)),
                value.features,
                classes=value.classes or self.classes,
                mixed_by=value.mixed_by,
            )
        elif isinstance(value, tuple) and len(value) == 2:
            data = arrays(*value, classes=self.classes, features=self.features, name=f"party '{name}'")
            count = len(data) - int(count_test_rows(np.array([len(data)]), self._test)[0])
            order = self._rng.child("party", party).permutation(len(data))
            if self._hash_key is not None and self._test:
                owner = np.zeros(len(data), np.int64)
                salts = hash_names(self._hash_key, [name])[owner]
                score = score_rows(
                    key=self._hash_key, x=data.x, y=data.y, rows=np.arange(len(data)), owner=owner, salts=salts
                )
                order = np.argsort(-score, kind="stable")
                if self._sizes is None:
                    count = max(1, int((score >= self._test).sum()))

            shard = Shard(
                Examples(data.x, data.y, order[:count], (party, TRAIN)),
                Examples(data.x, data.y, order[count:], (party, TEST)),
                data.features,
                classes=data.classes,
            )
        else:
            raise DataError(f"party '{name}': the function must return (x, y) or a Shard, not {type(value).__name__}")

        if not len(shard.train):
            raise DataError(f"party '{name}' has no training rows")
        if self._sizes is not None and len(shard.train) != self._sizes[party]:
            raise DataError(
                f"party '{name}' has {len(shard.train)} training rows but sizes says {self._sizes[party]}; correct sizes"
            )

        return shard

    @cached_property
    def sizes(self) -> npt.NDArray[np.int64]:
        if self._sizes is None:
            self._require_small_population("counting the training examples", "sizes")
            return np.array([len(self.shard(i).train) for i in range(len(self))], dtype=np.int64)
        return self._sizes

    @cached_property
    def central_test(self) -> Examples:
        if self._central is not None:
            return Examples(self._central.x, self._central.y)

        self._require_small_population("pooling a central test set", "central_test")
        tests = [self.shard(i).test for i in range(len(self))]
        x = np.concatenate([part.x for part in tests])
        y = np.concatenate([part.y for part in tests])

        return Examples(x, y, weights=weights_of(tests))

    @cached_property
    def example(self) -> Examples:
        return self.shard(0).train

    def _require_small_population(self, operation: str, option: str) -> None:
        if len(self) > MAX_EAGER_PARTIES:
            raise DataError(f"{operation} would generate all {len(self)} parties; pass {option}= to from_function")
