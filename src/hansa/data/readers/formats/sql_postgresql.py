"""Stream a query's rows from PostgreSQL.

This uses psycopg without SQLAlchemy, whose URLs cannot express all of libpq's connection strings.
"""

from __future__ import annotations

import re
from contextlib import closing
from itertools import islice
from typing import Any, Final
from urllib.parse import unquote

from hansa.config.connection_strings import describe_database_error
from hansa.data.readers.formats.columns import import_library
from hansa.data.readers.formats.sql_result import ROWS_PER_BATCH, QueryResult, UnreadableValue, make_unreadable_date
from hansa.errors import DataError

POSTGRESQL_URL: Final = re.compile(r"postgres(?:ql)?(?:\+\w+)?://")
_CONNECT_TIMEOUT_SECONDS: Final = 30
_OUTPUT_STYLES: Final = {"DateStyle": "ISO", "IntervalStyle": "postgres"}
"""The styles that psycopg can parse. Setting them keeps the session's time zone, and its order of day and month."""
_TIME_TYPES: Final = ("date", "timestamp", "timestamptz", "time", "timetz", "interval")
_TEXT_TYPES: Final = (0, "text", "varchar", "bpchar", "name", '"char"')
"""The types that psycopg loads as text; 0 stands for those that it does not know, such as enums."""


def fetch_postgresql(connection_string: str, query: str, name: str) -> QueryResult:
    """Run a query in a read-only transaction; ``name`` stands for the connection string in errors."""
    psycopg = import_library("psycopg", f"source {name}", "site")
    parameters = {"connect_timeout": _CONNECT_TIMEOUT_SECONDS, **_parse_connection(psycopg, connection_string, name)}
    result = QueryResult(name)
    try:
        with closing(psycopg.connect(**parameters)) as connection:
            connection.read_only = True
            _stream(psycopg, connection, query, result)
    except (psycopg.Error, UnicodeError) as error:
        passwords = [str(parameters.get(key, "")) for key in ("password", "sslpassword")]
        reason = describe_database_error(error, [*passwords, *map(unquote, passwords)])
    else:
        return result

    raise DataError(f"{name}: the PostgreSQL query failed: {reason}")  # outside the handler, so that it has no context


def _parse_connection(psycopg: Any, connection_string: str, name: str) -> dict[str, Any]:
    """Return the parameters in a PostgreSQL connection string, or raise a ``DataError`` that does not quote it."""
    parameters: dict[str, Any] | None
    try:
        parameters = psycopg.conninfo.conninfo_to_dict(POSTGRESQL_URL.sub("postgresql://", connection_string, 1))
    except psycopg.Error, ValueError:
        parameters = None  # libpq's message quotes the string

    # libpq takes the rest of a password with an unescaped @ or / for the host, port or database, and would report it.
    if parameters is None or any("@" in str(parameters.get(key, ""))[1:] for key in ("host", "port", "dbname")):
        raise DataError(f"{name}: invalid connection string; percent-encode special characters in the password")
    return parameters


def _stream(psycopg: Any, connection: Any, query: str, result: QueryResult) -> None:
    """Add a query's rows to ``result`` as the server sends them."""
    for setting, style in _OUTPUT_STYLES.items():
        current, _, _ = (connection.info.parameter_status(setting) or style).partition(",")
        if current != style:
            connection.execute(f"SET {setting} = {style}")

    # Such a database stores bytes in no declared encoding, which today are most likely UTF-8.
    has_no_encoding = connection.info.parameter_status("client_encoding") == "SQL_ASCII"
    encoding = "utf-8" if has_no_encoding else connection.info.encoding
    _tolerate_unreadable_times(psycopg, connection.adapters)
    if has_no_encoding:
        _decode_as_utf8(psycopg, connection.adapters)

    # Unlike DECLARE CURSOR, streaming takes any statement and allows a parallel plan. The extended protocol accepts only
    # one statement, so the query cannot commit and continue outside the transaction.
    cursor = connection.cursor()
    chunk_rows = ROWS_PER_BATCH if psycopg.capabilities.has_stream_chunked() else 1

    def list_names(fields: Any) -> list[str]:
        return [fields.fname(index).decode(encoding, "replace") for index in range(fields.nfields)]

    with closing(cursor.stream(query.encode(encoding), size=chunk_rows)) as rows:
        while batch := list(islice(rows, ROWS_PER_BATCH)):
            result.add(list_names(cursor.pgresult), zip(*batch, strict=True))

    # A stream without rows has no description, but the server still has its unnamed statement.
    if cursor.pgresult is None:
        result.set_names(list_names(connection.pgconn.describe_prepared(b"")))


def _tolerate_unreadable_times(psycopg: Any, adapters: Any) -> None:
    """Load a value such as ``infinity`` as an :class:`UnreadableValue`, since its column may be dropped."""

    class TimeLoader(psycopg.adapt.Loader):  # type: ignore[misc]
        def __init__(self, oid: int, context: Any = None) -> None:
            super().__init__(oid, context)
            self._load = psycopg.adapters.get_loader(oid, psycopg.pq.Format.TEXT)(oid, context).load

        def load(self, data: Any) -> Any:
            try:
                return self._load(data)
            except psycopg.DataError:
                return make_unreadable_date(bytes(data).decode())

    for type_name in _TIME_TYPES:
        adapters.register_loader(type_name, TimeLoader)


def _decode_as_utf8(psycopg: Any, adapters: Any) -> None:
    """Load the text of a SQL_ASCII database, which psycopg would return as bytes."""
    problem = "text that is not UTF-8; add its encoding to the connection string, such as client_encoding=WIN1252"

    class TextLoader(psycopg.adapt.Loader):  # type: ignore[misc]
        def load(self, data: Any) -> str | UnreadableValue:
            try:
                return bytes(data).decode()
            except UnicodeDecodeError:
                return UnreadableValue(bytes(data).decode(errors="backslashreplace"), problem)

    for type_name in _TEXT_TYPES:
        adapters.register_loader(type_name, TextLoader)
