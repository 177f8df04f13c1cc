"""What a node learns about its data when a run is offered: its shape and size, and whether it suits the plan."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence, Sized
from typing import Any, Final, TypeAlias

import numpy as np
from msgspec import UNSET, UnsetType, structs

from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.examples import LocalData, Shard
from hansa.core.study import Definition, restrict_study
from hansa.core.study.definitions import fold_name
from hansa.core.study.embeddings import collapse_features
from hansa.core.study.faults import find_study_faults
from hansa.core.table import Reading, Table
from hansa.core.table.reading import classify_numeric_columns
from hansa.data import FederatedData
from hansa.data.folds import hold_out
from hansa.data.forms import Tables, convert_form
from hansa.data.neighbours import find_dependence, format_declarations
from hansa.data.readers.detection.record import get_units
from hansa.data.signature.site_schema import omit_levels
from hansa.data.site.binding import Binding
from hansa.data.site.listed_columns import match_columns
from hansa.data.site.preparation import PreparedSite
from hansa.data.site.request import AS_BOUND, DataRequest
from hansa.data.site.sharing import add_constants, describe_shared, explain_omitted_levels, find_omitted_levels
from hansa.deployment.wire.data_shape import (
    NUMBERED_LABELS,
    add_faults,
    add_kinds,
    add_reading,
    add_units,
    shape_of,
    shape_of_reading,
)
from hansa.deployment.wire.definitions import DefinitionFindings
from hansa.deployment.wire.worker_messages import DataUse, Measured, RowCounts
from hansa.deployment.worker.data import output_checks, signatures
from hansa.deployment.worker.data.binding import (
    DECLARED_ONLY,
    REQUEST,
    read_serialized,
)
from hansa.deployment.worker.data.bound_data import BoundData, read_bound_data
from hansa.deployment.worker.data.fingerprints import read_check
from hansa.deployment.worker.data.table_cache import open_feature_cache, open_table_cache
from hansa.deployment.worker.review.definition_review import review_definitions, review_vertical_definitions
from hansa.deployment.worker.review.identifier_review import review_identifiers
from hansa.deployment.worker.review.surveying import add_survey
from hansa.errors import DataError

_Check: TypeAlias = Callable[[Shard, bool], Sequence[Reading]]
"""The argument ``check`` of :func:`measure`."""
_Admit: TypeAlias = Callable[[FederatedData], object]
"""The argument ``admit`` of :func:`measure`."""

_MIN_VALUES_FOR_KIND: Final = 10
"""A column with fewer values looks empty to the hub, which would otherwise learn that somebody has a rare value."""


def measure_serialized(
    table: Mapping[str, Any],
    *,
    check: _Check | None = None,
    admit: _Admit | None = None,
    query_criteria: Sequence[Definition] = (),
    on_read: Callable[[BoundData], object] | None = None,
) -> Measured:
    """Like :func:`measure`, for a serialized binding that may hold :data:`REQUEST` and :data:`DECLARED_ONLY`."""
    return measure(
        read_serialized(table),
        table.get(REQUEST, AS_BOUND),
        declared_only=table.get(DECLARED_ONLY, False),
        check=check,
        entries=table,
        admit=admit,
        query_criteria=query_criteria,
        on_read=on_read,
    )


def measure(
    binding: Binding,
    request: DataRequest = AS_BOUND,
    *,
    declared_only: bool = False,
    check: _Check | None = None,
    entries: Mapping[str, Any] = {},
    admit: _Admit | None = None,
    query_criteria: Sequence[Definition] = (),
    on_read: Callable[[BoundData], object] | None = None,
) -> Measured:
    """Return the properties of the data.

    Args:
        binding, request, entries: as for :func:`.loading.load`.
        declared_only: whether to reject classes and categories that are inferred from the rows.
        check: for a plan with queries, their checks of this party's shard, given ``declared_only``.
        admit: raises if the plan does not support the data's options.
        query_criteria: the ``where`` of its queries.
        on_read: receives the data, so that the caller need not read it again.

    Raises:
        DataError: the data cannot be used; the message is one line.
        MissingExtra: the source needs a library that is not installed.
    """
    bound = read_bound_data(
        binding,
        read_check(entries),
        request,
        keep=True,
        cache=open_table_cache(entries),
        feature_cache=open_feature_cache(entries),
    )
    if on_read is not None:
        on_read(bound)

    version = bound.version or UNSET
    site = bound.site
    data = site.divided
    if admit is not None:
        admit(data)
    hold_out(data, request.held_out, is_whole=False)  # raises now if the plan's fold cannot be held out

    selects_from_table = bool(query_criteria) and data.origin.tables is not None
    definitions = _review_study(site, query_criteria) if request.study or selects_from_table else UNSET

    for_queries = None
    if check is not None:
        for_queries = _measure_for_queries(site, check, declared_only)
        if request.form == "table":
            for_queries = review_identifiers(for_queries, site)
            return structs.replace(_add_absent_columns(for_queries, site), version=version, definitions=definitions)

    if declared_only:
        _require_declarations(data)
    measured = _add_faults(_measure_for_training(site, entries), site, entries)
    measured = _add_column_matches(measured, site)
    if for_queries is not None:
        measured = _combine(measured, for_queries)

    measured = review_identifiers(measured, site)
    return structs.replace(_add_absent_columns(measured, site), version=version, definitions=definitions)


def _add_faults(measured: Measured, site: PreparedSite, entries: Mapping[str, Any]) -> Measured:
    """Return the measurements with the columns that do not suit the plan's expressions, for a training's submitter."""
    study = site.request.study
    if not (study.cohort or study.variables) or site.request.dp_unit:  # the noise would not cover them
        return measured

    table = _find_source_table(site)
    if table is None:
        return measured

    min_people = output_checks.read_min_rows(entries)
    faults = find_study_faults(restrict_study(study, table), table.hide_auxiliary(), min_people=min_people)
    return structs.replace(measured, shape=add_faults(measured.shape, faults))


def _find_source_table(site: PreparedSite) -> Table | None:
    """Return this party's table before the plan's cohort and variables apply; None if its data is no table."""
    party_table = site.find_party_table()
    tables = site.divided.origin.tables
    return party_table if party_table is not None or tables is None else tables(site.index)


def _add_column_matches(measured: Measured, site: PreparedSite) -> Measured:
    """Return the measurements with those of the plan's listed columns that this party has, for the hub to merge."""
    listed = site.request.listed_columns
    table = _find_source_table(site) if listed else None
    if table is None:
        return measured
    return structs.replace(measured, shape=structs.replace(measured.shape, matches=match_columns(listed, table)))


