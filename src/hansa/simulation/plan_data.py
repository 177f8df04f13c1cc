"""Loading and partitioning of the data that a plan's ``[data]`` table describes."""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from hansa.config.plan_files import locate_options, locate_source
from hansa.config.source_strings import Source
from hansa.core import fitted_steps
from hansa.core.capabilities import get_learner_facts
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.core.examples import Examples, Shard, require_independent_rows
from hansa.core.protocol import get_protocol_facts
from hansa.core.row_keys import NO_SPLIT_KEY, SITE_AND_CONTENT
from hansa.core.study import Study
from hansa.core.study.definitions import fold_name
from hansa.core.table import Reading, Table
from hansa.core.table.reading import classify_numeric_columns
from hansa.data import ByColumn, Columns, Dataset, FederatedData, from_parties
from hansa.data.codebook import add_plan_codebook
from hansa.data.forms import (
    Tables,
    adapt_to_query,
    add_partition_keys,
    add_plan_study,
    check_shard,
    choose_form,
    convert_form,
    prepare_for,
    select_study,
)
from hansa.data.lazy.choice import reads_lazily, require_arrays
from hansa.data.lazy.deferred import DeferredParties
from hansa.data.lazy.parties import LocalDataset, LocalParties
from hansa.data.neighbours import (
    find_dependence,
    format_codebook_key,
    format_declarations,
    require_independent_clients,
)
from hansa.data.raw import Address, SeparateTables
from hansa.data.read_context import FOR_QUERY, WITHOUT_DP, ReadContext
from hansa.data.read_report import Loaded, ReadReport
from hansa.data.readers import parquet_streaming
from hansa.data.readers.detection.record import get_formats, require_common_units
from hansa.data.site.group_persons import count_groups_as_persons
from hansa.data.site.listed_columns import ListedColumn, explain_unmatched, match_columns
from hansa.data.site.plan_source import use_pinned_tokenizer
from hansa.data.site.preparation import split_and_convert
from hansa.data.site.reading import adapt_to_survey
from hansa.data.site.request import DataRequest
from hansa.data.sources import list_addresses, load_one, load_party, load_source
from hansa.data.standardization import PooledMomentsWarning
from hansa.errors import ConfigError, DataError, nearest
from hansa.plan import DataSpec, Plan
from hansa.plan.data_spec import parse_role_sources
from hansa.plan.plan import pin_checkpoints
from hansa.plan.preparation import AUTO, MODEL_SETTINGS, get_stated_options, is_vertical
from hansa.plan.queries import trains_and_queries
from hansa.simulation.settings import Simulation

BY_PERSON: Final = "person"
"""What a manifest records as ``split_by`` if the split has kept each person's rows together."""
MAX_SITES: Final = 100
"""A simulation of more parties is no rehearsal. Such populations come from one source, so their parties have the same columns."""


def load_role_data(plan: Plan) -> FederatedData | Mapping[str, FederatedData]:
    """Load a plan's data, keyed by role if the ``[data]`` table has ``roles``.

    Raises:
        ConfigError: see :func:`load_data`.
    """
    if plan.data is None or not plan.data.roles:
        return load_data(plan)

    loaded = {}
    for role, sources in plan.data.roles.items():
        tables = {
            party: read_source(plan, source, plan.data.options, WITHOUT_DP, read=load_one, role=role).data
            for party, source in parse_role_sources(role, sources).items()
        }
        loaded[role] = Columns(tables)
        loaded[role].spec = plan.data

    return loaded


def is_plan_data(plan: Plan, data: object) -> bool:
    """Return whether ``data``, of one role or by role, was loaded from the plan's ``[data]`` table."""
    parts = data.values() if isinstance(data, Mapping) else [data]
    specs = [part.spec if isinstance(part, FederatedData) else None for part in parts]
    return all(spec == plan.data for spec in specs)


def load_data(plan: Plan, scratch: Path | None = None) -> FederatedData:
    """Load the source named in a plan's ``[data]`` table and partition it among the parties.

    Args:
        plan: the plan.
        scratch: a new file in which to memory-map the features of a numeric Parquet table, to keep them out of RAM.

    Raises:
        ConfigError: the plan has no ``[data]`` table, the data is invalid, or it is specified per role.
    """
    plan = pin_checkpoints(plan)
    with ExitStack() as stack:
        if get_protocol_facts(plan.protocol).fleet.ships_preprocessing:  # with the sample's moments
            stack.enter_context(warnings.catch_warnings(action="ignore", category=PooledMomentsWarning))
        data = _read_data(plan, scratch)

    data.spec = plan.data
    return data


