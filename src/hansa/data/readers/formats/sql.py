"""Run a query in a read-only transaction on SQLite or PostgreSQL. No error or name holds the password."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from hansa.config.source_strings import is_connection_string, read_variable, redact
from hansa.config.text_files import read_text
from hansa.data.readers.formats.columns import build_table, import_library
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.errors import ConfigError, DataError

_CONNECT_TIMEOUT_SECONDS: Final = 30
_POSTGRESQL_URL: Final = re.compile(r"postgres(?:ql)?(?:\+\w+)?://")
_LITERAL_OR_COMMENT: Final = re.compile(r"""'[^']*'|"[^"]*"|--[^\n]*|/\*.*?\*/""", re.DOTALL)


class _Result(NamedTuple):
    """A query's column names and rows."""

    names: list[str]
    rows: list[Sequence[Any]]


def resolve_connection(location: str) -> str:
    """Return the connection string or SQLite path at ``env:NAME`` or ``file:PATH``, or else the location itself."""
    if location.startswith("env:"):
        name = location.removeprefix("env:")
        connection = read_variable(name).strip()
        if not connection:
            raise DataError(f"the environment variable {name} is not set; set it to the database's connection string")
    elif location.startswith("file:"):
        connection = _read_file(location.removeprefix("file:")).strip()
    else:
        return location.removeprefix("sqlite:///")

    # Anything else may be a bare password, which the error for a missing file would quote.
    if not is_connection_string(connection) and not os.path.isfile(connection):
        raise DataError(
            f"{location} holds neither a connection string (postgresql://USER@HOST/DATABASE) nor a SQLite file"
        )

    return connection.removeprefix("sqlite:///")


def build_query(query: str, query_file: str, table: str) -> str:
    """Return the statement that one of the three options gives; empty if none is set."""
    set_options = [option for option in (query, query_file, table) if option]
    if len(set_options) > 1:
        raise DataError("set only one of query=, query_file= and table=")
    if table:
        return _select_all(*table.split("."))
    return _read_file(query_file) if query_file else query


def read_query(location: str, settings: Mapping[str, str], options: TableOptions) -> RawTable:
    """Read the rows to predict, in the database's order, from a source such as ``sql:env:DSN?table=applicants``."""
    # The source arrives as a path, in which "//" has become "/". A URL, or a query with a slash, may thus be corrupt.
    may_be_corrupt = "/" in settings.get("query", "") or re.match(r"postgres[\w+]*:/", location)
    has_other_settings = settings.keys() - {"query", "query_file", "table"}
    if may_be_corrupt or has_other_settings:
        raise DataError("to predict from SQL, write sql:FILE, sql:env:NAME or sql:file:PATH with table= or query_file=")

    statement = build_query(settings.get("query", ""), settings.get("query_file", ""), settings.get("table", ""))
    connection = resolve_connection(location)
    if is_connection_string(connection):
        return read_postgresql(connection, statement, f"sql:{redact(location)}", options, sort=False)
    return read_sqlite(Path(connection), options, query=statement, sort=False)


def read_sqlite(path: Path, options: TableOptions, *, query: str = "", sort: bool = True) -> RawTable:
    """Run a query on a SQLite file; without one, read its only table."""
    import sqlite3  # slow to import, and few simulations need it

    read_actions = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as connection:
            # mode=ro alone still lets ATTACH and VACUUM INTO create files.
            connection.set_authorizer(
                lambda action, *_: sqlite3.SQLITE_OK if action in read_actions else sqlite3.SQLITE_DENY
            )
            if not query:
                listing = "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite_%'"
                tables = [name for (name,) in connection.execute(listing)]
                if len(tables) != 1:
                    raise DataError(f"{path} is a SQLite database; use sql: with query= or table=: {', '.join(tables)}")
                query = _select_all(tables[0])
            result = _fetch(connection.execute(query))
    except sqlite3.Error as error:
        reason = "only a SELECT statement is allowed" if "authoriz" in str(error) else error
        raise DataError(f"{path}: the SQLite query failed: {reason}") from None

    return _build(result, query, options, name=path.name, stem=path.stem, sort=sort)


