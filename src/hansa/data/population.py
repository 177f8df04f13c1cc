"""Federated data built from one dataset per party.

:func:`from_parties` returns one of three forms:

- If some party's data can be read lazily (see :mod:`hansa.data.lazy`) and no option needs arrays, it stays lazy.
- If some party's table yields no features, the tables are kept apart for analytics queries (:func:`_federate_tables`).
- Otherwise each party is converted and split, and all are pooled into shared arrays (:func:`_read_parties`).

In this module, a party's ``value`` is what the caller passed for it, in any of the accepted forms. Its *parts* are its
examples as [all], or as [train, test] if its split is not random. ``splits`` maps each party's name to its parts. A part's
``base`` is the (x, y) arrays from which it selects its rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeGuard

import numpy as np
import numpy.typing as npt

from hansa.core import fitted_steps
from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.examples import Examples, Shard, weights_of
from hansa.core.rng import Key
from hansa.core.study import Study
from hansa.data import conversion
from hansa.data.dataset import (
    Assignment,
    Dataset,
    arrays,
    bind_keys_to_site,
    check_test_fraction,
    get_person_hashes,
    get_row_keys,
    shuffle_within_parties,
)
from hansa.data.federated import TEST, FederatedData, Origin, Packed, Partition
from hansa.data.imputation import pool_imputed
from hansa.data.lazy.deferred import (
    DeferredDataset,
    DeferredParties,
    forms_batches,
    holds_tensors,
    is_lazy,
    open_lazily,
)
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
from hansa.data.read_context import ReadContext
from hansa.data.readers.arrow import is_frame
from hansa.data.readers.detection.party_spellings import align_spellings
from hansa.data.readers.detection.record import merge_recipes, merge_records
from hansa.data.readers.torch_and_hf import convert_foreign
from hansa.data.row_hash import hash_names
from hansa.data.signature.pooling import pool_fills
from hansa.data.standardization import build_recipe, standardize_features
from hansa.data.train_test_split import split_at_random, split_by_keys, split_party_rows
from hansa.errors import DataError

Array = npt.NDArray[Any]


class _RowLayout(NamedTuple):
    """Where each party's training and test rows are in the pooled dataset.

    Args:
        assignment: each party's contiguous range of rows.
        rows: the same rows, with each party's training rows first.
        train: each party's number of training rows.
        has_test: for each party, whether it came with test rows, so that it was not split at random.
    """

    assignment: Assignment
    rows: Array
    train: Array
    has_test: list[bool]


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
    federate_parties = partial(
        _federate_parties,
        seed=seed,
        test=test,
        classes=classes,
        features=features,
        standardize=standardize,
        split_by=split_by,
        missing=missing,
    )
    federated = federate_parties(parties)

    sources = {name: value.raw for name, value in parties.items() if isinstance(value, Dataset) and value.has_table}
    readers = {name: raw.read_again for name, raw in sources.items() if raw.read_again is not None}
    if len(readers) == len(parties):
        studies = {raw.study for raw in sources.values()}
        study = studies.pop() if len(studies) == 1 else Study()
        read_again = partial(_federate_again, readers, federate_parties)
        federated.origin = replace(federated.origin, study=study, read_again=read_again)

        # These arguments prepare the tables in a way that reading each one again would lose.
        is_as_read = not (classes or features) and standardize == "none" and split_by == "random"
        if is_as_read and all(len(raw.addresses) == 1 for raw in sources.values()):
            addresses = {name: address for name, raw in sources.items() for address in raw.addresses.values()}
            federated.origin = replace(federated.origin, addresses=addresses)

    return federated


def _federate_again(
    readers: Mapping[str, Callable[[Study, ReadContext], Dataset]],
    federate_parties: Callable[..., FederatedData],
    study: Study,
    context: ReadContext,
) -> FederatedData:
    """Read each party's table with a study, and federate the results as the tables were federated without it."""
    federated = federate_parties({name: read(study, context) for name, read in readers.items()})
    federated.origin = replace(federated.origin, study=study)
    return federated