def has_site_tables(data: FederatedData) -> bool:
    """Return whether each of a few parties has a table that no random partition has made, as nodes would."""
    partition = data.origin.partition
    is_drawn = partition is not None and partition.is_drawn

    # Arrays can be viewed as tables too, but no table source has read them.
    origin = data.origin
    was_read = bool(origin.addresses or origin.read_again or origin.study)
    return was_read and origin.tables is not None and not is_drawn and len(data) <= MAX_SITES


def count_parties(plan: Plan) -> int | None:
    """Return the number of parties in a plan's ``[data]``, which is loaded unless it states them; None without the table."""
    if plan.data is None:
        return None
    return plan.data.population or len(load_data(plan))


def resolve_for_own_data(plan: Plan) -> Plan:
    """Return the plan for the parties of its ``[data]`` table; see :meth:`~hansa.plan.Plan.for_parties`."""
    return plan.for_parties(count_parties(plan)) if plan.shares else plan


def _read_data(plan: Plan, scratch: Path | None) -> FederatedData:
    """Read and partition the plan's source; see :func:`load_data`."""
    spec = plan.data
    if spec is None:
        raise ConfigError(
            'the plan has no [data] table; to simulate it, add one with sample tables, as in source = "csv:sites/*.csv"'
        )
    if spec.roles:
        raise ConfigError("this operation needs a single [data] source, but the plan specifies its data by role")

    addresses = _list_site_addresses(spec)
    resolved = {name: _resolve_paths(plan, address) for name, address in addresses.items()}
    if not spec.sites and spec.partition is None and spec.parties is None:
        resolved = list_addresses(*_resolve_paths(plan, Address(spec.parsed_source, spec.options)))
    if "" not in resolved and can_rehearse(plan, resolved):
        return _read_sites(plan, resolved, spec.test, spec.seed, NEW_NODE_CHECKER.min_rows)
    if plan.awaits_codebook:
        from hansa.simulation.private_setup import read_after_setup  # it imports cryptography

        read = partial(_read_data, scratch=scratch)
        return read_after_setup(plan, _read_for_survey(plan, spec, addresses), read, NEW_NODE_CHECKER.min_rows)
    if spec.sites:
        return _load_sites(plan, spec, addresses)
    if spec.partition and spec.parsed_source.scheme in ("folder", "site") and DataRequest.of(plan).passes_path:
        from hansa.data.shares.division import divide_among_programs  # other simulations start faster without it

        address = _resolve_paths(plan, Address(spec.parsed_source, spec.options))
        return divide_among_programs(address, spec.partition, spec.parties, spec.seed)

    if choose_form(plan) == "table":
        context = adapt_to_query(WITHOUT_DP, spec.parsed_source, spec.partition, prefers_features=scratch is not None)
        source, report = read_source(plan, spec.parsed_source, spec.options, context)
        if report.skipped_features:
            source = add_partition_keys(source, spec.partition)
    else:
        source = read_source(plan, spec.parsed_source, spec.options, WITHOUT_DP, scratch).data
    return _partition_source(source, spec)


def _read_for_survey(
    plan: Plan, spec: DataSpec, addresses: Mapping[str, Address]
) -> Iterator[tuple[str, FederatedData, int]]:
    """Yield each party of a source that the simulation divides, as a private setup reads it."""
    if addresses:
        raise ConfigError(
            f"a private setup simulates at most {MAX_SITES} sites' own tables; give the plan a [codebook]"
        )

    request = DataRequest.of(plan)
    source = read_source(plan, spec.parsed_source, spec.options, adapt_to_survey(WITHOUT_DP, request)).data
    data = count_groups_as_persons(_partition_source(source, spec), request, warns=False)
    for index, name in enumerate(data.names):
        yield name, data, index


