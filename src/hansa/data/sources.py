"""Data sources: ``load("scheme:rest?option=value")`` dispatches to one reader function per scheme.

A reader takes ``rest``, the text between the scheme and the query string, and its options as keyword arguments, which
arrive as strings if they come from the query string. :data:`SOURCES` lists the built-in readers. Those for
scikit-learn, NumPy archives, Hugging Face and user functions are defined here.
"""

from __future__ import annotations

import difflib
import glob
import importlib
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, quote, urlencode
from zipfile import BadZipFile

import numpy as np

from hansa.config import registry
from hansa.config.checkpoints.hub_errors import explain_hub_error
from hansa.config.connection_strings import redact
from hansa.config.source_strings import TABLE_SCHEMES, Source, list_linked_sources
from hansa.core.introspection import get_signature
from hansa.core.platforms import WINDOWS, FileInUseError, open_shared
from hansa.core.study import Study
from hansa.data.dataset import NO_TARGETS, Dataset, arrays
from hansa.data.entry_points import calling_user_code, get_caller_context, make_entry_point, return_to_user
from hansa.data.federated import FederatedData
from hansa.data.lazy.deferred import DeferredDataset, defer, is_lazy
from hansa.data.lazy.folder_source import read_folder
from hansa.data.lazy.parties import LocalDataset
from hansa.data.lazy.text_source import read_text
from hansa.data.local_data import read_loader, read_site
from hansa.data.memory_mapped import Stored
from hansa.data.option_values import Names, parse_list, parse_number, parse_shape
from hansa.data.raw import Address
from hansa.data.read_context import ReadContext
from hansa.data.read_report import Loaded, ReadReport, combine_reports
from hansa.data.readers import sklearn_datasets
from hansa.data.readers.arrow import is_frame
from hansa.data.readers.building import build_dataset
from hansa.data.readers.csv import get_stem
from hansa.data.readers.derived.party_options import merge_party_options
from hansa.data.readers.formats import table_sources
from hansa.data.readers.formats.files import expand_glob, name_files, require_file
from hansa.data.readers.formats.reading import read_raw_tables
from hansa.data.readers.formats.table_sources import csv, parquet
from hansa.data.readers.limits import check_decompressed_size, report_memory_error
from hansa.data.readers.raw_source import RawSource, TableSource
from hansa.data.readers.row_screening import screen_arrays
from hansa.data.readers.torch_and_hf import convert_foreign, from_splits, is_foreign, load_foreign
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError, MissingExtra, nearest
from hansa.plan.source_choices import keep_source_choices

Reader = Callable[..., Any]

BUNDLED = ("breast_cancer", "diabetes", "digits", "iris", "wine")
_LIBPQ_PARAMETER = re.compile(
    r"host|hostaddr|port|user|password|passfile|dbname|service|options|ssl\w+|connect_timeout|application_name"
    r"|client_encoding|target_session_attrs|channel_binding|require_auth|gss\w+|krbsrvname|keepalives\w*"
)
"""The parameters of a PostgreSQL URL, which share its query string with the source's options."""
_MISSPELLING_SIMILARITY = 0.75
"""The similarity of ``dorp`` and ``drop``, as :mod:`difflib` measures it."""


def load(source: object, **options: Any) -> Dataset:
    """Load a dataset from ``source``. ``"partition:FOLDER"`` loads the federated data stored in that folder.

    Args:
        source: a string ``"scheme:rest"`` or the path of a table, optionally followed by ``?name=value&name=value``;
            a pandas, polars or PyArrow data frame, or a mapping from party names to frames; a PyTorch ``Dataset``,
            ``TensorDataset`` or ``DataLoader``, a Hugging Face dataset, or a (train, test) pair of these, which without
            options stay lazy for a learner that reads local data; or a callable that returns a value that :func:`python`
            accepts.
        options: the same options as Python values. Data frames take the options of :func:`parquet`; PyTorch and Hugging
            Face datasets take the options of :func:`arrays`.

    Raises:
        DataError: the scheme, an option or the data is invalid.
        MissingExtra: the source needs a library that is not installed.

    >>> load("npx:table.npz")
    Traceback (most recent call last):
    hansa.errors.DataError: unknown data source 'npx': did you mean 'npz'?
    """
    dataset: Dataset = return_to_user(load_source(source, options, get_caller_context()))
    return dataset


