"""Resolve the modules, data files and initial models that a plan refers to, relative to the plan file.

This applies only to the user's local plans. A hub or node receives a plan as a string, without a folder.

A data source is written ``scheme:location?option=value``. Paths can occur in its location, in its query, and in a separate
table of options. Those of a *lazy* source, whose examples are read only during training, are made absolute, because the
code that reads them may run in another directory. Other sources' paths only get the plan's folder as a prefix.
"""

from __future__ import annotations

import glob
import importlib
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from hashlib import file_digest
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, unquote_plus, urlencode

from hansa.config.file_patterns import match_paths
from hansa.config.source_strings import FILE_OPTIONS, FILE_SCHEMES, Source
from hansa.core.initial_model import SCHEME
from hansa.errors import ConfigError

FILES: Final = FILE_SCHEMES
"""The schemes that always refer to files. For others, a path counts as a file if it exists next to the plan."""
LAZY_PATHS: Final = frozenset({"folder", "text", "site"})
"""The lazy schemes whose location is a path."""
LAZY: Final = LAZY_PATHS | {"loader"}
"""All lazy schemes."""
PLAN_FOLDERS: Final[set[Path]] = set()
"""The folders that are on ``sys.path`` only because :func:`open_modules` has put them there."""

_PATH_OPTION: Final = re.compile(r"(?:^|[_-])(?:path|root|dir|directory|folder|file)$")
"""Matches the key of a user's option that may hold a path, such as ``data_dir``."""
_FILE_PREFIX: Final = "file:"
_OBJECT_REFERENCE: Final = re.compile(r"(?:python:|loader:)?([A-Za-z_]\w*)[\w.]*:[A-Za-z_]\w*")
"""Matches a ``module:object`` reference in a plan. Its group is the module's top-level package."""


def open_modules(folder: Path, plan: Mapping[str, Any]) -> None:
    """Append the plan's folder to ``sys.path``, so that installed packages take precedence over its modules.

    Args:
        folder: the plan's folder.
        plan: the plan's tables.

    Raises:
        ConfigError: a local module that the plan refers to is shadowed by another of the same name.
    """
    directory = str(folder.resolve())
    if directory not in sys.path:
        sys.path.append(directory)
        PLAN_FOLDERS.add(Path(directory))

    importlib.invalidate_caches()
    tables = [plan.get(key) for key in ("protocol", "learner", "aggregation", "data")]
    for name in dict.fromkeys(_list_referenced_packages(tables)):
        local_files = [path for path in (folder / f"{name}.py", folder / name / "__init__.py") if path.is_file()]
        origin = _find_module_file(name)
        if local_files and origin is not None and origin.resolve() != local_files[0].resolve():
            raise ConfigError(
                f"the plan's module {name!r} ({local_files[0]}) is shadowed by {origin}; rename your module"
            )


def _list_referenced_packages(tables: Sequence[Any]) -> Iterator[str]:
    """Yield the top-level package of each ``module:object`` reference in a plan."""
    stack = list(tables)
    while stack:
        value = stack.pop()
        if isinstance(value, Mapping):
            stack += value.values()
        elif isinstance(value, list):
            stack += value
        elif isinstance(value, str):
            reference = _OBJECT_REFERENCE.fullmatch(value.partition("?")[0])
            if reference:
                yield reference[1]


def _find_module_file(name: str) -> Path | None:
    """Return the file from which Python imports a module, or has imported it."""
    try:
        spec = find_spec(name)
    except ImportError, ValueError:
        return None

    if spec is None or not spec.has_location or spec.origin is None:
        return None
    return Path(spec.origin)


def replace_files_by_digest(inputs: Mapping[str, str], folder: Path) -> tuple[dict[str, str], dict[str, Path]]:
    """Replace each model file in a plan's inputs by its digest; return the new inputs and the files' paths.

    Args:
        inputs: the ``[inputs]`` table, in which ``"file:PATH"`` is relative to ``folder``.
        folder: the plan's folder.

    Raises:
        ConfigError: a file is missing or unreadable.
    """
    references = dict(inputs)
    files = {}
    for name, reference in inputs.items():
        if reference.startswith(_FILE_PREFIX):
            files[name] = folder / reference.removeprefix(_FILE_PREFIX)
            references[name] = content_of(files[name])
    return references, files


def content_of(path: Path) -> str:
    """Return the content-addressed (SHA-256) reference by which a plan identifies a model file.

    Raises:
        ConfigError: it is not a regular file, or is unreadable.
    """
    try:
        if not path.is_file():  # a device or a pipe may never end
            raise ConfigError(f"[inputs] {path} is not a regular file")
        with path.open("rb") as file:
            return SCHEME + file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise ConfigError(f"[inputs] {path} cannot be read: {error.strerror or error}") from None


def resolve_source_paths(source: str, folder: Path) -> str:
    """Resolve the file paths in a source string relative to the plan's folder.

    >>> resolve_source_paths("sklearn:digits", Path("plans")), resolve_source_paths("csv:a.csv?target=x&test=/b.csv", Path("plans"))
    ('sklearn:digits', 'csv:plans/a.csv?target=x&test=/b.csv')

    Args:
        source: ``"scheme:rest?option=value"``.
        folder: the plan's folder.
    """
    return locate_source(Source.parse(source), folder).text