def complete_setup(plan: Plan, data: FederatedData) -> tuple[Plan, FederatedData]:
    """Return the plan and the data with the codebook of the plan's private setup, which runs now unless it already has.

    Raises:
        ConfigError: the data cannot be read again.
    """
    if not plan.awaits_codebook:
        return plan, data

    from hansa.simulation.private_setup import adopt_codebook  # it imports cryptography

    adopted = adopt_codebook(plan, data)
    if not adopted.awaits_codebook:
        return adopted, data

    origin = data.origin
    spec = data.spec
    if can_rehearse(plan, origin.addresses) and list(origin.addresses) == list(data.names):
        data = _read_sites(plan, origin.addresses, origin.test, origin.seed, NEW_NODE_CHECKER.min_rows)
    elif plan.data is not None and is_plan_data(plan, data):
        data = load_data(plan)
    else:
        raise ConfigError(
            "the plan learns its codebook, but these data are already encoded; pass each site's own table, name the source"
            " in the plan's [data], or complete its [codebook]"
        )

    data.spec = spec
    return adopt_codebook(plan, data), data


def _partition_source(source: Dataset | LocalDataset | FederatedData, spec: DataSpec) -> FederatedData:
    """Divide a source among the parties: by the plan's partitioner, or else as the source itself defines them."""
    if isinstance(source, FederatedData):
        if spec.partition is not None or spec.parties is not None:
            raise ConfigError(f"[data] {spec.source} is already partitioned; remove partition and parties")
        return source

    partitioner = spec.partition
    if not partitioner and isinstance(source, Dataset) and source.party:
        partitioner = ByColumn(source.party)
    if partitioner:
        return source.partition(partitioner, parties=spec.parties, seed=spec.seed, test=spec.test)

    if isinstance(source, LocalDataset):
        if not source.train.has_loader and spec.parties:
            # The parties' own code partitions the data, as a Flower app does by its partition-id.
            return LocalParties({f"client-{index}": source for index in range(spec.parties)})
        raise ConfigError(
            '[data] names no sites; give each its own options, as in sites.north = { path = "north" }, or add for'
            ' example partition = "iid" and parties = 4'
        )

    message = '[data] has no partition; add for example partition = "iid"'
    if spec.parties is None:
        message += ", parties = 4"
    raise ConfigError(message)


def _list_site_addresses(spec: DataSpec) -> dict[str, Address]:
    """Return the source and the options of each party in ``[data.sites]``."""
    source = spec.parsed_source
    addresses = {}
    for name, party_options in spec.sites.items():
        options = {**spec.options, **party_options}

        # For these two schemes the location names code, which receives `path` as an ordinary option.
        path = source.location if source.scheme in ("loader", "python") else options.pop("path", source.location)
        addresses[name] = Address(source.with_site_path(path), options)
    return addresses


def _load_sites(plan: Plan, spec: DataSpec, addresses: Mapping[str, Address]) -> FederatedData:
    """Read each party's source, and federate them as :func:`~hansa.data.from_parties` does."""
    scheme = spec.parsed_source.written_scheme

    # As at a node, a script gets only the path of a folder.
    if scheme == "folder" and DataRequest.of(plan).passes_path:
        scheme = "site"
        addresses = {name: Address(Source(scheme, address.source.location), {}) for name, address in addresses.items()}

    # A folder stays lazy, so no later step could screen its images as a node does.
    is_screened = scheme == "folder" and plan.dp_unit == "example" and not plan.embeddings
    for_training = ReadContext.for_unit("example") if is_screened else WITHOUT_DP

    parties = {}
    for name, (source, options) in addresses.items():
        context = adapt_to_query(WITHOUT_DP, source, None) if choose_form(plan) == "table" else for_training
        parties[name] = read_source(plan, source, options, context, read=load_party).data

    if scheme in ("loader", "site"):  # as hs.data.local: the parties' code runs only at the parties
        return LocalParties(parties)
    return from_parties(parties, seed=spec.seed, test=spec.test)


def can_rehearse(plan: Plan, addresses: Mapping[str, Address]) -> bool:
    """Return whether a plan is for nodes and horizontal, and these are a few sites' own tables."""
    sources = [address.source for address in addresses.values() if isinstance(address.source, Source)]
    are_tables = all(source.is_table for source in sources)
    is_for_nodes = not is_vertical(plan.protocol) and not plan.protocol.terms().has_devices
    return is_for_nodes and are_tables and 0 < len(addresses) <= MAX_SITES


