"""The syntax of a source string, and the one declaration of the schemes that read tables."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final, NamedTuple, final
from urllib.parse import parse_qsl


class TableScheme(NamedTuple):
    """A scheme that reads tables.

    Args:
        suffixes: the file suffixes for which a bare path selects the scheme.
        library: the optional module that its reader imports; empty for none.
    """

    suffixes: tuple[str, ...]
    library: str


TABLE_SCHEMES: Final[Mapping[str, TableScheme]] = {
    "csv": TableScheme((".csv", ".tsv", ".tab"), ""),
    "parquet": TableScheme((".parquet", ".pq"), ""),
    "feather": TableScheme((".feather", ".arrow", ".arrows", ".ipc"), ""),
    "jsonl": TableScheme((".jsonl", ".ndjson", ".json"), ""),
    "libsvm": TableScheme((".libsvm", ".svm", ".svmlight"), ""),
    "excel": TableScheme((".xlsx", ".xlsm", ".xls", ".xlsb", ".ods"), "python_calamine"),
    "sas": TableScheme((".sas7bdat", ".xpt"), "pyreadstat"),
    "spss": TableScheme((".sav", ".zsav", ".por"), "pyreadstat"),
    "stata": TableScheme((".dta",), "pyreadstat"),
    "sql": TableScheme((".sqlite", ".sqlite3", ".db"), ""),
    "images": TableScheme((), ""),
}
FILE_SCHEMES: Final = frozenset({*TABLE_SCHEMES, "npz"})
"""The schemes whose location is a file or a glob pattern, except for the database locations of ``sql``."""
FILE_OPTIONS: Final = frozenset({"test", "codebook", "query_file", "catalog"})
"""The options of those schemes whose values are file paths."""
COMPRESSION_SUFFIXES: Final = (".gz", ".bz2", ".xz", ".zip")

_SUFFIXES: Final = {".npz": "npz"} | {end: name for name, scheme in TABLE_SCHEMES.items() for end in scheme.suffixes}
"""The scheme that each file suffix implies."""
_SCHEME: Final = re.compile(r"[^:/\\?]{2,}:")  # one letter is a Windows drive
SQLITE_URL: Final = re.compile(r"^sqlite(?:\+\w+)?:///")
"""Matches what precedes the path in the URL of a SQLite file."""
ODBC_STRING: Final = re.compile(r"(?:driver|dsn|server|data source|uid|pwd)\s*=[^;]*;", re.IGNORECASE)
"""Matches the start of an ODBC connection string, such as ``Driver={...};Server=...``."""
_DATABASE_URL: Final = re.compile(r"(?:postgres(?:ql)?|sqlite|mysql|mariadb|mssql|oracle)(?:\+\w+)?://")
_PORT: Final = r"\d+(?:,[\w.-]+(?::\d+)?)*(?:/[^?@]*)?(?:\?|$)"
_USER_INFO: Final = re.compile(rf"(://[^:/@]*(?:@[\w.-]+)?):(?!{_PORT})(?:[^?]*|[^@]*)@")
"""Matches ``://user:password@`` in a URL, but not ``://host:port/`` or ``://host:port,host:port/``.