def load_source(source: object, options: Mapping[str, Any], context: ReadContext) -> Loaded[Any]:
    """Load a source as :func:`load` does, but with a given context. Return a dataset, lazy data or federated data.

    Only a user's own argument arrives as a string or a path. Plans and bindings pass a parsed ``Source``.
    """
    if isinstance(source, str | Path):
        source = Source.parse(str(source))

    if _is_user_object(source, options):
        with calling_user_code(context) as reports:
            data = _load_user_object(source, options)
        return Loaded(data, combine_reports(reports))

    checked = _check_source(source, options)
    with report_memory_error(checked.name):
        if checked.scheme in TABLE_SCHEMES:
            dataset, report = _load_table(checked, context)
            return Loaded(_remember_source(dataset, source, options), report)

        if checked.scheme == "npz":
            return _read_npz(checked.location, context, **checked.options)

        # No other scheme screens rows itself, but `python:` or a plugin may call back into one that does.
        read = registry.find("sources", checked.scheme)
        with calling_user_code(context) as reports:
            data = read(checked.location, **checked.options)
        return Loaded(data, combine_reports(reports))


def is_table_source(source: object, options: Mapping[str, Any]) -> bool:
    """Return whether :func:`read_table_source` can read a source."""
    if isinstance(source, str | Path) or _is_user_object(source, options):
        return False
    return _check_source(source, options).scheme in TABLE_SCHEMES


def read_table_source(source: object, options: Mapping[str, Any], context: ReadContext) -> RawSource:
    """Return the raw tables of a parsed source with a table scheme, or of data frames, without building a dataset."""
    checked = _check_source(source, options)
    with report_memory_error(checked.name):
        return read_raw_tables(_describe_table(checked, context), context)


def _is_user_object(source: object, options: Mapping[str, Any]) -> bool:
    """Return whether a source is a function or another library's dataset, as opposed to a parsed string or data frames."""
    if isinstance(source, Source):
        return False
    if (not options and is_lazy(source)) or is_foreign(source):
        return True
    return callable(source) and not _holds_frames(source)


def _holds_frames(source: object) -> bool:
    return is_frame(source) or isinstance(source, Mapping)


def _load_user_object(source: Any, options: Mapping[str, Any]) -> Dataset:
    if not options and is_lazy(source):
        return _to_dataset(source, type(source).__name__)
    if is_foreign(source):
        return load_foreign(source, type(source).__name__, **options)
    return _to_dataset(source(**options), getattr(source, "__name__", "callable"))


class _CheckedSource(NamedTuple):
    """A source's scheme, its location or data frames, its options with those of its query string, and its name in errors."""

    scheme: str
    location: Any
    options: Mapping[str, Any]
    name: str


def _check_source(source: object, options: Mapping[str, Any]) -> _CheckedSource:
    """Check that a source's scheme exists and has all the options, and merge these with those of its query."""
    if _holds_frames(source):
        _require_options("a data frame", parquet, options)
        return _CheckedSource("parquet", source, options, "the data frame")

    if not isinstance(source, Source):
        raise DataError(
            f"a source must be a string such as 'csv:table.csv', a data frame or a function, not {type(source).__name__};"
            " for arrays, use hs.data.arrays(x, y)"
        )
    if not source.is_well_formed:
        raise DataError(
            f"'{redact(source.text)}' is not a data source; use the form scheme:location, such as sklearn:digits or csv:table.csv"
        )

    scheme = source.scheme
    schemes = registry.names("sources")
    if scheme not in schemes:
        raise DataError(f"unknown data source '{scheme}': {nearest(scheme, schemes)}")

    if scheme == "sql":
        location, pairs = _parse_sql_options(source.location, source.query)
    else:
        location = source.location
        pairs = parse_qsl(source.query, keep_blank_values=True)

    merged_options: dict[str, object] = {}
    for key, value in [*pairs, *options.items()]:
        if key in merged_options:
            raise DataError(f"option '{key}' of '{redact(source.text)}' is given twice")
        merged_options[key] = value

    function: Reader = registry.find("sources", scheme)
    _require_options(f"source '{scheme}'", function, merged_options)
    return _CheckedSource(scheme, location, merged_options, redact(str(Source(scheme, location))))