def prepare_sites(plan: Plan, data: FederatedData, min_rows: int | None = None) -> FederatedData:
    """Return data that came from sites' own tables as their nodes would prepare it, and any other data unchanged.

    Args:
        plan: the plan.
        data: the parties' data. It is read again unless it was prepared in the same way.
        min_rows: the number of people who must hold a level for a site to name it; None keeps the data's.

    Raises:
        DataError: the data was loaded with a study, which reading it again for this plan would lose.
    """
    # A study with options is that of a plan for which the data has been prepared, and not the user's own.
    if data.origin.study and not data.origin.study.options and not plan.study:
        raise DataError(
            "the data was loaded with a study, but the plan has none; give the plan the same study cohort and variables,"
            " or load the data without study="
        )

    plan, data = complete_setup(plan, data)
    origin = data.origin
    if not can_rehearse(plan, origin.addresses) or list(origin.addresses) != list(data.names):
        return data

    if min_rows is None:
        min_rows = origin.prepared_for[-1] if origin.prepared_for else NEW_NODE_CHECKER.min_rows
    if origin.prepared_for == (DataRequest.of(plan), plan.codebook, min_rows):
        return data

    prepared = _read_sites(plan, origin.addresses, origin.test, origin.seed, min_rows)
    prepared.spec = data.spec
    if plan.learned_codebook is not None:
        prepared.origin = replace(prepared.origin, learned=origin.learned)
    return prepared


def _read_sites(plan: Plan, addresses: Mapping[str, Address], test: float, seed: int, min_rows: int) -> FederatedData:
    from hansa.simulation.site_tables import read_sites  # other simulations start faster without a node's modules

    return read_sites(plan, addresses, test, seed, min_rows)


def prepare_data(plan: Plan, data: FederatedData) -> FederatedData:
    """Return ``data`` with the rows, the split and the form that the plan reads. The function is idempotent."""
    if isinstance(data, DeferredParties):
        data = data.lazy if reads_lazily(plan, data.prefers_arrays) else data.arrays

    request = DataRequest.of(plan)
    data = prepare_sites(plan, data) if request.form == "table" else apply_study(plan, data)
    if request.form == "table":
        return _convert_for_queries(plan, data)

    _require_common_dates(plan, data, data.features)
    return split_and_convert(data, request)


def apply_study(plan: Plan, data: FederatedData) -> FederatedData:
    """Return data whose features follow the plan's cohort, variables and modelling options.

    Raises:
        DataError: the plan prepares a table, but the data is none, or no party has a column that the plan names.
    """
    data = prepare_sites(plan, data)
    data = prepare_for(data, _choose_study(plan, data), WITHOUT_DP)
    _require_optional_columns(plan, data)
    if is_vertical(plan.protocol):  # `prepare_roles` has checked the options, since it sees all parties
        return data

    stated = _list_stated_preparation(plan)
    if stated and not data.origin.study.options:
        raise DataError(f"[preparation] {stated[0]} needs a table source, such as csv: or a data frame; remove it")

    listed = DataRequest.of(plan).listed_columns
    if listed and data.origin.tables is not None:
        _require_listed_columns([(listed, data.origin.tables(site)) for site in range(min(len(data), MAX_SITES))])
    return data


def _list_stated_preparation(plan: Plan) -> list[str]:
    """Return the settings of ``[preparation]`` that only the reader of a table can carry out."""
    unchanged = {"standardize": "none", "missing": "error", "split_key": NO_SPLIT_KEY}  # these suit any data
    return [
        option
        for option, value in plan.preparation.items()
        if value not in (AUTO, SITE_AND_CONTENT, unchanged.get(option)) and option not in MODEL_SETTINGS
    ]


def prepare_roles(plan: Plan, role_data: Mapping[str, FederatedData]) -> dict[str, FederatedData]:
    """Return the data of a vertical plan's roles, each with its modelling options, and any other data unchanged."""
    prepared = dict(role_data)
    sites = []
    for role, data in role_data.items():
        if isinstance(data, Columns) and is_vertical(plan.protocol):
            request = DataRequest.of(plan, role)
            prepared[role] = prepare_for(data, request.study, WITHOUT_DP)
            if request.listed_columns:
                sources = [data.table(party).raw for party in range(len(data))]
                sites += [(request.listed_columns, raw.get_table()) for raw in sources if raw.has_table]

    _require_listed_columns(sites)
    return prepared


def _require_listed_columns(sites: Sequence[tuple[Sequence[ListedColumn], Table]]) -> None:
    """Merge the sites' reports as a hub does, given the columns that the plan lists for each site, and its table."""
    reports = [match_columns(listed, table) for listed, table in sites]
    reason = explain_unmatched(reports, {name for _, table in sites for name in table.names})
    if reason:
        raise DataError(reason)


