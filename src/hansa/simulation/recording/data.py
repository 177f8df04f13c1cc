"""The manifest's record of federated data: a digest of each party's examples, and how they were partitioned.

Every row gets a 64-bit hash. A party's digest is the sum of its rows' hashes, each weighted by a key of its position, so
that all parties' digests come from a few passes over one array. Without the weights, the sum identifies a set of rows in
any order, and so does not depend on the seed of a partition or a split.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
import numpy.typing as npt

from hansa.artifacts.manifest import DataRecord, PartyDigests
from hansa.artifacts.manifest_file import PARTITION_SETTINGS, to_plain
from hansa.config import schema
from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.party import Roster
from hansa.core.rng import mix_bits
from hansa.core.table import Table
from hansa.data import Columns, FederatedData
from hansa.data.federated import Packed, Partition
from hansa.data.forms import Tables, choose_form
from hansa.data.generated import LazyFederatedData
from hansa.data.lazy.parties import LocalParties
from hansa.data.memory_mapped import Stored
from hansa.errors import DataError
from hansa.plan import Plan
from hansa.plan.queries import has_queries
from hansa.simulation.plan_data import BY_PERSON, list_queried_columns, select_query_data
from hansa.simulation.recording.code import CodeDigests
from hansa.simulation.recording.hashing import Hashes, add_hashes, digest, digest_array, hash_rows, sample_indices
from hansa.simulation.recording.lazy_data import LazyDigests

MAX_LISTED_PARTIES: Final = 1000
"""The number of parties whose own digests a manifest lists. The others count only in the digest of all."""
_MAX_GENERATED_PARTIES: Final = 1000
_SAMPLED_PARTIES: Final = 64
"""The number of parties that are read of a larger population that is not in memory."""
_MAX_MAPPED_BYTES: Final = 1 << 30
_MAX_CHEAP_BYTES: Final = 1 << 22
_BLOCK_PARTIES: Final = 1 << 12

_LAZY_COVERAGE: Final = (
    "lazy data is covered by its arrays, labels, indices and options, by its loader's code, and by its files' names,"
    " sizes and a sample of their bytes, but not by its transforms or by what a loader or script reads elsewhere"
)


@final
@dataclass
class _Hashes:
    """The hashes of some parties' data. The arrays have one entry for each of ``indices``.

    Args:
        indices: the parties that are covered.
        train, test, rows: as in :class:`~hansa.artifacts.manifest.PartyDigests`.
        train_rows: as ``rows``, but of the training rows alone.
        content: the hash of all rows of the source.
        central: identifies the central test set, unless the parties' test rows make it up.
        gap: what is not covered; empty if everything is.
        portable: as in :class:`~hansa.artifacts.manifest.DataRecord`.
    """

    indices: Sequence[int]
    train: Hashes
    test: Hashes
    rows: Hashes
    train_rows: Hashes
    content: object
    central: object = None
    gap: str = ""
    portable: str = ""


def is_cheap(plan: Plan, data: FederatedData) -> bool:
    """Return whether recording the data takes only a few milliseconds, and runs none of the user's code."""
    if not isinstance(data, Packed) or has_queries(plan):
        return False
    return data.x.nbytes + 16 * len(data.rows) <= _MAX_CHEAP_BYTES