def _load_table(checked: _CheckedSource, context: ReadContext) -> Loaded[Dataset]:
    """Read a table source and build its dataset, with the options that a plan's study has for this party."""
    study = checked.options.get("study")
    if not isinstance(study, Study):
        return build_dataset(read_raw_tables(_describe_table(checked, context), context), context)

    if study.is_vertical:
        options, planned = merge_party_options(checked.options, study, checked.name)
        source = _describe_table(checked._replace(options=options), context)
        source = replace(source, options=replace(source.options, planned=planned))
    else:
        options = {**checked.options, "study": keep_source_choices(study, checked.options)}
        source = _describe_table(checked._replace(options=options), context)

    dataset, report = build_dataset(read_raw_tables(source, context), context)
    return Loaded(replace(dataset, raw=replace(dataset.raw, study=study)), report)


def _describe_table(checked: _CheckedSource, context: ReadContext) -> TableSource:
    options = _open_linked_tables(checked.options, context)
    return table_sources.describe_source(checked.scheme, checked.location, options)


def _open_linked_tables(options: Mapping[str, Any], context: ReadContext) -> Mapping[str, Any]:
    """Return a table's options with a reader in place of each entry of ``tables``."""
    if not options.get("tables"):
        return options

    from hansa.data.linked_tables import normalize_tables  # few sources need these modules
    from hansa.data.readers.linked.source import LinkedSource

    person = options.get("person", "")
    entries = normalize_tables(options["tables"], person)
    tables = {name: LinkedSource(name, entry, person, context, read_table_source) for name, entry in entries.items()}
    return {**options, "tables": tables}


def _remember_source(dataset: Dataset, source: object, options: Mapping[str, Any]) -> Dataset:
    """Let a table be read again, so that a plan's study also applies to data that was loaded without the plan."""
    read_again = partial(_load_with_study, source, dict(options))
    addresses = list_addresses(source, options)
    return replace(dataset, raw=replace(dataset.raw, read_again=read_again, addresses=addresses))


def list_addresses(source: Any, options: Mapping[str, Any]) -> dict[str, Address]:
    """Return the address of each file or frame of a table source, by its party's name; nothing if a column names those."""
    options = {key: value for key, value in options.items() if key != "study"}
    whole = Address(source, options)
    if whole.all_options.get("party"):
        return {}
    if isinstance(source, Mapping):
        return {str(name): Address(source[name], options) for name in sorted(source, key=str)}
    if not isinstance(source, Source) or not source.is_table or not glob.has_magic(source.path):
        return {"": whole}

    pattern_name = str(Source(source.scheme, source.path))
    for linked in list_linked_sources(options):
        if glob.has_magic(linked.path):
            raise DataError(
                f"{pattern_name} and its linked table {redact(linked.text)} are both patterns, so one site's people could"
                " get another's rows; give each site its own path and tables under [data.sites]"
            )

    paths = expand_glob(source.path, source.scheme)
    names = name_files([get_stem(path) for path in paths], paths, pattern_name)
    named_paths = sorted(zip(names, paths, strict=True))
    return {name: Address(source.with_path(str(path)), options) for name, path in named_paths}


def _load_with_study(source: object, options: Mapping[str, Any], study: Study, context: ReadContext) -> Dataset:
    dataset: Dataset = load_source(source, {**options, "study": study}, context).data
    return dataset


def _parse_sql_options(location: str, query: str) -> tuple[str, list[tuple[str, str]]]:
    """Return a database's location with its own URL parameters put back, and the remaining options."""
    pairs = parse_qsl(query.replace("+", "%2B"), keep_blank_values=True)  # in SQL, a plus sign is not a space
    if "://" not in location or location.startswith("sqlite"):
        return location, pairs

    if location.startswith("postgres"):
        parameters = [(key, value) for key, value in pairs if _LIBPQ_PARAMETER.fullmatch(key)]
        url_query = urlencode(parameters, quote_via=quote)
        options = [pair for pair in pairs if pair not in parameters]
    else:
        # Each driver has its own parameters, which keep their spelling: in driver=ODBC+Driver+18, a plus is a space.
        url_query = "&".join(entry for entry in query.split("&") if not _is_sql_option(entry.partition("=")[0]))
        options = [(key, value) for key, value in pairs if _is_sql_option(key)]

    return f"{location}?{url_query}" if url_query else location, options


