"""Bindings of a data set's name to local data on one party's machine.

A plan names no files. The settings file of a node (or of the hub, for the server's own test set) binds names to local
data::

    [data.hearts]
    source = "csv:hearts.csv"
    test = 0.2
    options = { target = "disease" }

A machine sends a binding to its worker as plain data, and adds entries whose keys start with ``@``. The constants below
name them. The worker calls :func:`measure` when a run is offered, and :func:`load` when it starts.
"""

from __future__ import annotations

import contextlib
import glob
import os
import sys
from collections.abc import Callable, Mapping, Sized
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias, final
from urllib.parse import parse_qsl, quote, urlencode

import numpy as np
from msgspec import UNSET, UnsetType, structs

from hansa.config import schema
from hansa.config.plan_files import LAZY, resolve_lazy_options, resolve_lazy_source
from hansa.config.source_strings import FILE_OPTIONS, TABLE_SCHEMES, add_scheme, redact, split_path, split_source
from hansa.core.examples import Examples, LocalData, Shard, make_empty_like
from hansa.core.table import ColumnError, Reading
from hansa.data import IID, Columns, Dataset, FederatedData, Partitioner
from hansa.data.codebook import add_plan_codebook
from hansa.data.dataset import check_test_fraction
from hansa.data.forms import Form, Tables, convert_form, read_for_query, require_form
from hansa.data.lazy.deferred import DeferredDataset
from hansa.data.lazy.parties import LocalDataset, federate
from hansa.data.neighbours import find_dependence, format_declarations, require_independent_clients, split_for_unit
from hansa.data.readers.detection.record import get_units
from hansa.data.readers.row_screening import screen_rows
from hansa.data.sources import load_one, load_party
from hansa.deployment.wire.catalogue import MAX_DESCRIPTION_CHARS
from hansa.deployment.wire.data_shape import add_units, shape_of, shape_of_reading
from hansa.deployment.wire.worker_messages import DataUse, Measured
from hansa.deployment.worker import signatures, source_cache
from hansa.errors import ConfigError, DataError, HansaError, nearest

DP_UNIT: Final = "@dp_unit"
SPLIT_SECRET: Final = "@split_secret"  # noqa: S105
"""Entries that a machine adds to a serialized binding: the arguments of :func:`hansa.data.split_for_unit`."""
PROGRAMS: Final = "@programs"
"""The entry with the node's ``[programs]`` tables."""
BUNDLE: Final = "@bundle"
"""The entry with the encoding of the run's approved code bundle."""
SCREEN: Final = "@screen"
"""The entry with the DP unit for which invalid rows are skipped; see :mod:`hansa.data.readers.row_screening`."""
DECLARED_ONLY: Final = "@declared_only"
"""The entry that makes :func:`measure_serialized` reject inferred classes and categories."""
LAZY_FORM: Final = "@lazy_form"
"""The entry that says which data stays lazy if it also has an array form: ``"all"``, ``"unless in memory"``, or none."""
FORM: Final = "@form"
"""The entry with the form of :mod:`hansa.data.forms` that the plan reads; absent for features."""
PLAN: Final = "@plan"
"""The entry with a plan's text and the code that it may import, from which a worker derives the two forms."""
SCHEMA: Final = "@schema"
"""The entry that asks a worker for the dataset's catalogue entry instead of its shape."""
_Check: TypeAlias = Callable[[Shard, bool], Reading]
"""The argument ``check`` of :func:`measure`."""
_Admit: TypeAlias = Callable[[FederatedData], object]
"""The argument ``admit`` of :func:`measure`."""