def record_data(plan: Plan, data: FederatedData, removed: Collection[str]) -> tuple[DataRecord, str]:
    """Return the record of one role's data, and what it does not cover; that is empty if it covers everything.

    Args:
        plan: the run's plan.
        data: the data in the form and with the split that the plan reads.
        removed: the parties that count as having no examples.
    """
    hashes = _hash_parties(plan, data)
    partition = data.origin.partition or Partition(None, data.origin.seed, data.origin.test)
    names = data.names
    removed_indices = [names.index(party) for party in removed if party in names]
    is_removed = np.isin(hashes.indices, removed_indices) if removed_indices else slice(0)
    for party_hashes in (hashes.train, hashes.test, hashes.rows, hashes.train_rows):
        party_hashes[is_removed] = 0

    roster = (names.prefix, names.total) if isinstance(names, Roster) else digest(*names)
    if isinstance(names, tuple | list) and names[0] == "client-0" and list(names) == Roster("client", len(names))[:]:
        roster = ("client", len(names))

    listed = (values[:MAX_LISTED_PARTIES].tolist() for values in (hashes.train, hashes.test, hashes.rows))
    parties = {}
    for index, train, test, rows in zip(hashes.indices, *listed, strict=False):
        parties[names[index]] = PartyDigests(f"{train:016x}", f"{test:016x}", f"{rows:016x}")

    # Under DP, the number of examples is private. A query reads a table's rows, whichever of them would be examples.
    shows_examples = isinstance(data, Packed | Stored) and not (plan.dp_unit or removed)
    record = DataRecord(
        settings=_describe_partition(data, partition),
        source=_describe_source(plan),
        digest=digest(roster, digest_array(hashes.train), digest_array(hashes.test), hashes.central),
        content=digest(hashes.content),
        assignment="" if partition.is_drawn else digest(roster, _digest_assignment(data, partition, hashes)),
        portable=hashes.portable,
        parties=parties,
        examples=data.source_examples if shows_examples else None,
    )
    return record, hashes.gap


def digest_examples(examples: Examples) -> str:
    """Return the digest of examples in their order."""
    return digest(_add_in_order(_hash_examples(examples)))


def _describe_partition(data: FederatedData, partition: Partition) -> dict[str, Any]:
    settings: dict[str, Any] = {"parties": len(data), "test": float(partition.test), "seed": int(partition.seed)}
    if partition.partitioner is not None:
        table = schema.write(partition.partitioner)
        settings["partition"] = {"name": type(partition.partitioner).__name__}
        settings["partition"] |= table if isinstance(table, dict) else {}

        code = CodeDigests()
        code.add("partition", partition.partitioner)
        if code.code:
            settings["partition"]["code"] = digest(code.code)

    if partition.split_by != "random":
        settings["split_by"] = partition.split_by
    if data.origin.is_split_by_person:
        settings["split_by"] = BY_PERSON
    if data.standardize != "none":
        settings["standardize"] = data.standardize

    plain: dict[str, Any] = to_plain(settings)
    return plain


def _describe_source(plan: Plan) -> dict[str, Any]:
    if plan.data is None:
        return {}
    return {key: value for key, value in to_plain(schema.write(plan.data)).items() if key not in PARTITION_SETTINGS}


def _digest_assignment(data: FederatedData, partition: Partition, hashes: _Hashes) -> object:
    """Identify each party's rows, and also its training rows if no seed chose them."""
    has_fixed_split = np.full(len(hashes.rows), not partition.test)
    if data.origin.fixed and not data.origin.unstable_split:
        has_fixed_split |= np.isin(hashes.indices, data.origin.fixed)
    if data.origin.held_out is not None:  # the plan's seed chose the folds
        has_fixed_split[:] = False

    return digest_array(hashes.rows), digest_array(hashes.train_rows[has_fixed_split]), data.origin.unstable_split


def _hash_parties(plan: Plan, data: FederatedData) -> _Hashes:
    if isinstance(data, Tables):
        return _hash_tables(plan, data)

    if isinstance(data, Stored) and data.packed.x.nbytes <= _MAX_MAPPED_BYTES:
        hashes = _hash_packed(data.packed)
    elif isinstance(data, Packed):
        hashes = _hash_packed(data)
        if plan.embeddings:
            labels = digest_array(hash_rows([data.y, data.weights, data.origin.persons]))
            hashes.portable = digest(
                labels, list(data.names), *map(digest_array, (data.rows, data.offsets, data.train))
            )
    elif isinstance(data, LocalParties):
        hashes = _hash_lazy(data)
    else:
        hashes = _hash_shards(data, reads_source=choose_form(plan) == "source")

    # A driver may query the parties' tables beside training.
    for tables in select_query_data(plan, {"": data}).values():
        if isinstance(tables, Tables) and len(hashes.indices) == len(data):
            cells = _hash_tables(plan, tables)
            hashes.train += cells.train
            hashes.content = (hashes.content, cells.content)

    return hashes