def _is_sql_option(key: str) -> bool:
    """Return whether a key is meant for the ``sql`` source. A misspelled option counts, because a driver may ignore it."""
    options = get_signature(table_sources.sql).parameters
    return bool(difflib.get_close_matches(key, options, n=1, cutoff=_MISSPELLING_SIMILARITY))


def _require_options(source_name: str, function: Reader, names: Collection[str]) -> None:
    """Raise a :class:`DataError` unless a reader accepts every option. Its first parameter is the location, not an option."""
    parameters = list(get_signature(function).parameters.values())[1:]
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        return

    accepted = [parameter.name for parameter in parameters]
    for key in names:
        if key not in accepted:
            raise DataError(f"{source_name} has no option '{key}': {nearest(key, accepted)}")


def load_one(source: Source, options: Mapping[str, Any], context: ReadContext) -> Loaded[Dataset]:
    """Like :func:`load_source`, but require a single dataset, and read it into arrays.

    Raises:
        DataError: the data is invalid, or is already partitioned among parties.
    """
    dataset, report = load_party(source, options, context)
    if isinstance(dataset, LocalDataset):
        raise DataError(
            f"{redact(source.text)} is read lazily, but arrays are needed here; use an npz, csv or parquet source"
        )
    if not isinstance(dataset, DeferredDataset):
        return Loaded(dataset, report)

    with calling_user_code(context) as later_reports:
        in_memory = dataset.read()
    return Loaded(in_memory, combine_reports([report, *later_reports]))


def load_party(source: Source, options: Mapping[str, Any], context: ReadContext) -> Loaded[Dataset | LocalDataset]:
    """Like :func:`load_one`, but also accept data that only the learner opens."""
    data, report = load_source(source, options, context)
    return Loaded(require_one_party(data, source), report)


def require_one_party(dataset: object, source: Source) -> Dataset | LocalDataset:
    """Return what was loaded from a source, or raise a :class:`DataError` if it is the data of several parties."""
    if not isinstance(dataset, Dataset | LocalDataset):
        raise DataError(
            f"{redact(source.text)} is already partitioned among parties, which only a simulation's [data] accepts; use a single dataset here"
        )

    return dataset


def sklearn(
    rest: str, *, shape: Names | Sequence[int] = (), standardize: str = "none", split_by: str = "random"
) -> Dataset:
    """Load one of scikit-learn's toy datasets. Digits are divided by 16 so that pixels are in [0, 1].

    Args:
        rest: breast_cancer, diabetes, digits, iris or wine. Digits ships with Hansa; the others need the ``sklearn``
            extra.
        shape, standardize, split_by: as in :func:`arrays`.
    """
    if rest not in BUNDLED:
        raise DataError(f"unknown scikit-learn dataset '{rest}': {nearest(rest, BUNDLED)}")

    bunch: Any = sklearn_datasets.read(rest) or _from_library(rest)  # the first avoids importing scikit-learn
    return arrays(
        bunch.data,
        bunch.target,
        features=[str(name) for name in bunch.feature_names],
        classes=[] if rest == "diabetes" else [str(name) for name in bunch.target_names],
        scale=16.0 if rest == "digits" else None,
        shape=parse_shape("shape", shape),
        standardize=standardize,
        split_by=split_by,
        name=f"sklearn:{rest}",
    )


def _from_library(name: str) -> Any:
    """Load a toy dataset through scikit-learn itself."""
    try:
        from sklearn import datasets
    except ImportError as error:
        raise MissingExtra(f"source sklearn:{name}", "sklearn") from error
    return getattr(datasets, f"load_{name}")()


