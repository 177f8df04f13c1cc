"""The syntax of a source string, and the one declaration of the schemes that read tables."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePath
from typing import Final, NamedTuple


class TableScheme(NamedTuple):
    """A scheme that reads tables.

    Args:
        suffixes: the file suffixes for which a bare path selects the scheme.
        extra: the extra that its reader needs; empty for none.
    """

    suffixes: tuple[str, ...]
    extra: str


TABLE_SCHEMES: Final[Mapping[str, TableScheme]] = {
    "csv": TableScheme((".csv", ".tsv", ".tab"), ""),
    "parquet": TableScheme((".parquet", ".pq"), "parquet"),
    "feather": TableScheme((".feather", ".arrow", ".arrows", ".ipc"), "parquet"),
    "jsonl": TableScheme((".jsonl", ".ndjson", ".json"), "parquet"),
    "libsvm": TableScheme((".libsvm", ".svm", ".svmlight"), "parquet"),
    "excel": TableScheme((".xlsx", ".xlsm", ".xls", ".xlsb", ".ods"), "excel"),
    "sas": TableScheme((".sas7bdat", ".xpt"), "readstat"),
    "spss": TableScheme((".sav", ".zsav", ".por"), "readstat"),
    "stata": TableScheme((".dta",), "readstat"),
    "sql": TableScheme((".sqlite", ".sqlite3", ".db"), "parquet"),
}
FILE_SCHEMES: Final = frozenset({*TABLE_SCHEMES, "npz"})
"""The schemes whose location is a file or a glob pattern, except for the database locations of ``sql``."""
FILE_OPTIONS: Final = frozenset({"test", "codebook", "query_file", "catalog"})
"""The options of those schemes whose values are file paths."""
COMPRESSION_SUFFIXES: Final = (".gz", ".bz2", ".xz", ".zip")

_SUFFIXES: Final = {".npz": "npz"} | {end: name for name, scheme in TABLE_SCHEMES.items() for end in scheme.suffixes}
"""The scheme that each file suffix implies."""
_SCHEME: Final = re.compile(r"[^:/\\?]{2,}:")  # one letter is a Windows drive
_USER_INFO: Final = re.compile(r"(://[^:/@]*):(?!\d+[/?])(?:[^?]*|[^@]*)@")
"""Matches ``://user:password@`` in a URL, but not ``://host:port/``. The password may contain an ``@`` or a ``?``."""
_PASSWORD_PARAMETER: Final = re.compile(r"((?:password|passwd|pwd)\s*=\s*)('(?:[^'\\]|\\.)*'|[^&\s]*)", re.IGNORECASE)
"""Matches ``password=`` and its value, which may be in single quotes."""
_LIBPQ_KEYWORD: Final = re.compile(r"(?:host|hostaddr|dbname|service|user|password|port)\s*=")

_provided_variables: dict[str, str] = {}


def find_scheme(path: str) -> str:
    """Return the scheme that a file's suffix implies; empty if the suffix is unknown.

    >>> find_scheme("visits.XLSX"), find_scheme("rows.jsonl.gz"), find_scheme("notes")
    ('excel', 'jsonl', '')
    """
    name = PurePath(path.lower())
    if name.suffix in COMPRESSION_SUFFIXES:
        return _SUFFIXES.get(PurePath(name.stem).suffix, "csv")
    return _SUFFIXES.get(name.suffix, "")


def add_scheme(source: str) -> str:
    """Prefix a bare path with the scheme that its suffix implies, and a bare PostgreSQL URL with ``sql``.

    >>> add_scheme("wards/*.sav?target=ill"), add_scheme("sklearn:iris")
    ('spss:wards/*.sav?target=ill', 'sklearn:iris')
    """
    if re.match(r"(?:postgres(?:ql)?(?:\+\w+)?|sqlite)://", source):
        return f"sql:{source}"
    if _SCHEME.match(source):
        return source

    path, _, _ = source.partition("?")
    scheme = find_scheme(path)
    return f"{scheme}:{source}" if scheme else source


def split_source(source: str) -> tuple[str, str, str]:
    """Return the scheme, the location and the query string of ``scheme:location?query``, or of a bare path.

    >>> split_source("sql:postgresql://ann:why?@db/clinic?table=visits")
    ('sql', 'postgresql://ann:why?@db/clinic', 'table=visits')
    """
    scheme, _, rest = add_scheme(source).partition(":")

    # A database password may contain a question mark, so the query can only start after it.
    user_info = _USER_INFO.search(rest) if scheme == "sql" else None
    start = user_info.end() if user_info else 0
    location, _, query = rest[start:].partition("?")
    return scheme, rest[:start] + location, query


def split_path(scheme: str, location: str) -> tuple[str, str]:
    """Split a location into a prefix and the path that follows it, which is empty if the location names no file.

    >>> split_path("sql", "file:dsn.txt"), split_path("sql", "env:DSN"), split_path("csv", "a.csv")
    (('file:', 'dsn.txt'), ('env:DSN', ''), ('', 'a.csv'))
    """
    if scheme == "sql":
        for prefix in ("file:", "sqlite:///"):
            if location.startswith(prefix):
                return prefix, location.removeprefix(prefix)
        if location.startswith("env:") or is_connection_string(location):
            return location, ""
    return ("", location) if scheme in FILE_SCHEMES else (location, "")


def list_variables(sources: Iterable[str]) -> list[str]:
    """Return the environment variables that ``sql:env:NAME`` sources read."""
    variables = []
    for source in sources:
        if source.startswith("sql:env:"):
            _, location, _ = split_source(source)
            variables.append(location.removeprefix("env:"))
    return variables


def provide_variables(values: Mapping[str, str]) -> None:
    """Give ``sql:env:NAME`` sources these values in place of any earlier ones. No child process inherits them."""
    _provided_variables.clear()
    _provided_variables.update(values)


def read_variable(name: str) -> str:
    """Return the value for a ``sql:env:NAME`` source: the provided one, or else the environment's; empty for neither."""
    return _provided_variables.get(name) or os.environ.get(name, "")


def is_connection_string(location: str) -> bool:
    """Return whether a location is a database URL or a libpq keyword string."""
    return "://" in location or bool(_LIBPQ_KEYWORD.match(location))


def redact(source: str) -> str:
    """Return a source or a connection string without its password.

    >>> redact("sql:postgresql://ann:s3cr@t@db:5432/clinic"), redact("host=db password='a b' user=ann")
    ('sql:postgresql://ann:***@db:5432/clinic', 'host=db password=*** user=ann')
    """
    without_url_password = _USER_INFO.sub(r"\1:***@", source)
    return _PASSWORD_PARAMETER.sub(r"\1***", without_url_password)


def has_password(value: object) -> bool:
    """Return whether a source, or any string in nested lists and mappings, is a connection string with a password."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list):
        return any(has_password(item) for item in value)

    scheme, location, query = split_source(str(value))
    if scheme.startswith("postgres") or scheme == "sql":
        return redact(location) != location or "&password=" in f"&{query}"
    return False