def _choose_study(plan: Plan, data: FederatedData) -> Study:
    """Return the plan's study, with its modelling options unless the data comes from no table."""
    is_table = data.origin.read_again is not None or data.origin.study.options
    return DataRequest.of(plan).study if is_table else plan.study


def _convert_for_queries(plan: Plan, data: FederatedData) -> FederatedData:
    """Return ``data`` in the form ``table``, with the plan's cohort and variables."""
    data = prepare_sites(plan, data)
    if plan.optional_columns:
        data = _read_optional_columns(plan, data)
    return select_study(convert_form(data, "table"), _choose_study(plan, data))


def _read_optional_columns(plan: Plan, data: FederatedData) -> FederatedData:
    """Return data whose tables have the plan's optional columns. Tables that were read without the plan may not."""
    tables = data.origin.tables
    if tables is None:
        return data

    first_tables = map(tables, range(min(len(data), MAX_SITES)))
    if any(table.resolve(name) not in table for table in first_tables for name in plan.optional_columns):
        data = prepare_for(data, plan.study, FOR_QUERY) if data.origin.read_again else data

    _require_optional_columns(plan, data)
    return data


def _require_optional_columns(plan: Plan, data: FederatedData) -> None:
    """Check that some party has each optional column, as a hub does, because the name is probably misspelled otherwise."""
    tables = data.origin.tables
    if tables is None:
        return

    for name in plan.optional_columns:
        if all(table.resolve(name) in table.absent for table in map(tables, range(len(data)))):
            first_tables = map(tables, range(min(len(data), MAX_SITES)))
            stored = {column for table in first_tables for column in table.names if column not in table.absent}
            raise DataError(f"[optional_columns] no site has the column '{name}'; {nearest(name, sorted(stored))}")


def select_query_data(plan: Plan, role_data: Mapping[str, FederatedData]) -> dict[str, FederatedData]:
    """Return each role's data in the form ``table`` if the plan needs that beside its learner's form; else nothing."""
    if not trains_and_queries(plan):
        return {}
    return {role: _convert_for_queries(plan, data) for role, data in role_data.items()}


def check_query_data(plan: Plan, data: FederatedData) -> None:
    """Check that the parties can answer the plan's queries, as each node does before it accepts a run.

    Raises:
        HansaError: one cannot.
    """
    readings = [reading for _, reading in list_readings(plan, data)]
    require_common_units(data.recipe, sorted({*Reading.merge(readings).columns, *plan.study.columns}))
    _require_common_dates(plan, data, Reading.merge(readings).columns)

    for party, reading in enumerate(readings):
        first = readings[0]
        where = f"sites '{data.names[0]}' and '{data.names[party]}'"
        if reading.weighted != first.weighted:
            raise DataError(f"only one of the {where} has weights; set weight= for all sites or for none")

        for name in sorted(reading.orders.keys() | first.orders.keys()):
            orders = (reading.orders.get(name), first.orders.get(name))
            if orders[0] != orders[1] and ("@site",) in orders:
                raise DataError(
                    f"only one of the {where} has a column '{name}'; write '@site' for the site's name, or rename the column"
                )
            if orders[0] != orders[1]:
                raise DataError(
                    f"the {where} number the categories of '{name}' differently; list them in one codebook, or query"
                    f" '{name}=CATEGORY'"
                )


def _require_common_dates(plan: Plan, data: FederatedData, names: Iterable[str]) -> None:
    """Check that none of the named columns holds dates at one party and numbers at another.

    Raises:
        DataError: one does.
    """
    tables = data.origin.tables
    are_separate = isinstance(tables, SeparateTables) or data.origin.prepared_for is not None
    if tables is None or not are_separate:  # the reader has compared the files of a single source
        return

    dates = {fold_name(name) for name, column in get_formats(data.recipe).items() if column.dates}
    suspects = sorted(name for name in names if fold_name(name) in dates and plan.study.find_variable(name) is None)
    if not suspects:
        return

    parties_by_kind = defaultdict[str, dict[str, str]](dict)
    for party in range(min(len(data), MAX_SITES)):
        for name, kind in classify_numeric_columns(tables(party), suspects).items():
            parties_by_kind[name].setdefault(kind, data.names[party])

    for name, parties in parties_by_kind.items():
        if len(parties) > 1:
            raise DataError(
                f"column '{name}' holds dates at site '{parties['dates']}', but numbers at site '{parties['numbers']}';"
                " export it as dates, or convert it in that site's column mapping. Excel's serial numbers become dates"
                f" with DATE '1899-12-30' + {name}"
            )