The password may contain an ``@`` or a ``?``, and the user may be ``name@server``, as on Azure.
"""
_CREDENTIAL_KEY: Final = r"\w*(?:password|passwd|pwd|secret|token)"
_ODBC_VALUE: Final = r"\{(?:[^}]|\}\})*\}|[^;]*"
_PASSWORD_PATTERNS: Final = (
    re.compile(r"(odbc_connect=)((?=[^&]*(?:pwd|password))[^&]*)", re.IGNORECASE),
    re.compile(rf"(;\s*{_CREDENTIAL_KEY}\s*=\s*)({_ODBC_VALUE})", re.IGNORECASE),
    re.compile(rf"(\bpwd\s*=\s*)({_ODBC_VALUE})(?=;)", re.IGNORECASE),  # the first entry of an ODBC string
    re.compile(r"(oracle[\w+]*://[^:/@]+/)([^@?]*)(?=@)"),  # user/password@host, as in SQL*Plus
    re.compile(r"((?:password|passwd|pwd)\s*=\s*)('(?:[^'\\]|\\.)*'|[^&\s]*)", re.IGNORECASE),
)
"""The other places of a password in a connection string. The first group precedes it, and the second is the password."""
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
    """Prefix a bare path with the scheme that its suffix or final slash implies, and a bare database URL with ``sql``.

    >>> add_scheme("wards/*.sav?target=ill"), add_scheme("sklearn:iris")
    ('spss:wards/*.sav?target=ill', 'sklearn:iris')
    """
    if _DATABASE_URL.match(source):
        return f"sql:{source}"
    if _SCHEME.match(source):
        return source

    path, _, _ = source.partition("?")
    scheme = find_scheme(path)
    if not scheme and path.endswith("/"):
        scheme = "folder"
    if path.lower().endswith((".rda", ".rdata", ".rds")):
        scheme = "csv"  # The reader of tables recognizes R's formats, and says how to convert them.
    return f"{scheme}:{source}" if scheme else source


def to_image_table(source: str) -> str:
    """Return the source that reads folders of classes as tables, and any other source unchanged.

    >>> to_image_table("folder:xrays"), to_image_table("sites/*"), to_image_table("sites/*.csv")
    ('images:xrays', 'images:sites/*', 'sites/*.csv')
    """
    explicit = add_scheme(source)
    is_folder = explicit.startswith("folder:") or (source and not _SCHEME.match(explicit))
    return f"images:{explicit.removeprefix('folder:')}" if is_folder else source


@final
@dataclass(frozen=True)
class Source:
    """A data source, which users write as ``scheme:location?query``, or as a bare path.

    A plan or a binding parses its sources when it is read, and all other code gets this value.

    Args:
        scheme: the kind of source, such as ``csv`` or ``sql``.
        location: a path, a pattern, a connection string or a name, as the scheme defines it.
        query: the options that follow the question mark, as they were written.

    >>> source = Source.parse("sql:postgresql://ann:why?@db/clinic?table=visits")
    >>> source.scheme, source.location, source.query
    ('sql', 'postgresql://ann:why?@db/clinic', 'table=visits')
    >>> str(Source.parse("wards/*.sav?target=ill"))
    'spss:wards/*.sav?target=ill'
    """

    scheme: str
    location: str = ""
    query: str = ""

    @classmethod
    def parse(cls, text: str) -> Source:
        """Return the source that a user's text names."""
        scheme, _, rest = add_scheme(text).partition(":")

        # A database password may contain a question mark, so the query can only start after it.
        user_info = _USER_INFO.search(rest) if scheme == "sql" else None
        start = user_info.end() if user_info else 0
        location, _, query = rest[start:].partition("?")
        return cls(scheme, rest[:start] + location, query)

    @property
    def is_table(self) -> bool:
        """Whether the scheme reads tables."""
        return self.scheme in TABLE_SCHEMES

    def __str__(self) -> str:
        address = f"{self.scheme}:{self.location}"
        return f"{address}?{self.query}" if self.query else address

    def __repr__(self) -> str:
        # A traceback or a log must not show a database's password.
        return f"Source({redact(str(self))!r})"


def split_source(source: str) -> tuple[str, str, str]:
    """Return the scheme, the location and the query string of ``scheme:location?query``, or of a bare path.

    >>> split_source("sql:postgresql://ann:why?@db/clinic?table=visits")
    ('sql', 'postgresql://ann:why?@db/clinic', 'table=visits')
    """
    parsed = Source.parse(source)
    return parsed.scheme, parsed.location, parsed.query