def _read_npz(
    rest: str,
    context: ReadContext,
    *,
    x: str = "",
    y: str = "",
    x_test: str = "",
    y_test: str = "",
    party: str = "",
    scale: str | float | None = None,
    shape: Names | Sequence[int] = (),
    standardize: str = "none",
    split_by: str = "random",
    weight: str = "",
) -> Loaded[Dataset]:
    """Read a NumPy ``.npz`` archive. The default keys are x_train, y_train, x_test and y_test, or else x and y.

    Args:
        rest: the file.
        x, y, x_test, y_test: keys to use instead of the defaults.
        party: the key of an array that names each row's party; a plan without a partitioner uses it.
        scale, shape, standardize: as in :func:`arrays`.
        split_by: as in :class:`Dataset`; its column is another key in the archive.
        weight: the key of the sample weights for training and evaluation.
    """
    name = f"npz:{rest}"
    with _open_archive(rest) as archive:
        available = list(archive.files)
        key_x = x or _get_default_key("x", available)
        key_y = y or _get_default_key("y", available)
        key_x_test = x_test or "x_test"
        key_y_test = y_test or "y_test"
        extra_keys = _list_auxiliary_columns(party, split_by)

        # These arrays have one entry per training row.
        is_unlabelled = context.allows_unlabelled and not y and key_y not in available
        row_keys = [key_x, *extra_keys] if is_unlabelled else [key_x, key_y, *extra_keys]
        if weight:
            row_keys.append(weight)

        has_test_set = x_test or y_test or (key_x_test in available and key_y_test in available)
        test_keys = [key_x_test, key_y_test] if has_test_set else []
        contents = _read_archive(archive, row_keys + test_keys, rest)

    rows: Mapping[str, Any] = {key: contents[key] for key in row_keys}
    if not is_unlabelled:
        rows = screen_arrays(rows, key_x, key_y, context)

    dataset = arrays(
        rows[key_x],
        rows.get(key_y, NO_TARGETS),
        test=(contents[key_x_test], contents[key_y_test]) if key_x_test in contents else None,
        columns={key: rows[key] for key in extra_keys},
        weights=rows[weight] if weight else None,
        scale=parse_number("scale", scale),
        shape=parse_shape("shape", shape),
        standardize=standardize,
        split_by=split_by,
        name=name,
    )
    skipped_rows = len(contents[key_x]) - len(dataset)
    return Loaded(replace(dataset, party=party), ReadReport(skipped_rows=skipped_rows))


npz = make_entry_point("npz", _read_npz)


@contextmanager
def _open_archive(path: str) -> Iterator[Any]:
    """Open an ``.npz`` archive. An error in opening it, or in reading it within the block, becomes a DataError."""
    try:
        with open_shared(require_file(path)) as file:
            loaded_file = np.load(file, allow_pickle=False)
            if isinstance(loaded_file, np.ndarray):
                raise DataError(f"npz:{path} is a single array; save x and y with numpy.savez")

            with loaded_file as archive:
                yield archive
    except FileInUseError as error:
        raise DataError(f"{path} cannot be read: {error.strerror}") from None
    except (ValueError, BadZipFile, EOFError, OSError) as error:
        raise DataError(f"npz:{path} cannot be read as an archive of non-object arrays: {error}") from error


def _get_default_key(key: str, available: Collection[str]) -> str:
    """Return the key with the suffix ``_train`` if the archive has that, and otherwise the plain key."""
    train_key = f"{key}_train"
    return train_key if train_key in available else key


def _read_archive(archive: Any, keys: Sequence[str], path: str) -> dict[str, Any]:
    """Read arrays by key, after checking that they exist and that their decompressed size is within the limit."""
    available = list(archive.files)
    for key in keys:
        if key not in available:
            raise DataError(
                f"npz:{path} has no array '{key}': {nearest(key, available)}; its keys: {', '.join(available)}"
            )

    sizes = {member.filename.removesuffix(".npy"): member.file_size for member in archive.zip.infolist()}
    check_decompressed_size(Path(path), sum(sizes[key] for key in set(keys)))
    return {key: archive[key] for key in keys}


def _list_auxiliary_columns(party: str, split_by: str) -> list[str]:
    """Return the distinct columns that the options ``party`` and ``split_by`` name."""
    return [key for key in dict.fromkeys((party, get_split_column(split_by))) if key]