def _hash_packed(data: Packed) -> _Hashes:
    """Hash data in shared arrays, without a step per party."""
    other_columns = [data.y, data.weights, data.origin.persons]
    row_hashes = hash_rows([data.x, *other_columns])

    predefined = data.predefined_test
    if predefined is not None and predefined.rows is not None:  # it is pooled from the parties' test rows
        predefined = None
    central = None if predefined is None else digest_examples(predefined)

    # Standardized features depend on the split, so the source's own identify the rows.
    source_hashes = row_hashes
    source_test = central
    unscaled = data.origin.unscaled
    if unscaled is not None and len(unscaled.x) == len(data.x):
        source_hashes = hash_rows([unscaled.x, *other_columns])
        source_test = None if unscaled.test is None else digest_examples(unscaled.test)

    sums = np.zeros((4, len(data)), np.uint64)
    for first in range(0, len(data), _BLOCK_PARTIES):
        offsets = data.offsets[first : first + _BLOCK_PARTIES + 1]
        rows = data.rows[offsets[0] : offsets[-1]]
        starts = offsets[:-1] - offsets[0]
        ends = offsets[1:] - offsets[0]
        middles = starts + data.train[first : first + _BLOCK_PARTIES]

        sizes = ends - starts
        positions = np.arange(len(rows)) - np.repeat(starts, sizes)
        ordered = _accumulate(row_hashes[rows] * _make_position_keys(int(sizes.max()))[positions])
        unordered = _accumulate(source_hashes[rows])
        sums[:, first : first + _BLOCK_PARTIES] = (
            ordered[middles] - ordered[starts],
            ordered[ends] - ordered[middles],
            unordered[ends] - unordered[starts],
            unordered[middles] - unordered[starts],
        )

    train, test, all_rows, train_rows = sums
    return _Hashes(
        range(len(data)), train, test, all_rows, train_rows, (add_hashes(source_hashes), source_test), central
    )


def _accumulate(hashes: Hashes) -> Hashes:
    """Return the sums of the first 0, 1, ..., n hashes, modulo 2^64."""
    sums = np.zeros(len(hashes) + 1, np.uint64)
    np.cumsum(hashes, out=sums[1:])
    return sums


def _make_position_keys(size: int) -> Hashes:
    return mix_bits(np.arange(size, dtype=np.uint64)) | np.uint64(1)  # an odd factor loses no bit


def _add_in_order(hashes: Hashes, start: int = 0) -> int:
    return add_hashes(hashes * _make_position_keys(start + len(hashes))[start:])


def _hash_examples(examples: Examples) -> Hashes:
    if isinstance(examples, LocalData):
        return mix_bits(np.arange(len(examples), dtype=np.uint64))

    ids = None
    with suppress(DataError):  # only vertical data has them
        ids = examples.ids
    return hash_rows([examples.x, examples.y if examples.labelled else None, examples.weights, examples.persons, ids])


def _collect(indices: Sequence[int], sides: Sequence[tuple[Hashes, Hashes]]) -> _Hashes:
    """Return the hashes of parties, given those of each one's training rows and test rows."""
    train = np.array([_add_in_order(train) for train, _ in sides], np.uint64)
    test = np.array([_add_in_order(test, len(train)) for train, test in sides], np.uint64)
    train_rows = np.array([add_hashes(train) for train, _ in sides], np.uint64)
    rows = train_rows + np.array([add_hashes(test) for _, test in sides], np.uint64)
    return _Hashes(indices, train, test, rows, train_rows, content=(add_hashes(rows), None))