def _add_absent_columns(measured: Measured, site: PreparedSite) -> Measured:
    """Return the measurements with the optional columns that this party lacks, so that the hub notices if all do.

    A vertical party reports the definitions whose columns it lacks instead.
    """
    if site.request.study.is_vertical:
        unapplied = site.list_unapplied()
        return structs.replace(measured, shape=structs.replace(measured.shape, absent=unapplied or UNSET))

    tables = site.divided.origin.tables
    optional_columns = site.request.study.optional_columns
    if tables is None or not optional_columns or site.request.model_signature:  # a finished model can do without them
        return measured

    table = tables(site.index)
    absent = tuple(name for name in optional_columns if table.resolve(name) in table.absent)
    return structs.replace(measured, shape=structs.replace(measured.shape, absent=absent or UNSET))


def _review_study(site: PreparedSite, query_criteria: Sequence[Definition]) -> DefinitionFindings:
    """Return what the plan's definitions do to this party's rows."""
    if site.request.study.is_vertical:
        return review_vertical_definitions(site.request.study, site.find_party_table())

    tables = convert_form(site.divided, "table")
    assert isinstance(tables, Tables)  # reading has rejected a study on any other data

    table = tables.tables(site.index).hide_auxiliary()
    return review_definitions(site.binding.study, table, query_criteria)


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