def resolve_option_paths(source: str, options: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Resolve the file paths in a source's options relative to the plan's folder, like :func:`resolve_source_paths`."""
    return locate_options(Source.parse(source).scheme, options, folder)


def locate_source(source: Source, folder: Path) -> Source:
    """Do as :func:`resolve_source_paths` does, for a parsed source."""
    scheme = source.scheme
    if not source.is_well_formed:
        return source
    if scheme in LAZY:
        return resolve_lazy_source(source, folder, search_cwd=True)
    if scheme not in FILES:
        return replace(source, location=_resolve_path(source.location, folder, scheme))

    options = []
    for option in source.query.split("&"):
        key, _, value = option.partition("=")
        if key in FILE_OPTIONS:
            option_path = _resolve_path(unquote_plus(value), folder, scheme)
            options.append(f"{key}={_quote(option_path)}")
        else:
            options.append(option)

    located = source.with_path(_resolve_path(source.path, folder, scheme))
    return replace(located, query="&".join(options))


def locate_options(scheme: str, options: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Do as :func:`resolve_option_paths` does, for the options of a source with this scheme."""
    if scheme in LAZY:
        return resolve_lazy_options(scheme, options, folder, search_cwd=True)

    resolved = dict(options)
    for key, value in options.items():
        if key in FILE_OPTIONS and scheme in FILES and isinstance(value, str):
            resolved[key] = _resolve_path(value, folder, scheme)
        if key == "tables" and scheme in FILES and isinstance(value, Mapping):
            resolved[key] = {name: _resolve_linked_table(entry, folder) for name, entry in value.items()}
    return resolved


def _resolve_linked_table(entry: Any, folder: Path) -> Any:
    """Resolve the paths of an entry of the option ``tables``. An invalid one is left for the reader to report."""
    match entry:
        case str():
            return resolve_source_paths(entry, folder)
        case {"source": str(source), "options": Mapping() as options}:
            options = resolve_option_paths(source, options, folder)
            return {**entry, "source": resolve_source_paths(source, folder), "options": options}
        case {"source": str(source)}:
            return {**entry, "source": resolve_source_paths(source, folder)}
    return entry


def resolve_lazy_source(source: Source, folder: Path, search_cwd: bool = False) -> Source:
    """Make the paths in the location and the query of a lazy source absolute; see :func:`resolve_lazy_options`."""
    scheme = source.scheme
    located = source
    if scheme in LAZY_PATHS:
        located = replace(source, location=_resolve_lazy_option(scheme, "path", source.location, folder, search_cwd))

    # The query keeps its own quoting unless a path in it changes, and an empty one keeps its question mark.
    if not source.query and source.text.endswith("?"):
        return Source.parse(f"{located}?")

    pairs = parse_qsl(source.query, keep_blank_values=True)
    resolved = [(key, _resolve_lazy_option(scheme, key, value, folder, search_cwd)) for key, value in pairs]
    return located if resolved == pairs else replace(located, query=urlencode(resolved))


def resolve_lazy_options(
    scheme: str, options: Mapping[str, Any], folder: Path, search_cwd: bool = False
) -> dict[str, Any]:
    """Make the paths among the options of a lazy source absolute, since the code that reads them may run elsewhere.

    The user's own options have no declared type. A string counts as a path if it starts with ``./`` or ``../``, or if it
    exists below ``folder`` and either contains a slash or has a key such as ``path``, ``root`` or ``data_dir``.

    Args:
        scheme, options: the source's scheme and options.
        folder: the folder of the plan or of the settings file.
        search_cwd: whether a path that is missing there may be relative to the working directory.
    """
    return {key: _resolve_lazy_option(scheme, key, value, folder, search_cwd) for key, value in options.items()}


def looks_like_path(key: str, value: object) -> bool:
    """Return whether an option of the user's own code may name a file or a folder."""
    return isinstance(value, str) and bool("/" in value or os.path.isabs(value) or _PATH_OPTION.search(key))


def _resolve_lazy_option(scheme: str, key: str, value: Any, folder: Path, search_cwd: bool) -> Any:
    """Return an option's value as an absolute path if it is a path by the rules of :func:`resolve_lazy_options`."""
    if not isinstance(value, str) or not value or os.path.isabs(value):
        return value

    is_location = key == "path" and scheme in LAZY_PATHS and "://" not in value
    is_certainly_path = is_location or value.startswith(("./", "../"))
    is_file_option = scheme in ("folder", "text") and key in ("test", "tokenizer")
    may_be_path = is_certainly_path or is_file_option or looks_like_path(key, value)
    if not may_be_path:
        return value

    bases = (folder, Path()) if search_cwd else (folder,)
    for base in bases:
        # The location of a text source may be a glob pattern.
        pattern = os.path.join(glob.escape(str(base)), value)
        if os.path.exists(base / value) or (scheme == "text" and match_paths(pattern)):
            return os.path.abspath(base / value)

    return os.path.abspath(folder / value) if is_certainly_path else value


def _quote(path: str) -> str:
    """Escape the characters of a path that have a meaning in a query string."""
    return path.replace("%", "%25").replace("&", "%26").replace("+", "%2B")


def _resolve_path(path: str, folder: Path, scheme: str) -> str:
    """Return a path or glob pattern below ``folder`` if it matches there, or else relative to the working directory."""
    if not path or Path(path).is_absolute() or folder == Path():
        return path

    escaped_folder = glob.escape(str(folder))
    if match_paths(f"{escaped_folder}/{path}"):
        return f"{escaped_folder}/{path}" if glob.has_magic(path) else f"{folder}/{path}"

    # If the file exists in neither location, the eventual error should show the path next to the plan.
    if scheme in FILES and not match_paths(path):
        return f"{folder}/{path}"
    return path