def _hash_shards(data: FederatedData, reads_source: bool) -> _Hashes:
    """Hash data that is only available party by party. Of a large population, only a sample is read."""
    is_small = len(data) <= _MAX_GENERATED_PARTIES and not isinstance(data, Stored)
    indices = sample_indices(len(data), len(data) if is_small else _SAMPLED_PARTIES)
    shards = (data.shard(party) for party in indices)
    hashes = _collect(indices, [_hash_shard(shard, reads_source) for shard in shards])
    hashes.central = _digest_separate_test(data)

    if len(indices) < len(data):
        hashes.gap = f"the examples of only {len(indices)} evenly spaced parties are covered"
        if isinstance(data, LazyFederatedData):
            code = CodeDigests()
            code.add("make", data.make)
            hashes.gap += ", and the code that generates them" if code.code else ""
            if any(code.portable.values()):
                hashes.portable = digest(hashes.train.tolist(), hashes.test.tolist(), hashes.central, code.portable)
            hashes.central = (hashes.central, code.code)
        elif isinstance(data, Stored):
            hashes.gap += ", and the number of examples of the others"
            hashes.central = (hashes.central, digest_array(data.sizes))
    elif isinstance(data.shard(0).train, LocalData):
        hashes.gap = "only the number of each party's lazy examples is covered"

    hashes.content = (hashes.content, hashes.central)
    return hashes


def _digest_separate_test(data: FederatedData) -> str | None:
    """Return the digest of the central test set, or None if it is made up of the parties' test sets."""
    if isinstance(data, Columns) or has_pooled_test(data):
        return None
    return digest_examples(data.central_test)


def has_pooled_test(data: FederatedData) -> bool:
    """Return whether the central test set is the concatenation of the parties' test sets, in their order."""
    if isinstance(data, LazyFederatedData):
        return not data.has_predefined_test

    central = data.central_test
    if len(data) > _MAX_GENERATED_PARTIES or isinstance(central, LocalData):
        return False

    tests = [_hash_examples(data.shard(party).test) for party in range(len(data))]
    return np.array_equal(np.concatenate(tests), _hash_examples(central))


def _hash_shard(shard: Shard, reads_source: bool) -> tuple[Hashes, Hashes]:
    train = _hash_examples(shard.train)
    if reads_source and shard.dataset is not None and shard.dataset.has_table:
        table = shard.dataset.raw.get_table()
        train = np.concatenate([train, _hash_cells(table, table.names)])
    return train, _hash_examples(shard.test)


def _hash_tables(plan: Plan, data: Tables) -> _Hashes:
    """Hash the cells that the plan's queries read. A query reads all of a party's rows, so none is a test row."""
    columns = list_queried_columns(plan, data)
    no_rows = np.zeros(0, np.uint64)
    sides = []
    for party in range(len(data)):
        table = data.shard(party).table
        assert table is not None
        sides.append((_hash_cells(table, columns), no_rows))
    return _collect(range(len(data)), sides)


def _hash_cells(table: Table, names: Sequence[str]) -> Hashes:
    """Return a hash of each row's cells in some columns, and of its weight and person."""
    arrays: list[npt.NDArray[Any] | None] = [np.zeros(len(table), np.uint32), table.persons]
    for name in (*names, table.weight):
        if name not in table:  # such as the site's name, which a query reads like a column
            continue

        with suppress(DataError):  # a query that reads this column reports the error
            column = table[name]
            values = np.where(column.valid, column.values, 0)
            if column.categories:  # each party may number them differently
                values = hash_rows([np.array(column.categories)])[values]
            arrays += [values, column.valid]

    return hash_rows(arrays)


def _hash_lazy(data: LocalParties) -> _Hashes:
    """Hash each party's source, and the positions that it holds of it."""
    digests = LazyDigests()
    sources = set()
    sides = []
    for party in range(len(data)):
        dataset = data.get_dataset(party)
        selection = dataset.selection
        source = digests.digest_source(dataset if selection is None else selection.whole)
        sources.add(source)

        source_hash = np.array([int(source, 16)], np.uint64)
        if selection is None:
            sides.append((source_hash, source_hash[:0]))
        else:
            train, test = (mix_bits(rows.astype(np.uint64) + source_hash) for rows in (selection.train, selection.test))
            sides.append((train, test))

    hashes = _collect(range(len(data)), sides)
    hashes.content = sorted(sources)
    hashes.gap = _LAZY_COVERAGE
    if any(digests.sources):
        hashes.portable = digest(sorted(digests.sources), digests.options, list(data.names))
    return hashes
