"""What a node learns about its data when a run is offered: its shape and size, and whether it suits the plan."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence, Sized
from typing import Any, Final, TypeAlias

import numpy as np
from msgspec import UNSET, UnsetType, convert, structs

from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.examples import LocalData, Shard
from hansa.core.study.definitions import fold_name
from hansa.core.table import Reading
from hansa.core.table.reading import classify_numeric_columns
from hansa.data import FederatedData
from hansa.data.folds import hold_out
from hansa.data.forms import Form, Tables, convert_form, require_form
from hansa.data.neighbours import find_dependence, format_declarations
from hansa.data.readers.detection.record import get_units
from hansa.deployment.wire.data_shape import add_kinds, add_reading, add_units, shape_of, shape_of_reading
from hansa.deployment.wire.definitions import Comparison, DefinitionFindings
from hansa.deployment.wire.worker_messages import DataUse, Measured, RowCounts
from hansa.deployment.worker import schema_sharing, signatures
from hansa.deployment.worker.binding import (
    COMPARISON,
    DECLARED_ONLY,
    FORM,
    HELD_OUT,
    LAZY_FORM,
    SCREEN,
    Binding,
    read_serialized,
)
from hansa.deployment.worker.bound_data import read_bound_data
from hansa.deployment.worker.definition_review import review_definitions
from hansa.deployment.worker.fingerprints import read_check
from hansa.deployment.worker.source_reading import get_own_shard, get_party_index
from hansa.errors import DataError

_Check: TypeAlias = Callable[[Shard, bool], Sequence[Reading]]
"""The argument ``check`` of :func:`measure`."""
_Admit: TypeAlias = Callable[[FederatedData], object]
"""The argument ``admit`` of :func:`measure`."""

_MIN_VALUES_FOR_KIND: Final = 10
"""A column with fewer values looks empty to the hub, which would otherwise learn that somebody has a rare value."""


def measure_serialized(
    table: Mapping[str, Any], *, check: _Check | None = None, admit: _Admit | None = None
) -> Measured:
    """Like :func:`measure`, for a serialized binding that may hold :data:`SCREEN` and :data:`DECLARED_ONLY`."""
    return measure(
        read_serialized(table),
        screen=table.get(SCREEN, ""),
        declared_only=table.get(DECLARED_ONLY, False),
        lazy=table.get(LAZY_FORM, ""),
        form=table.get(FORM, "features"),
        check=check,
        entries=table,
        admit=admit,
    )


def measure(
    binding: Binding,
    *,
    screen: str = "",
    declared_only: bool = False,
    lazy: str = "",
    form: Form = "features",
    check: _Check | None = None,
    entries: Mapping[str, Any] = {},
    admit: _Admit | None = None,
) -> Measured:
    """Return the properties of the data.

    Args:
        binding, screen, lazy, form, entries: as for :func:`.loading.load`.
        declared_only: whether to reject classes and categories that are inferred from the rows.
        check: for a plan with queries, their checks of this party's shard, given ``declared_only``.
        admit: raises if the plan does not support the data's options.

    Raises:
        DataError: the data cannot be used; the message is one line.
        MissingExtra: the source needs a library that is not installed.
    """
    bound = read_bound_data(binding, read_check(entries), screen=screen, lazy=lazy, form=form, keep=True)
    version = bound.version or UNSET
    data = bound.federated
    require_form(data, form)
    if admit is not None:
        admit(data)
    hold_out(data, entries.get(HELD_OUT), is_whole=False)  # raises now if the plan's fold cannot be held out

    definitions = _review_study(binding, data, entries) if binding.study else UNSET

    for_queries = None
    if check is not None:
        for_queries = _measure_for_queries(binding, convert_form(data, "table"), check, declared_only)
        if form == "table":
            return structs.replace(for_queries, version=version, definitions=definitions)

    if declared_only:
        _require_declarations(data)
    measured = _measure_for_training(binding, data, screen, form, entries)
    if for_queries is not None:
        measured = _combine(measured, for_queries)
    return structs.replace(measured, version=version, definitions=definitions)


def _review_study(binding: Binding, data: FederatedData, entries: Mapping[str, Any]) -> DefinitionFindings:
    """Return what the plan's definitions do to this party's rows."""
    tables = convert_form(data, "table")
    assert isinstance(tables, Tables)  # reading has rejected a study on any other data

    table = tables.tables(get_party_index(binding, tables)).hide_auxiliary()
    return review_definitions(binding.study, table, convert(entries.get(COMPARISON, {}), Comparison))


def _combine(for_training: Measured, for_queries: Measured) -> Measured:
    """Return the measurements for a plan that both trains and queries."""
    assert for_training.use and for_queries.use  # the queries' checks have rejected lazy data

    # The rows and people are those of the table, because a query also reads the rows that training drops.
    return structs.replace(
        for_training,
        shape=add_reading(for_training.shape, for_queries.shape),
        use=structs.replace(for_queries.use, columns=for_training.use.columns),
        people=for_queries.people,
        most_rows=for_queries.most_rows,
    )


def _measure_for_training(
    binding: Binding, data: FederatedData, screen: str, form: Form, entries: Mapping[str, Any]
) -> Measured:
    """Measure the shape of the data as the run would encode it, and the size of this party's training set."""
    aligned = data if form == "table" else signatures.align_to_earlier(data, entries)
    mixed_by = find_dependence(aligned, "example", trains=False)
    shape = add_units(shape_of(aligned), get_units(data.recipe))
    unstable_split = data.origin.unstable_split if data.origin.test else ""

    train = data.shard(get_party_index(binding, data)).train
    if isinstance(train, LocalData):
        if screen:  # the shape is that of a single example, which no noise covers
            shape = structs.replace(shape, features=())
        rows = len(train) if train.has_size else None
        return Measured(shape, train_rows=rows, lazy=True, smallest_batch=_find_smallest_batch(train))

    train_rows = len(train)
    shard = get_own_shard(binding, data)
    rows = train_rows + len(shard.test)
    people, most_rows = _count_people(shard)

    shared = schema_sharing.describe_shared(binding, data, aligned, entries, under_dp=bool(screen))
    if shared is not None:
        shared = structs.replace(shared, is_float64=form == "float64")

    return Measured(
        shape,
        mixed_by=mixed_by,
        unstable_split=unstable_split,
        train_rows=train_rows,
        labelled=data.example.labelled,
        shared=shared or UNSET,
        use=DataUse(tuple(data.recipe.get("columns", data.features)), rows),
        people=people,
        most_rows=most_rows,
        cohort_people=people or rows,
    )