def split_path(scheme: str, location: str) -> tuple[str, str]:
    """Split a location into a prefix and the path that follows it, which is empty if the location names no file.

    >>> split_path("sql", "file:dsn.txt"), split_path("sql", "env:DSN"), split_path("csv", "a.csv")
    (('file:', 'dsn.txt'), ('env:DSN', ''), ('', 'a.csv'))
    """
    if scheme == "sql":
        prefix = re.match("file:", location) or SQLITE_URL.match(location)
        if prefix:
            return prefix.group(), location[prefix.end() :]
        if location.startswith("env:") or is_connection_string(location):
            return location, ""
    return ("", location) if scheme in FILE_SCHEMES else (location, "")


def list_linked_sources(options: object) -> list[str]:
    """Return the source strings of the linked tables among a source's options, which need not be valid.

    >>> list_linked_sources({"tables": {"labs": "labs.csv", "drugs": {"source": "sql:env:DSN"}}})
    ['labs.csv', 'sql:env:DSN']
    """
    tables = options.get("tables") if isinstance(options, Mapping) else None
    entries = tables.values() if isinstance(tables, Mapping) else ()
    sources = [entry.get("source") if isinstance(entry, Mapping) else entry for entry in entries]
    return [source for source in sources if isinstance(source, str)]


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
    """Return whether a location is a database URL, a libpq keyword string or an ODBC string."""
    return "://" in location or bool(_LIBPQ_KEYWORD.match(location) or ODBC_STRING.match(location))


def redact(source: str) -> str:
    """Return a source or a connection string without its password.

    >>> redact("sql:postgresql://ann:s3cr@t@db:5432/clinic"), redact("host=db password='a b' user=ann")
    ('sql:postgresql://ann:***@db:5432/clinic', 'host=db password=*** user=ann')
    """
    redacted = _USER_INFO.sub(r"\1:***@", source)
    for pattern in _PASSWORD_PATTERNS:
        redacted = pattern.sub(r"\1***", redacted)

    # Outside a URL, an option such as pad_token is no secret.
    if "://" in source:
        redacted = re.sub(rf"(?i)([?&]{_CREDENTIAL_KEY}=)[^&\s]*", r"\1***", redacted)
    return redacted


def list_passwords(connection_string: str) -> list[str]:
    """Return the secrets among the parameters of a database URL, as its driver receives them.

    >>> list_passwords("mssql+pyodbc:///?odbc_connect=UID%3Dann%3BPWD%3D%7Ba%3Bb%7D&access_token=c+d")
    ['a;b', 'c d']
    """
    passwords = []
    for key, value in parse_qsl(connection_string.partition("?")[2]):
        if re.fullmatch(_CREDENTIAL_KEY, key, re.IGNORECASE):
            passwords.append(value)
        elif key == "odbc_connect":
            entries = re.findall(rf"(?:^|;)\s*{_CREDENTIAL_KEY}\s*=\s*({_ODBC_VALUE})", value, re.IGNORECASE)
            passwords += [entry.removeprefix("{").removesuffix("}") for entry in entries]
    return passwords


def describe_database_error(error: BaseException, passwords: Iterable[str]) -> str:
    """Return the first line of a driver's error, without any of the connection's passwords."""
    text = type(error).__name__ if isinstance(error, UnicodeError) else str(error)  # that one quotes a character
    for password in sorted(filter(None, passwords), key=len, reverse=True):
        text = text.replace(password, "***").replace(repr(password)[1:-1], "***")

    lines = text.splitlines()
    return redact(lines[0]) if lines else type(error).__name__


def has_password(value: object) -> bool:
    """Return whether a source, or any string in nested lists and mappings, is a connection string with a password."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list):
        return any(has_password(item) for item in value)

    scheme, location, query = split_source(str(value))
    if scheme.startswith("postgres") or scheme == "sql":
        return redact(location) != location or "&password=" in f"&{query}" or bool(list_passwords(f"?{query}"))
    return False