@final
@dataclass(frozen=True)
class Binding:
    """One ``[data.<name>]`` table.

    Without a partition, all rows of the source belong to this party. With one, the source holds the data of all parties,
    as in a simulation, and this party takes the shard named by ``party``.

    Args:
        source: ``"scheme:rest"``, as for :func:`hansa.data.load`.
        test: the fraction of rows held out for testing, in [0, 1).
        seed: the seed of the split.
        options: source-specific options.
        classes: the class names in label order. A table with string labels encodes only the classes that it contains,
            so parties with different classes need the same list here, or their integer labels will disagree.
        partition: a registered partitioner.
        parties: the number of parties that share the source, or None if the data determines it.
        party: this party's shard, as a zero-based index or a name.
        train: a source of training examples for a server, which otherwise has none. Used by protocols that retrain.
        public: a public data set held by every machine of the federation, for protocols that compare models on it. A
            table is read with the same ``options`` as the party's own.
        publish: whether a node lists the dataset's name, columns and their types in the hub's data catalogue.
        description: a text that is published with them.

    Raises:
        DataError: the settings are inconsistent.
    """

    source: str
    test: float = 0.2
    seed: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)
    classes: tuple[str, ...] = ()
    partition: Partitioner | None = None
    parties: int | None = None
    party: int | str | None = None
    train: str = ""
    public: str = ""
    publish: bool = field(default=False, kw_only=True)
    description: str = field(default="", kw_only=True)

    def __post_init__(self) -> None:
        for name in ("source", "train", "public"):
            object.__setattr__(self, name, add_scheme(getattr(self, name)))

        if ":" not in self.source:
            raise DataError(
                f"invalid data source {redact(self.source)!r}; write scheme:location, such as sklearn:digits or csv:table.csv"
            )

        check_test_fraction(self.test)
        if len(self.description) > MAX_DESCRIPTION_CHARS:
            raise DataError(f"description has {len(self.description)} characters; the limit is {MAX_DESCRIPTION_CHARS}")
        if len(set(self.classes)) < len(self.classes):
            raise DataError("classes contains a duplicate name")

        if self.partition is None:
            for name in ("party", "parties"):
                if getattr(self, name) is not None:
                    raise DataError(f"{name} is set, but the binding has no partition")
        elif self.party is None:
            raise DataError("partition requires party: set it to this party's index or name")

        if isinstance(self.party, int) and self.party < 0:
            raise DataError(f"party must be a non-negative index or a name, not {self.party}")
        if self.parties is not None and self.parties < 1:
            raise DataError(f"parties must be at least 1, not {self.parties}")

    def __repr__(self) -> str:
        return f"Binding({redact(repr(vars(self)))})"

    @property
    def target(self) -> str:
        """The column that the source names as its target; empty for none."""
        _, _, query = split_source(self.source)
        options = {**dict(parse_qsl(query)), **self.options}
        return str(options.get("target", ""))

    def plain(self, codebook: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Serialize the binding to plain data for a message. The inverse is :func:`read`.

        Args:
            codebook: the plan's codebook, applied to a table unless the binding has its own.
        """
        options = add_plan_codebook(self.source, self.options, codebook or {})
        table: dict[str, Any] = schema.write(replace(self, options=options))
        return table


def read(table: Mapping[str, Any]) -> Binding:
    """Return the binding described by plain data.

    >>> read({"source": "sklearn:iris", "partition": "iid", "parties": 3, "party": 1}).partition
    IID(examples=None)

    Raises:
        ConfigError: the binding is invalid; the message lists every error.
    """
    errors: list[str] = []
    binding = schema.build(Binding, table, "data", lambda path, message: errors.append(f"[{path}] {message}"))
    if not isinstance(binding, Binding):
        raise ConfigError("\n".join(errors))
    return binding


def resolve_paths(binding: Binding, folder: Path) -> Binding:
    """Return the binding with relative paths resolved against ``folder``.

    This covers table and npz files, options that name files, and an hf source that is an existing directory,
    and the paths of lazy sources. Other sources are unchanged.

    >>> resolve_paths(Binding("csv:hearts.csv"), Path("/srv/hansa")).source
    'csv:/srv/hansa/hearts.csv'
    """
    if binding.train:
        binding = replace(binding, train=resolve_paths(Binding(binding.train), folder).source)
    if binding.public:
        binding = replace(binding, public=resolve_paths(Binding(binding.public), folder).source)

    scheme, rest, query = split_source(binding.source)
    if scheme in LAZY:
        resolved = resolve_lazy_options(scheme, binding.options, folder)
        return replace(binding, source=resolve_lazy_source(binding.source, folder), options=resolved)

    options = dict(binding.options)
    prefix, path = split_path(scheme, rest)
    if path:
        rest = prefix + _resolve_path(path, folder)
    elif scheme == "hf" and (folder / rest).is_dir():
        rest = str(folder / rest)

    if scheme in TABLE_SCHEMES:
        for key in FILE_OPTIONS:
            if isinstance(options.get(key), str) and options[key]:
                options[key] = str(folder / options[key])
        query = _resolve_query(scheme, query, folder)

    is_database_url = scheme == "sql" and not path  # only such a location may contain a question mark
    if "?" in rest and not is_database_url:
        raise DataError(f"{rest}: a path cannot contain '?', which starts the options; move the file")

    source = f"{scheme}:{rest}"
    if query:
        source += f"?{query}"
    return replace(binding, source=source, options=options)


def _resolve_query(scheme: str, query: str, folder: Path) -> str:
    """Resolve the file options in a source's query string. A query without any is returned unchanged."""
    escaped = query.replace("+", "%2B") if scheme == "sql" else query  # in SQL, a plus sign is not a space
    pairs = parse_qsl(escaped, keep_blank_values=True)
    if not any(key in FILE_OPTIONS for key, _ in pairs):
        return query

    resolved = []
    for key, value in pairs:
        if key in FILE_OPTIONS and value:
            resolved.append((key, str(folder / value)))
        else:
            resolved.append((key, value))
    return urlencode(resolved, quote_via=quote)


def _resolve_path(rest: str, folder: Path) -> str:
    """Resolve a path, or a glob pattern, against ``folder``."""
    path = folder / rest
    if Path(rest).is_absolute() or not glob.has_magic(rest) or path.is_file():
        return str(path)
    # Escape the folder, so that characters such as [a] in its name are not treated as a pattern.
    return str(Path(glob.escape(str(folder))) / rest)


def missing_files(binding: Binding) -> list[str]:
    """Return the missing files of a binding to tables or npz; for other sources the list is empty.

    Args:
        binding: a binding with absolute paths, see :func:`resolve_paths`.

    >>> missing_files(Binding("csv:/no/such/hearts.csv")), missing_files(Binding("sklearn:iris"))
    (['/no/such/hearts.csv'], [])
    """
    return [pattern for pattern in _list_patterns(binding) if not _expand_pattern(pattern)]


def stat_files(binding: Binding) -> list[tuple[str, int, int]]:
    """Return the path, size and modification time of each existing file that a binding names."""
    stats = []
    for path in sorted(path for pattern in _list_patterns(binding) for path in _expand_pattern(pattern)):
        with contextlib.suppress(OSError):
            status = os.stat(path)
            stats.append((path, status.st_size, status.st_mtime_ns))
    return stats


def _list_patterns(binding: Binding) -> list[str]:
    """Return the files, or patterns of files, that a binding names."""
    scheme, location, query = split_source(binding.source)
    if scheme in ("folder", "text"):
        path = location
    else:
        _, path = split_path(scheme, location)

    patterns = [path] if path else []
    for source in (binding.train, binding.public):
        if source:
            patterns += _list_patterns(Binding(source))

    if scheme in TABLE_SCHEMES:
        option_paths = [binding.options.get(key) for key in FILE_OPTIONS]
        option_paths += [value for key, value in parse_qsl(query) if key in FILE_OPTIONS]
        patterns += [candidate for candidate in option_paths if isinstance(candidate, str) and candidate]

    return patterns


def _expand_pattern(pattern: str) -> list[str]:
    """Return the files that a pattern matches. An existing path is taken literally, even if it looks like a pattern."""
    return [pattern] if os.path.exists(pattern) else glob.glob(pattern)


def read_serialized(table: Mapping[str, Any]) -> Binding:
    """Like :func:`read`, but ignore the entries that a machine adds."""
    return read({key: value for key, value in table.items() if not key.startswith("@")})


def load_serialized(table: Mapping[str, Any], many: bool) -> Shard:
    """Like :func:`load`, for a serialized binding that may hold the entries of a machine."""
    unit = table.get(DP_UNIT, "")
    secret = bytes.fromhex(table.get(SPLIT_SECRET, ""))

    return load(
        read_serialized(table),
        many,
        unit=unit,
        secret=secret,
        screen=table.get(SCREEN, ""),
        lazy=table.get(LAZY_FORM, ""),
        form=table.get(FORM, "features"),
        entries=table,
    )


def load(
    binding: Binding,
    many: bool,
    *,
    unit: str = "",
    secret: bytes = b"",
    screen: str = "",
    lazy: str = "",
    form: Form = "features",
    entries: Mapping[str, Any] = {},
) -> Shard:
    """Return the data for a party's program.

    *Guarantees*: without a partition, the result is the split of ``IID()`` with one party. With one, a party that
    owns data gets the rows of its shard in a simulation, in the same order. Another role gets the data that it has in a
    simulation.

    Args:
        binding: a binding with absolute paths, see :func:`resolve_paths`.
        many: whether the role owns the data. Otherwise the party trains only on ``train``, and its test set is the
            source's own, or else the test rows of all parties.
        unit, secret: as for :func:`hansa.data.split_for_unit`. With a partition, all machines must compute the same
            split, so the secret is not used.
        screen: the DP unit for which invalid rows of the party's own table are skipped; empty rejects them.
        lazy, form: as :data:`LAZY_FORM` and :data:`FORM`.
        entries: those of :mod:`hansa.deployment.worker.signatures`, if any.

    Raises:
        DataError: the data cannot be used; the message is one line.
        MissingExtra: the source needs a library that is not installed.

    >>> shard = load(Binding("sklearn:iris"), many=True)
    >>> len(shard.train), len(shard.test), len(load(Binding("sklearn:iris"), many=False).train)
    (120, 30, 0)
    """
    owns_data = many
    federated = _load_partitioned(binding, screen=screen if owns_data else "", lazy=lazy, form=form)

    # A query reads all rows of a table, so data that has tables needs no split. Any other form is produced after the
    # split; converting a second time changes nothing.
    if form == "table":
        federated = convert_form(federated, form)
    if not isinstance(federated, Tables):
        federated = _split_for_dp(federated, binding, owns_data, unit, secret)
    federated = signatures.align_to_earlier(convert_form(federated, form), entries)

    if owns_data:
        shard = _get_own_shard(binding, federated)
        party = federated.names[_get_party_index(binding, federated)]
        signatures.record(federated, party, entries)
    else:
        shard = _build_server_shard(binding, federated)

    if binding.public:
        return structs.replace(shard, public=_load_public(binding))
    return shard


def _split_for_dp(data: FederatedData, binding: Binding, owns_data: bool, unit: str, secret: bytes) -> FederatedData:
    """Return the data with the train/test split that the DP ``unit`` needs; see :func:`hansa.data.split_for_unit`."""
    if binding.partition is None:
        return split_for_unit(data, unit, secret=secret) if owns_data else data

    # All machines split the same source, and must agree on the result, so none uses its secret.
    if unit == "client":
        require_independent_clients(find_dependence(data, unit))
    return split_for_unit(data, unit)


def _get_own_shard(binding: Binding, data: FederatedData) -> Shard:
    """Return this party's shard. Its table hides the columns that name the party, weight or split, so no query reads them."""
    shard = data.shard(_get_party_index(binding, data))
    if shard.table is None:
        return shard
    return structs.replace(shard, table=shard.table.hide_auxiliary())


def _build_server_shard(binding: Binding, data: FederatedData) -> Shard:
    """Return the data of a role that owns none: the central test set, and the binding's ``train`` source if it has one."""
    central = data.central_test
    train = load_one(binding.train).all_rows if binding.train else make_empty_like(central)
    return Shard(train, central, data.features)


def _load_public(binding: Binding) -> Examples:
    """Load the public data set that all machines hold."""
    scheme, _, _ = binding.source.partition(":")
    public_scheme, _, _ = binding.public.partition(":")
    is_same_table_format = public_scheme == scheme and scheme in TABLE_SCHEMES
    options = binding.options if is_same_table_format else {}
    return load_one(binding.public, **options).all_rows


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
        binding, screen, lazy, form, entries: as for :func:`load`.
        declared_only: whether to reject classes and categories that are inferred from the rows.
        check: for a query, its check of this party's shard, given ``declared_only``.
        admit: raises if the plan does not support the data's options.

    Raises:
        DataError: the data cannot be used; the message is one line.
        MissingExtra: the source needs a library that is not installed.
    """
    data = _load_partitioned(binding, screen=screen, lazy=lazy, keep=True, form=form)
    require_form(data, form)
    if admit is not None:
        admit(data)

    if check is not None:
        return _measure_for_query(binding, convert_form(data, form), check, declared_only)
    if declared_only:
        _require_declarations(data)
    return _measure_for_training(binding, data, screen, form, entries)


def _measure_for_training(
    binding: Binding, data: FederatedData, screen: str, form: Form, entries: Mapping[str, Any]
) -> Measured:
    """Measure the shape of the data as the run would encode it, and the size of this party's training set."""
    aligned = data if form == "table" else signatures.align_to_earlier(data, entries)
    mixed_by = find_dependence(aligned, "example", trains=False)
    shape = add_units(shape_of(aligned), get_units(data.recipe))
    unstable_split = data.origin.unstable_split if data.origin.test else ""

    train = data.shard(_get_party_index(binding, data)).train
    if isinstance(train, LocalData):
        if screen:  # the shape is that of a single example, which no noise covers
            shape = structs.replace(shape, features=())
        rows = len(train) if train.has_size else None
        return Measured(shape, train_rows=rows, lazy=True, smallest_batch=_find_smallest_batch(train))

    train_rows = len(train)
    rows = train_rows + len(_get_own_shard(binding, data).test)
    return Measured(
        shape,
        mixed_by=mixed_by,
        unstable_split=unstable_split,
        train_rows=train_rows,
        labelled=data.example.labelled,
        use=DataUse(tuple(data.recipe.get("columns", data.features)), rows),
    )


def _require_declarations(data: FederatedData) -> None:
    """Reject data whose classes or categories were inferred from its rows."""
    declarations = format_declarations(data)
    if declarations:
        raise DataError(
            "the privacy budget does not cover classes and categories that are inferred from the rows; declare every"
            f" possible value in the binding (codebook goes into its options). The rows hold:\n{declarations}"
        )


def _measure_for_query(binding: Binding, data: FederatedData, check: _Check, declared_only: bool) -> Measured:
    """Measure the columns that a query reads. If it cannot be answered, the result holds the refusal."""
    shard = _get_own_shard(binding, data)
    try:
        reading = check(shard, declared_only)
        units = {name: unit for name, unit in get_units(data.recipe).items() if name in reading.columns}
        shape = add_units(shape_of_reading(reading), units)
    except ConfigError as error:
        if isinstance(error, DataError) and not isinstance(error, ColumnError):
            raise  # it may quote a cell
        # A refusal has two texts: one that may leave this machine, and the full one for its owner.
        public = f"{error.public}; see the node's log" if isinstance(error, ColumnError) else str(error)
        return Measured(shape_of_reading(Reading()), refusal=(public, str(error)))

    if shard.table is None:
        rows = len(shard.train)
        mixed_by = find_dependence(data, "example", trains=False)
    else:
        rows = len(shard.table)
        mixed_by = ""

    return Measured(shape, mixed_by=mixed_by, train_rows=rows, use=DataUse(tuple(sorted(reading.columns)), rows))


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


def _load_partitioned(
    binding: Binding, screen: str = "", lazy: str = "", keep: bool = False, form: Form = "features"
) -> FederatedData:
    """Read the source and split it among its parties.

    ``keep`` caches the source for the next call, as in :func:`source_cache.load`. The other arguments are those of
    :func:`load`.
    """
    read: Callable[[], Dataset | LocalDataset] = partial(_read_source, binding, lazy)
    if form == "table":
        read = partial(read_for_query, binding.source, binding.partition, read)

    try:
        # A partitioned source is shared, and every machine must assign the same rows, so none of them is skipped.
        with screen_rows(screen if binding.partition is None else "", binding.classes):
            cache_key = repr((binding.source, binding.options, binding.classes, screen, lazy, form == "table"))
            source = source_cache.load(cache_key, read, keep)
            if isinstance(source, LocalDataset):
                return _partition_lazily(source, binding)
            dataset = _reindex_classes(source, binding.classes)

        return _partition(dataset, binding, form)
    except HansaError:
        raise
    except Exception as error:  # third-party sources and partitioners may raise anything
        cause = type(error).__name__
        lines = str(error).splitlines()
        if lines and lines[0]:
            cause += f": {lines[0]}"
        raise DataError(f"{redact(binding.source)} cannot be used: {cause}") from error


def _partition(dataset: Dataset, binding: Binding, form: Form) -> FederatedData:
    """Split a dataset among the binding's parties, and into training and test rows."""
    if binding.partition is not None:
        return dataset.partition(binding.partition, parties=binding.parties, seed=binding.seed, test=binding.test)

    if dataset.ids is not None:  # vertical FL splits the intersection, which no party knows in advance
        return Columns({"party": dataset})
    if form != "table":
        _reject_global_standardization(dataset)
    return dataset.partition(IID(), parties=1, seed=binding.seed, test=binding.test)


def _read_source(binding: Binding, lazy: str) -> Dataset | LocalDataset:
    """Read the source into memory, or open it lazily if ``lazy`` (see :data:`LAZY_FORM`) and the source allow that."""
    source = load_party(binding.source, **binding.options)
    if not isinstance(source, DeferredDataset):
        return source

    prefers_lazy = lazy == "all" or (bool(lazy) and not source.in_memory)
    if prefers_lazy and not binding.classes:
        opened = source.open()
        if opened is not None:
            return opened

    return source.read()


def _partition_lazily(source: LocalDataset, binding: Binding) -> FederatedData:
    """Like :func:`_partition`, for a source that stays lazy."""
    if binding.classes:
        if source.with_classes is None:
            raise DataError(f"{source.name} numbers its own labels, so the binding cannot set classes")
        source = source.with_classes(binding.classes)

    if binding.partition is None:
        return federate({"party": source}, binding.seed, binding.test)
    return source.partition(binding.partition, parties=binding.parties, seed=binding.seed, test=binding.test)


def _reject_global_standardization(dataset: Dataset) -> None:
    """Reject ``standardize=global`` in a source that holds only this party's rows."""
    if dataset.standardize == "global":
        raise DataError(
            f"{dataset.name}: standardize=global needs all parties' rows, but this party has only its own; use "
            "standardize=party, or set each column's mean and deviation in the plan's codebook"
        )


def population(binding: Binding) -> tuple[FederatedData, str]:
    """Return the source's partitioned data, and this party's name in it (empty if it is the only party).

    Raises:
        DataError: the data cannot be used; the message is one line.
    """
    federated = _load_partitioned(binding)
    if len(federated) <= 1:
        return federated, ""
    return federated, federated.names[_get_party_index(binding, federated)]


def _get_party_index(binding: Binding, federated: FederatedData) -> int:
    """Return the index of this party's shard, which the binding gives as an index or as a name."""
    if binding.partition is None:
        return 0
    if isinstance(binding.party, int):
        return binding.party

    assert binding.party is not None
    names = list(federated.names)
    if binding.party not in names:
        raise DataError(f"{redact(binding.source)} has no party {binding.party!r}; {nearest(binding.party, names)}")
    return names.index(binding.party)


def _reindex_classes(dataset: Dataset, classes: tuple[str, ...]) -> Dataset:
    """Re-encode the labels in the order of ``classes``, which may be a superset of the data set's classes."""
    if not classes:
        return dataset

    # The table still describes the dataset with its new labels, so its link to the old arrays is removed.
    raw = replace(dataset.raw, derived=None) if dataset.has_table else dataset.raw
    if raw.table is not None:
        raw = replace(raw, table=raw.table.with_classes(classes))

    if raw.error:  # only a query can read this table, and it has no labels
        return replace(dataset, raw=raw)
    if not dataset.classes:
        raise DataError(f"{dataset.name} has real-valued targets, so the binding cannot set classes")

    unknown = [name for name in dataset.classes if name not in classes]
    if unknown:
        raise DataError(f"{dataset.name} has the class {unknown[0]!r}, which is missing from the binding's classes")

    label_map = np.array([classes.index(name) for name in dataset.classes], dtype=np.int64)
    test = dataset.test
    if test is not None:
        test = Examples(test.x, label_map[test.y], weights=test.weights)

    return replace(dataset, y=label_map[dataset.y], classes=classes, inferred_classes="", raw=raw, test=test)