def read_postgresql(
    connection_string: str, query: str, name: str, options: TableOptions, *, sort: bool = True
) -> RawTable:
    """Run a query on PostgreSQL; ``name`` stands for the connection string in errors."""
    if "://" in connection_string and not _POSTGRESQL_URL.match(connection_string):
        raise DataError(f"{name}: only SQLite and PostgreSQL are supported; return a data frame from a python: source")
    if not query:
        raise DataError(f"{name} needs query=, query_file= or table=")

    psycopg = import_library("psycopg", f"source {name}", "sql")
    parameters = {"connect_timeout": _CONNECT_TIMEOUT_SECONDS, **_parse_connection(psycopg, connection_string, name)}
    try:
        with closing(psycopg.connect(**parameters)) as connection:
            connection.read_only = True
            connection.execute("SET TIME ZONE 'UTC'")
            # A prepared statement is a single one, so it cannot commit and continue outside the transaction.
            result = _fetch(connection.execute(query, prepare=True))
    except psycopg.Error as error:
        reason = _describe_error(error, password=str(parameters.get("password", "")))
    else:
        return _build(result, query, options, name=name, stem="query", sort=sort)

    raise DataError(f"{name}: the PostgreSQL query failed: {reason}")  # outside the handler, so that it has no context


def _parse_connection(psycopg: Any, connection_string: str, name: str) -> dict[str, Any]:
    """Return the parameters in a PostgreSQL connection string, or raise a ``DataError`` that does not quote it."""
    parameters: dict[str, Any] | None
    try:
        parameters = psycopg.conninfo.conninfo_to_dict(_POSTGRESQL_URL.sub("postgresql://", connection_string, 1))
    except (psycopg.Error, ValueError):
        parameters = None  # libpq's message quotes the string

    # libpq takes the rest of a password with an unescaped @ or / for the host, port or database, and would report it.
    if parameters is None or any("@" in str(parameters.get(key, ""))[1:] for key in ("host", "port", "dbname")):
        raise DataError(f"{name}: invalid connection string; percent-encode special characters in the password")
    return parameters


def _describe_error(error: Exception, password: str) -> str:
    """Return the first line of a database error, without the password."""
    lines = str(error).splitlines()
    reason = redact(lines[0] if lines else type(error).__name__)
    if password:
        for spelling in {password, unquote(password)}:
            reason = reason.replace(spelling, "***")
    return reason


def _read_file(path: str) -> str:
    try:
        return read_text(Path(path))
    except ConfigError as error:
        raise DataError(f"{path} {error}") from None


def _select_all(*name: str) -> str:
    """Return the query for a whole table, whose name is given in parts, such as its schema and its own name."""
    quoted_parts = ['"' + part.replace('"', '""') + '"' for part in name]
    return "SELECT * FROM " + ".".join(quoted_parts)  # noqa: S608


def _fetch(cursor: Any) -> _Result:
    if not cursor.description:
        return _Result(names=[], rows=[])
    return _Result(names=[column[0] for column in cursor.description], rows=cursor.fetchall())


def _build(result: _Result, query: str, options: TableOptions, *, name: str, stem: str, sort: bool) -> RawTable:
    """Build the table of a query's result; with ``sort``, its rows are sorted unless the query orders them."""
    names, rows = result
    if sort and not _is_ordered(query):
        # Without ORDER BY a database may return any order, and a seeded split would differ between runs.
        rows.sort(key=lambda row: list(map(_get_sort_key, row)))

    origins = RowOrigins.of(f"{name}, row", range(1, len(rows) + 1))
    columns = list(zip(*rows, strict=True)) or [() for _ in names]
    return build_table(names, columns, origins, f"the query on {name}", stem, options)


def _is_ordered(query: str) -> bool:
    """Return whether the outermost query has an ORDER BY clause.

    >>> _is_ordered("select * from t order by day"), _is_ordered("select rank() over (order by day) from t")
    (True, False)
    """
    text = _LITERAL_OR_COMMENT.sub(" ", query)

    # Remove everything in parentheses, from the innermost outwards.
    removed = 1
    while removed:
        text, removed = re.subn(r"\([^()]*\)", " ", text)
    return bool(re.search(r"\border\s+by\b", text, re.IGNORECASE))


def _get_sort_key(value: object) -> tuple[int, Any]:
    """Order values of any type: missing ones first, then numbers, then the rest as text."""
    if value is None or value != value:  # noqa: PLR0124
        return 0, 0
    if isinstance(value, int | float | Decimal):
        return 1, value
    return 2, str(value)