def list_readings(plan: Plan, data: FederatedData) -> Iterator[tuple[Shard, Reading]]:
    """Yield the shard of each of the first parties, with how the plan's queries read its columns."""
    if trains_and_queries(plan):
        data = _convert_for_queries(plan, data)

    for party in range(min(len(data), MAX_SITES)):
        shard = data.shard(party)
        try:
            yield shard, check_shard(plan, shard)
        except DataError as error:
            if party == 0:
                raise error from None
            raise DataError(f"site '{data.names[party]}': {error}") from None


def list_queried_columns(plan: Plan, data: FederatedData) -> list[str]:
    """Return the names of the columns that the plan's queries read, sorted."""
    return sorted({name for _, reading in list_readings(plan, data) for name in reading.columns})


def split_for_audit(plan: Plan, data: FederatedData) -> FederatedData:
    """Return the array form of ``data`` with the plan's split, since an audit reads and alters individual examples.

    Raises:
        ConfigError: the data has no array form.
    """
    data = data.as_arrays()
    require_arrays("an audit", data.example)
    return split_and_convert(apply_study(plan, data), replace(DataRequest.of(plan), form="features"))


def require_stable_preprocessing(plan: Plan, data: FederatedData) -> None:
    """Check that neighbouring tables give neighbouring training sets, if the plan claims differential privacy.

    Raises:
        ConfigError: one row or client can change the examples of others.
    """
    if isinstance(data, Tables):  # a query reads no preprocessed feature, and checks inferred categories itself
        return

    trains = "learner" in plan.protocol.uses

    counts_classes = trains and get_learner_facts(plan.learner).infers_classes

    step = find_dependence(data, plan.dp_unit, trains=trains, counts_classes=counts_classes)
    try:
        if plan.hides_rows:
            require_independent_rows(step)
        else:
            require_independent_clients(step)
    except ConfigError as error:
        can_be_declared = f" {fitted_steps.INFERRED_FROM} " in step
        if not can_be_declared:
            raise

        target = _find_target_column(plan)
        settings = format_declarations(data, format_codebook_key(target) if target else "classes")
        raise ConfigError(f"{error}. If these lists are public, declare them:\n{settings}") from None


def _find_target_column(plan: Plan) -> str:
    """Return the target column of the plan's table, or an empty string if its data are no table."""
    if plan.data is None or not plan.data.parsed_source.is_table:
        return ""

    return plan.target or str(get_stated_options(plan).get("target", ""))


def read_shared_examples(plan: Plan, settings: Simulation) -> dict[str, Examples | None]:
    """Return the examples that the settings ``server`` and ``public`` name; None for one that is unset."""
    examples: dict[str, Examples | None] = {"server": None, "public": None}
    if settings.server:
        examples["server"] = load_one(Source.parse(settings.server), {}, WITHOUT_DP).data.all_rows
    if settings.public:
        context = replace(WITHOUT_DP, allows_unlabelled=True)
        examples["public"] = read_source(plan, Source.parse(settings.public), {}, context, read=load_one).data.all_rows
    return examples


def read_source(
    plan: Plan,
    source: Source,
    options: Mapping[str, Any],
    context: ReadContext,
    scratch: Path | None = None,
    read: Callable[[Source, Mapping[str, Any], ReadContext], Loaded[Any]] = load_source,
    *,
    role: str = "",
) -> Loaded[Any]:
    """Read a data source, resolving relative paths against the plan's folder."""
    source, options = _resolve_paths(plan, Address(source, options))
    options = add_plan_codebook(source, options, plan.codebook)

    # Complete numeric columns need none of the default preparation, and a stored partition keeps its split without keys.
    if scratch is not None and not plan.study and not _list_stated_preparation(plan):
        with suppress(DataError):  # the reader below handles gaps, and reports any other fault
            streamed = parquet_streaming.load(source, options, scratch, context)
            if streamed is not None:
                return Loaded(streamed, ReadReport())

    return read(source, add_plan_study(source, options, DataRequest.of(plan, role).study), context)


def _resolve_paths(plan: Plan, address: Address) -> Address:
    address = use_pinned_tokenizer(address, plan.checkpoints)
    folder = None if plan.data is None else plan.data.folder
    if folder is None:
        return address

    source, options = address
    return Address(locate_source(source, folder), locate_options(source.scheme, options, folder))