def _measure_for_training(site: PreparedSite, entries: Mapping[str, Any]) -> Measured:
    """Measure the shape of the data as the run would encode it, and the size of this party's training set."""
    data = site.divided
    request = site.request

    # The noise of a private run does not cover the schema.
    min_people = None if request.dp_unit else output_checks.read_min_rows(entries)
    rare = find_omitted_levels(site, min_people or 1)

    is_encoded = request.form != "table" and not request.surveys and not request.uses_stand_ins
    aligned = signatures.align_to_earlier(data, entries, rare) if is_encoded else data
    mixed_by = find_dependence(aligned, "example", trains=False)

    # A model that exists keeps its features.
    omitted = {} if not rare or signatures.has_earlier(entries) else rare
    aligned = omit_levels(aligned, omitted)
    shape = add_units(shape_of(aligned), get_units(data.recipe))
    unstable_split = data.origin.unstable_split if data.origin.test else ""

    shard = data.shard(site.index)
    train = shard.train
    if isinstance(train, LocalData):
        if request.dp_unit:  # the shape is that of a single example, which no noise covers
            shape = structs.replace(shape, features=())
        rows = len(train) if train.has_size else None
        return Measured(
            shape, train_rows=rows, cohort_people=rows or 0, lazy=True, smallest_batch=_find_smallest_batch(train)
        )

    train_rows = len(train)
    rows = train_rows + len(shard.test)
    people, most_rows = _count_people(shard)

    shared = describe_shared(site.binding, data, aligned, min_people)
    if shared is not None:
        shared = structs.replace(shared, is_float64=request.get_form_of(data) == "float64")
        is_guarded = output_checks.forbids_site_output(entries)
        shared = add_constants(shared, site.binding, data, min_people, is_guarded=is_guarded)

    if request.setup is not None:
        shared = add_survey(shared, site, request.setup, entries)

    columns: Sequence[str] = request.study.features if request.model_signature else data.recipe.get("columns", ())
    columns = collapse_features(columns, dict(request.study.embeddings))
    return Measured(
        shape,
        mixed_by=mixed_by,
        unstable_split=unstable_split,
        train_rows=train_rows,
        labelled=data.example.labelled,
        shared=shared or UNSET,
        warnings=explain_omitted_levels(omitted),
        use=DataUse(tuple(columns or data.features), rows),
        people=people,
        most_rows=most_rows,
        cohort_people=min(people or rows, _count_effective_people(site)),
    )


def _count_effective_people(site: PreparedSite) -> int:
    """Return the number of people on whom training rests, if the plan's weights or split could narrow it to a few.

    This is Kish's effective sample size, (sum of w)^2 / (sum of w^2), of each person's total weight w.
    """
    chosen = dict(site.binding.study.options).keys() | site.request.split.keys()
    if chosen.isdisjoint({"weight", "exposure", "split_by", "test"}):
        return sys.maxsize

    train = site.divided.shard(site.index).train
    weights = np.bincount(np.arange(len(train)) if train.persons is None else train.persons, train.weights)
    return round(float(weights.sum() ** 2 / (weights**2).sum())) if weights.any() else 0


def _require_declarations(data: FederatedData) -> None:
    """Reject data whose classes or categories were inferred from its rows."""
    declarations = format_declarations(data)
    if declarations:
        raise DataError(
            "the privacy budget does not cover classes and categories that are inferred from the rows; declare every"
            f" possible value in the binding (codebook goes into its options). The rows hold:\n{declarations}"
        )


def _measure_for_queries(site: PreparedSite, check: _Check, declared_only: bool) -> Measured:
    """Measure the columns that the queries read, after ``check`` has found that they can be answered."""
    binding = site.binding
    data = convert_form(site.divided, "table")
    shard = site.get_query_shard()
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
        source = data.origin.tables(site.index)
        kinds = classify_numeric_columns(source, source_columns, min_values=_MIN_VALUES_FOR_KIND)
        shape = add_kinds(shape, kinds)

    if shard.table is not None:
        table = shard.table
        stored = {
            name: table.resolve(name) if table.resolve(name) in table else table.target for name in reading.orders
        }
        labelled = [name for name, column in stored.items() if column in table and table[column].shows_labels]
        shape = add_faults(shape, [(name, NUMBERED_LABELS) for name in labelled])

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
        return RowCounts(rows, cohort_people=rows or 0, lazy=True, smallest_batch=_find_smallest_batch(train))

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