def _require_declarations(data: FederatedData) -> None:
    """Reject data whose classes or categories were inferred from its rows."""
    declarations = format_declarations(data)
    if declarations:
        raise DataError(
            "the privacy budget does not cover classes and categories that are inferred from the rows; declare every"
            f" possible value in the binding (codebook goes into its options). The rows hold:\n{declarations}"
        )


def _measure_for_queries(binding: Binding, data: FederatedData, check: _Check, declared_only: bool) -> Measured:
    """Measure the columns that the queries read, after ``check`` has found that they can be answered."""
    shard = get_own_shard(binding, data)
    readings = check(shard, declared_only)
    reading = Reading.merge(readings)

    # A criterion or a variable depends on the unit of a column as much as a query that reads the column itself.
    columns_read = set(map(fold_name, [*reading.columns, *binding.study.columns]))
    units = {name: unit for name, unit in get_units(data.recipe).items() if fold_name(name) in columns_read}
    shape = add_units(shape_of_reading(reading), units)

    # The hub sees which columns have a kind. That depends on the rows, so nothing is sent under DP. It is taken from the
    # whole table, because the plan's definitions could single out a row.
    if data.origin.tables is not None and not declared_only:
        source_columns = [name for name in reading.columns if binding.study.find_variable(name) is None]
        source = data.origin.tables(get_party_index(binding, data))
        kinds = classify_numeric_columns(source, source_columns, min_values=_MIN_VALUES_FOR_KIND)
        shape = add_kinds(shape, kinds)

    if shard.table is None:
        rows = len(shard.train)
        mixed_by = find_dependence(data, "example", trains=False)
    else:
        rows = len(shard.table)
        mixed_by = ""

    people, most_rows = _count_people(shard)
    columns_by_query = tuple(tuple(sorted(each.columns)) for each in readings)
    use = DataUse(tuple(sorted(reading.columns)), rows, columns_by_query)
    return Measured(shape, mixed_by=mixed_by, train_rows=rows, use=use, people=people, most_rows=most_rows)


def count_rows(shard: Shard) -> RowCounts:
    """Return what the policy's floors need to know of the shard that a program is about to use."""
    train = shard.train
    if isinstance(train, LocalData):
        rows = len(train) if train.has_size else None
        return RowCounts(rows, lazy=True, smallest_batch=_find_smallest_batch(train))

    people, most_rows = _count_people(shard)
    cohort_people = people or len(train) + len(shard.test)
    return RowCounts(len(train), labelled=train.labelled, most_rows=most_rows, cohort_people=cohort_people)


def _count_people(shard: Shard) -> tuple[int, int]:
    """Return the number of people in a shard and a bound on the rows of one; zeros if it has no ``person`` column."""
    sources = [shard.train.persons, shard.test.persons] if shard.table is None else [shard.table.persons]
    parts = [persons for persons in sources if persons is not None]
    if not parts:
        return 0, 0

    # The rows without an identifier may all belong to the person who already has the most.
    rows_per_person = np.bincount(np.concatenate(parts), minlength=UNIDENTIFIED + 1)
    most_rows = rows_per_person[UNIDENTIFIED] + rows_per_person[UNIDENTIFIED + 1 :].max(initial=0)
    return int(np.count_nonzero(rows_per_person)), int(most_rows)


def _find_smallest_batch(train: LocalData) -> int | UnsetType:
    """Return :attr:`Measured.smallest_batch`. It is known for a map-style torch dataset, and a standard loader of one."""
    if not (train.has_loader and train.has_size):
        return UNSET

    source = train.open()
    torch_data = sys.modules.get("torch.utils.data")  # if it is not imported, the source cannot be one of its objects
    if torch_data is None or isinstance(getattr(source, "dataset", source), torch_data.IterableDataset):
        return UNSET
    if isinstance(source, torch_data.Dataset):
        return 0
    if not isinstance(source, torch_data.DataLoader):
        return UNSET

    batches = source.batch_sampler
    if type(batches) is not torch_data.BatchSampler or not isinstance(batches.sampler, Sized):
        return UNSET

    last_batch_size = 0 if batches.drop_last else len(batches.sampler) % batches.batch_size
    return int(last_batch_size or batches.batch_size)