def _federate_parties(
    parties: Mapping[str, Any],
    *,
    seed: int,
    test: float,
    classes: Sequence[str],
    features: Sequence[str],
    standardize: str,
    split_by: str,
    missing: str,
) -> FederatedData:
    """Choose between tables for queries, arrays and lazy data; the arguments are those of :func:`from_parties`."""
    if any(isinstance(value, Dataset) and value.raw.error for value in parties.values()):
        return _federate_tables(parties, seed, test)

    # Reading into arrays is deferred, because lazy data may never need it.
    read = partial(
        _read_parties,
        dict(parties),
        seed=seed,
        test=test,
        classes=classes,
        features=features,
        standardize=standardize,
        split_by=split_by,
        missing=missing,
    )

    needs_arrays = bool(features) or standardize != "none" or split_by != "random" or missing != "error"
    lazy = None if needs_arrays else _open_parties(parties, tuple(classes))
    if lazy is None:
        return read()

    lazy_parties = federate(lazy, seed, test)
    if any(isinstance(value, LocalDataset) for value in parties.values()):  # such a party has no array form
        return lazy_parties

    in_memory = all(map(_is_array_like, parties.values()))
    has_batches = any(map(forms_batches, parties.values()))
    return DeferredParties(read, lazy_parties, in_memory, has_batches)


def _federate_tables(parties: Mapping[str, Any], seed: int, test: float) -> FederatedData:
    """Federate tables of which some yield no features. They may differ in columns, since only a query can read them."""
    error = next(value.raw.error for value in parties.values() if isinstance(value, Dataset) and value.raw.error)
    if not all(isinstance(value, Dataset) and value.has_table for value in parties.values()):
        raise DataError(error)

    tables = SeparateTables([value.raw for value in parties.values()])
    recipes = {name: dataset.recipe for name, dataset in parties.items()}

    # A query splits nothing, but a plan with a target reads the tables again, and then needs these settings.
    origin = Origin(test=test, seed=seed, raw=RawData(error=error), tables=tables, partition=Partition(None, 0, 0.0))
    return pack_tables(recipes, origin)


def pack_tables(recipes: Mapping[str, Mapping[str, Any]], origin: Origin) -> Packed:
    """Return data without features for the tables of ``origin``, given each party's recipe."""
    assert origin.tables is not None
    sizes = np.array([len(origin.tables(party)) for party in range(len(recipes))], np.int64)
    empty = np.zeros((sizes.sum(), 0), np.float32)

    return Packed(
        x=empty,
        y=empty,
        rows=np.arange(len(empty)),
        offsets=np.concatenate([[0], np.cumsum(sizes)]),
        train=sizes,
        names=tuple(recipes),
        recipe=merge_records(recipes),
        origin=origin,
    )


def _list_tables(
    parties: Mapping[str, Any], splits: Mapping[str, Sequence[Examples]], pooled: Dataset
) -> SeparateTables | None:
    """Return each party's source as a table; None if one has no such form."""
    sources = []
    for name, value in parties.items():
        if isinstance(value, Dataset):
            has_pooled_features = value.raw.arrays is None or value.features == pooled.features
            if not (value.has_table and has_pooled_features):
                return None
            sources.append(value.raw)
        elif isinstance(value, tuple | list) and pooled.features:
            sources.append(_describe_pairs(value, splits[name], pooled))
        else:
            return None

    return SeparateTables(sources)


def _describe_pairs(value: Sequence[Any], parts: Sequence[Examples], pooled: Dataset) -> RawData:
    """Return the source from which a table can be built for a party that was given as arrays."""
    # A party that was split by time or group has one pair but two parts, which share their arrays.
    pairs_and_parts = zip(_list_pairs(value), parts, strict=False)
    sources = [(x, y, Examples(*part.base)) for (x, y), part in pairs_and_parts]

    _, labels = parts[0].base
    classes = pooled.classes if labels.dtype.kind in "iu" else ()
    return RawData(arrays=describe_arrays(sources, pooled.features, classes, scale=None))


def _is_pairs(value: object) -> TypeGuard[Sequence[Any]]:
    """Return whether a party was given as (x, y) or (x, y, x_test, y_test)."""
    return isinstance(value, tuple | list) and len(value) in (2, 4)