def hf(
    rest: str,
    *,
    x: str = "",
    y: str = "",
    split: str = "train",
    test: str = "",
    config: str = "",
    party: str = "",
    scale: str | float | None = None,
    shape: Names | Sequence[int] = (),
    standardize: str = "none",
    split_by: str = "random",
) -> Dataset:
    """Read a Hugging Face dataset from a folder written by ``save_to_disk``, or by its name on the Hub.

    Args:
        rest: the folder or the name.
        x: comma-separated feature columns; empty uses all but the target and party columns, if each is a scalar number.
        y: the column to predict; empty for ``label``.
        split, test: the split to partition, and the split to use as the central test set (empty for none).
        config: the dataset configuration, if there are several.
        party: the column that names each row's party; a plan without a partitioner uses it.
        scale, shape, standardize, split_by: as in :func:`arrays`.
    """
    extra_columns = _list_auxiliary_columns(party, split_by)
    dataset = from_splits(
        _load_splits(rest, config, split),
        f"hf:{rest}",
        x=parse_list(x),
        y=y,
        split=split,
        test=test,
        extra_columns=extra_columns,
        scale=parse_number("scale", scale),
        shape=parse_shape("shape", shape),
        standardize=standardize,
        split_by=split_by,
    )
    return replace(dataset, party=party)


def _load_splits(rest: str, config: str, split: str) -> dict[str, Any]:
    """Return a Hugging Face dataset's splits by name; a dataset without splits is returned under the name ``split``."""
    name = f"hf:{rest}"
    try:
        import datasets
    except ImportError as error:
        raise MissingExtra(f"source {name}", "hf") from error

    try:
        is_saved = any(Path(rest, file).is_file() for file in ("state.json", "dataset_dict.json"))  # by save_to_disk
        if is_saved:  # Windows cannot replace a file that is mapped into memory
            dataset = datasets.load_from_disk(rest, keep_in_memory=True if WINDOWS else None)
        else:
            dataset = datasets.load_dataset(rest, config or None)
    except (OSError, ValueError, datasets.exceptions.DatasetsError) as error:
        # The later lines of any other error may quote a row.
        reason = explain_hub_error(error) or str(error).strip().partition("\n")[0]
        raise DataError(f"{name} cannot be loaded: {reason}") from error

    return dict(dataset) if isinstance(dataset, dict) else {split: dataset}


def python(rest: str, **options: object) -> Dataset | FederatedData:
    """Load data from a user function, for images, text and other data without a built-in scheme.

    Args:
        rest: ``package.module:function``, which is imported and called.
        options: passed to the function; options from the source string arrive as strings.

    Returns:
        The function's :class:`Dataset` or federated data, unchanged. A tuple (x, y) or (x, y, x_test, y_test) is
        converted by :func:`arrays`.
    """
    module, colon, attribute = rest.partition(":")
    if not (module and colon and attribute):
        raise DataError(f"'python:{rest}' must be python:package.module:function")

    try:
        imported = importlib.import_module(module)
    except ImportError as error:
        raise DataError(f"python:{rest} cannot be imported: {error}") from error

    callables = [name for name, value in vars(imported).items() if callable(value)]
    if attribute not in callables:
        raise DataError(f"module {module} has no function '{attribute}': {nearest(attribute, callables)}")

    value = vars(imported)[attribute](**options)
    if isinstance(value, FederatedData):
        return value
    return _to_dataset(value, f"python:{rest}")


def _to_dataset(value: object, name: str) -> Dataset:
    """Return a user's value as a dataset. One that can stay lazy is only read when arrays are needed."""
    if is_lazy(value):
        return defer(value, name, partial(_read_dataset, value, name))
    return _read_dataset(value, name)


def _read_dataset(value: Any, name: str) -> Dataset:
    """Convert a PyTorch or Hugging Face dataset, or a tuple of arrays, to a dataset in memory."""
    value = convert_foreign(value, name)
    if isinstance(value, Dataset | LocalDataset):
        return value  # type: ignore[return-value]
    if isinstance(value, tuple) and len(value) == 2:
        x, y = value
        return arrays(x, y, name=name)
    if isinstance(value, tuple) and len(value) == 4:
        x, y, x_test, y_test = value
        return arrays(x, y, test=(x_test, y_test), name=name)
    raise DataError(f"{name} must return (x, y), (x, y, x_test, y_test) or a Dataset, not {type(value).__name__}")


SOURCES: dict[str, Reader] = {
    "csv": csv,
    **{scheme: getattr(table_sources, scheme) for scheme in TABLE_SCHEMES},
    "folder": read_folder,
    "hf": hf,
    "loader": read_loader,
    "npz": npz,
    "partition": Stored,
    "python": python,
    "site": read_site,
    "sklearn": sklearn,
    "text": read_text,
}
"""The reader for each scheme; ``hansa.config.registry`` adds readers from other packages."""