def _list_pairs(value: Sequence[Any]) -> list[tuple[Any, Any]]:
    """Return the (x, y) pairs in (x, y) or (x, y, x_test, y_test)."""
    return [(value[i], value[i + 1]) for i in range(0, len(value), 2)]


def _is_array_like(value: Any) -> bool:
    """Return whether a party's data is already in memory."""
    return holds_tensors(value) or not (is_lazy(value) or isinstance(value, DeferredDataset))


def _open_parties(parties: Mapping[str, Any], classes: tuple[str, ...]) -> dict[str, LocalDataset] | None:
    """Return every party's lazy form; None if no party's data is lazy, or one party's can only be arrays."""
    if not any(isinstance(value, LocalDataset | DeferredDataset) or is_lazy(value) for value in parties.values()):
        return None

    opened: dict[str, LocalDataset] = {}
    for name, value in parties.items():
        data = _open_party(value, f"site '{name}'")
        if data is None:
            return None
        if classes and data.classes != classes:
            data = replace(data, classes=classes) if data.with_classes is None else data.with_classes(classes)
        opened[name] = data

    return opened


def _open_party(value: Any, name: str) -> LocalDataset | None:
    """Return one party's data in lazy form; None if it has no such form. ``name`` is for error messages."""
    if isinstance(value, LocalDataset):
        return value
    if isinstance(value, DeferredDataset):
        return value.open()
    if is_lazy(value) or holds_tensors(value):
        return open_lazily(value, name)
    if not _is_pairs(value):
        return None

    from hansa.data.lazy.samples import to_tensor_dataset

    parts = [to_tensor_dataset(x, y, name) for x, y in _list_pairs(value)]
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
    parties = align_spellings({name: _convert_party(value, f"site '{name}'") for name, value in parties.items()})
    key = Key.root(seed).child("partition")

    row_keys = _pool_row_keys(parties) if split_by == "random" else None

    splits = {}
    for name, value in parties.items():
        parts = _read_party(name, value, missing=missing == "keep")
        splits[name] = _split_party(parts, value, split_by, test, key) if row_keys is None else parts

    _require_compatible(splits)
    _require_same_scale(parties, splits)

    dataset = _pool_parties(
        parties, splits, classes=classes, features=features, standardize=standardize, missing=missing
    )

    persons = _pool_persons(parties, splits)
    assignment, rows, train, has_test = _lay_out_rows(splits, persons, test, seed, key)
    if row_keys is not None:
        rows, train = split_by_keys(assignment.rows, assignment.offsets, row_keys, test, seed)

    x, _ = standardize_features(dataset, rows, assignment, train)
    origin = _describe_origin(
        parties, pooled=dataset, has_test=has_test, split_by=split_by, has_classes=bool(classes), seed=seed, test=test
    )
    origin = replace(origin, row_keys=row_keys)
    if persons is not None:
        _, ranks = np.unique(persons, return_inverse=True)
        numbers = np.where(persons == UNIDENTIFIED, UNIDENTIFIED, UNIDENTIFIED + 1 + ranks)
        origin = replace(origin, groups=persons, persons=numbers, is_split_by_person=True)

    return Packed(
        x=x,
        y=dataset.y,
        rows=rows.astype(np.int32 if len(dataset) < 2**31 else np.int64),
        offsets=assignment.offsets,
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


def _pool_row_keys(parties: Mapping[str, Any]) -> Array | None:
    """Return the key of each pooled row; None unless every party is a table with keys and without a predefined test set."""
    tables = [
        bind_keys_to_site(value, name)
        for name, value in parties.items()
        if isinstance(value, Dataset) and value.test is None
    ]
    keys = [row_keys for row_keys in map(get_row_keys, tables) if row_keys is not None]
    return np.concatenate(keys) if len(keys) == len(parties) else None


def _pool_persons(parties: Mapping[str, Any], splits: Mapping[str, Sequence[Examples]]) -> Array | None:
    """Return the person of each pooled row; None if no party that is split at random has any."""
    known = {
        name: get_person_hashes(value)
        for name, value in parties.items()
        if isinstance(value, Dataset) and len(splits[name]) == 1
    }
    if all(hashes is None for hashes in known.values()):
        return None

    pooled = []
    for name, parts in splits.items():
        hashes = known.get(name)
        if hashes is None:  # each row is a person
            hashes = hash_names(b"row", (f"{name}/{row}" for row in range(sum(map(len, parts)))))
        pooled.append(hashes)
    return np.concatenate(pooled)


def _lay_out_rows(
    splits: Mapping[str, Sequence[Examples]], persons: Array | None, test: float, seed: int, key: Key
) -> _RowLayout:
    """Order the pooled rows. A party with test rows keeps its order and split; the others are split at random."""
    has_test = [len(parts) == 2 for parts in splits.values()]
    sizes = np.array([sum(len(part) for part in parts) for parts in splits.values()], dtype=np.int64)
    offsets = np.concatenate([[0], np.cumsum(sizes)])
    assignment = Assignment(np.arange(int(offsets[-1])), offsets, tuple(splits))

    first_part_sizes = [len(parts[0]) for parts in splits.values()]
    shuffled_rows = shuffle_within_parties(assignment, key.child("order"))
    shuffled_rows, random_train = split_at_random(shuffled_rows, offsets, persons, test, seed)
    train = np.where(has_test, first_part_sizes, random_train)
    rows = np.where(np.repeat(has_test, sizes), assignment.rows, shuffled_rows)
    return _RowLayout(assignment=assignment, rows=rows, train=train, has_test=has_test)


def _pool_parties(
    parties: Mapping[str, Any],
    splits: Mapping[str, Sequence[Examples]],
    *,
    classes: Sequence[str],
    features: Sequence[str],
    standardize: str,
    missing: str,
) -> Dataset:
    """Concatenate all parties' parts into one dataset, with the names and preprocessing that they share."""
    datasets = [value for value in parties.values() if isinstance(value, Dataset)]
    if any(dataset.x.dtype.kind == "f" and np.isnan(dataset.x).any() for dataset in datasets):
        missing = "keep"

    features = tuple(features) or _resolve_features(datasets, _get_frame_columns(parties))
    pieces = [part for parts in splits.values() for part in parts]
    pooled = arrays(
        np.concatenate([part.x for part in pieces]),
        np.concatenate([part.y for part in pieces]),
        weights=weights_of(pieces),
        classes=classes or _merge_classes([dataset.classes for dataset in datasets]),
        features=features,
        standardize=_resolve_standardize(datasets, standardize),
        missing=missing,
        name="from_parties",
    )

    # The recipe records how raw data became features, so that new rows can be encoded alike.
    recipe = pooled.recipe
    if datasets:
        recipes = pool_fills({name: value for name, value in parties.items() if isinstance(value, Dataset)})
        recipe = merge_recipes({name: recipes.get(name, {}) for name in parties})
    elif recipe and all(map(_is_pixels, parties.values())):  # they were divided by 255 before they were pooled
        recipe = {**recipe, "scale": 255.0}

    raw = RawData(
        float64=_keep_unrounded(parties, splits, pooled.x, _find_float64_features),
        targets=_keep_unrounded(parties, splits, pooled.y, _find_float64_targets),
        imputed=_pool_imputed(parties, splits),
    )
    return replace(
        pooled,
        codes=datasets[0].codes if datasets else {},
        recipe=recipe,
        mixed_by=_find_cross_row_preprocessing(parties.values()),
        raw=raw,
    )


def _pool_imputed(parties: Mapping[str, Any], splits: Mapping[str, Sequence[Examples]]) -> dict[int, Array]:
    """Return :attr:`RawData.imputed` for the concatenation of all parties' parts."""
    masks_by_part = []
    for name, value in parties.items():
        for side, part in enumerate(splits[name]):
            is_predefined_test = side == TEST and part.rows is None
            masks = value.raw.imputed if isinstance(value, Dataset) and not is_predefined_test else {}
            masks_by_part.append((masks, range(len(part)) if part.rows is None else part.rows))

    return pool_imputed(masks_by_part)


def _get_frame_columns(parties: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the column names of the parties whose x is a data frame."""
    columns = {}
    for name, value in parties.items():
        names = conversion.get_column_names(value[0]) if isinstance(value, tuple | list) else ()
        if names:
            columns[name] = names
    return columns


def _find_float64_features(value: Any, train: Examples) -> Float64Features | None:
    """Return the source of a party's unrounded features, given its first part; None if it has none."""
    if isinstance(value, Dataset):
        return value.raw.float64
    if isinstance(value, tuple | list):
        test_x = value[2] if len(value) == 4 else None
        return keep_float64(value[0], test_x, train.base[0])
    return None


def _find_float64_targets(value: Any, train: Examples) -> Float64Features | None:
    """Return the source of a party's unrounded targets, given its first part; None if it has none."""
    if isinstance(value, Dataset):
        return value.raw.targets
    if isinstance(value, tuple | list):
        test_y = value[3] if len(value) == 4 else None
        return keep_float64_targets(value[1], test_y, train.base[1])
    return None


def _keep_unrounded(
    parties: Mapping[str, Any],
    splits: Mapping[str, Sequence[Examples]],
    pooled: Array,
    find_source: Callable[[Any, Examples], Float64Features | None],
) -> Float64Features | None:
    """Return the unrounded form of the pooled features or targets; None if no party has one."""
    parts: list[Part] = []
    start = 0
    for name, value in parties.items():
        source = find_source(value, splits[name][0])
        for side, part in enumerate(splits[name]):
            if source is not None:
                # A temporal or grouped split selects the rows of both sides from the training features.
                is_predefined_test = side == TEST and part.rows is None
                parts.append(Part(source, is_predefined_test, part.rows, start))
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
    """Record how the data was split and what was inferred from it, which the checks of a DP plan need.

    Args:
        parties: the caller's data.
        pooled: the concatenation of all parties' parts.
        has_test: for each party, whether its split is not random.
        split_by, seed, test: as in :func:`from_parties`.
        has_classes: whether the caller declared the classes.
    """
    datasets = [value for value in parties.values() if isinstance(value, Dataset)]
    inferred_classes = "" if has_classes else _find_inferred_classes([*datasets, pooled])
    all_categories = (entry for dataset in datasets for entry in dataset.inferred_categories)
    options = {option for dataset in (pooled, *datasets) for option in dataset.options}

    unstable_split = _find_unstable_split(parties.values(), split_by)
    has_random_split = not all(has_test)
    uses_test_fraction = unstable_split or has_random_split

    return Origin(
        test=test if uses_test_fraction else 0.0,
        seed=seed,
        fixed=np.flatnonzero(has_test).tolist(),
        unstable_split=f"{fitted_steps.SPLIT_BY}={unstable_split} in from_parties" if unstable_split else "",
        natural=has_random_split,
        inferred_categories=tuple(dict.fromkeys(all_categories)),
        inferred_classes=inferred_classes,
        unscaled=None if pooled.standardize == "none" else pooled,
        raw=pooled.raw,
        options=tuple(sorted(options)),
    )


def _find_inferred_classes(datasets: Sequence[Dataset]) -> str:
    """Return how the first dataset that inferred its classes did so, or an empty string if none did."""
    return next((dataset.inferred_classes for dataset in datasets if dataset.inferred_classes), "")


def _find_unstable_split(parties: Iterable[object], split_by: str) -> str:
    """Return the first temporal or grouped split that applies to a party without a predefined test set."""
    for value in parties:
        if isinstance(value, Dataset) and value.test is None:
            split = value.split_by if split_by == "random" else split_by
        elif isinstance(value, tuple | list) and len(value) == 2:
            split = split_by
        else:
            continue

        if split.startswith(("time", "group")):
            return split

    return ""


def _require_mapping(parties: object) -> None:
    """Check that the caller passed a mapping with at least one party."""
    if not isinstance(parties, Mapping):
        raise DataError(
            f"from_parties expects a mapping from site names to data, such as {{'north': (x, y), 'south': (x, y)}}, not {type(parties).__name__}"
        )
    if not parties:
        raise DataError("from_parties needs at least one site")


def _convert_party(value: object, name: str) -> Any:
    """Read a deferred, PyTorch or Hugging Face source into arrays; any other value is returned unchanged."""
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
    where = f"site '{name}'"
    if isinstance(value, Dataset):
        parts = [Examples(value.x, value.y, weights=value.weights)]
        if value.test is not None:
            parts.append(value.test)
        if value.classes:  # parties may number their classes differently, so labels are pooled by name
            parts = [Examples(part.x, np.asarray(value.classes)[part.y], weights=part.weights) for part in parts]
    elif isinstance(value, Shard):
        parts = [
            Examples(conversion.convert_features(part.x, (), where, None, missing), part.y, weights=part.weights)
            for part in (value.train, value.test)
        ]
    elif _is_pairs(value):
        parts = [
            Examples(conversion.convert_features(x, (), where, None, missing), conversion.convert_targets(y, where))
            for x, y in _list_pairs(value)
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
    """Check that the rows of all parties have one shape, and their targets one type."""
    shape: tuple[int, ...] | None = None
    first_party = ""
    for name, parts in party_parts.items():
        for part in parts:
            if not len(part):
                continue
            if shape is None:
                shape = part.x.shape[1:]
                first_party = name
            elif part.x.shape[1:] != shape:
                raise DataError(
                    f"site '{name}' has rows of shape {part.x.shape[1:]} and site '{first_party}' of shape {shape}; "
                    "all must be equal"
                )

    kinds = {_describe_target_type(part.y) for parts in party_parts.values() for part in parts}
    if len(kinds) > 1:
        raise DataError(f"sites have different target types: {' and '.join(sorted(kinds))}; use one type")


def _require_same_scale(parties: Mapping[str, object], party_parts: Mapping[str, list[Examples]]) -> None:
    """Reject a mix of ``uint8`` pixels, which are rescaled to [0, 1], with parties whose features are on another scale."""
    pixels = [name for name, value in parties.items() if _is_pixels(value)]
    if not pixels or len(pixels) == len(parties):
        return

    for name, parts in party_parts.items():
        x = parts[0].x
        if name not in pixels and (x.dtype.kind in "iu" or x.min() < 0 or x.max() > 1):
            raise DataError(
                f"site '{pixels[0]}' has uint8 pixels, which are rescaled to [0, 1], but site '{name}' has {x.dtype} "
                f"features from {x.min():g} to {x.max():g}; use one dtype for both"
            )


def _is_pixels(value: object) -> bool:
    """Return whether a party's features were passed as ``uint8``, which is taken for image pixels."""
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
    named = [(dataset.name, dataset.features) for dataset in datasets]
    named += [(f"site '{name}'", columns) for name, columns in frames.items()]
    if not named:
        return ()

    first_name, first_features = named[0]
    for name, features in named[1:]:
        if features != first_features:
            differing = sorted(set(features) ^ set(first_features))
            difference = ", ".join(differing[:5]) or "their order"
            is_one_hot = "=" in difference  # such features are named like "city=oslo"
            hint = "; use a codebook= that lists all categories" if is_one_hot else ""
            raise DataError(f"{name} and {first_name} differ in features: {difference}{hint}")

    for value in datasets[1:]:
        columns = [column for column in value.codes if value.codes[column] != datasets[0].codes.get(column, "")]
        if columns:
            raise DataError(
                f"{value.name} and {datasets[0].name} differ in the categories or the scale of column '{columns[0]}', so equal "
                "feature values would have different meanings; load both with the same codebook="
            )

    return first_features


def _resolve_standardize(datasets: Sequence[Dataset], requested: str) -> str:
    """Return the standardization mode: the requested one, or else the one that the datasets agree on."""
    modes = {value.standardize for value in datasets}
    if requested != "none" or not modes:
        return requested
    if len(modes) > 1:
        raise DataError(f"the sites' datasets differ in standardize: {', '.join(sorted(modes))}; use one mode")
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
