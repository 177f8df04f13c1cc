"""Run a read-only query on a SQLite file or a database server. No error or name holds the password."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from hansa.config.connection_strings import ODBC_STRING, SQLITE_URL, is_connection_string, redact
from hansa.config.source_variables import read_variable
from hansa.config.text_files import read_text
from hansa.data.read_context import ReadContext
from hansa.data.readers.formats.sql_alchemy import fetch_with_sqlalchemy
from hansa.data.readers.formats.sql_postgresql import POSTGRESQL_URL, fetch_postgresql
from hansa.data.readers.formats.sql_result import ROWS_PER_BATCH, QueryResult
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.errors import ConfigError, DataError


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
        return SQLITE_URL.sub("", location)

    # Anything else may be a bare password, which the error for a missing file would quote.
    if not is_connection_string(connection) and not os.path.isfile(connection):
        raise DataError(
            f"{location} holds neither a connection string (DIALECT://USER@HOST/DATABASE) nor a SQLite file"
        )

    return SQLITE_URL.sub("", connection)


def build_query(query: str, query_file: str, table: str) -> str:
    """Return the statement that one of the three options gives; empty if none is set."""
    set_options = [option for option in (query, query_file, table) if option]
    if len(set_options) > 1:
        raise DataError("set only one of query=, query_file= and table=")
    if table:
        return _select_all(*table.split("."))
    return _read_file(query_file) if query_file else query


def read_query(location: str, settings: Mapping[str, str], options: TableOptions, context: ReadContext) -> RawTable:
    """Read the rows to predict, in the database's order, from a source such as ``sql:env:DSN?table=applicants``."""
    # The source arrives as a path, in which "//" has become "/". A URL, or a query with a slash, may thus be corrupt.
    may_be_corrupt = "/" in settings.get("query", "") or re.match(r"(?!file:)[\w+]{2,}:/", location)
    has_other_settings = settings.keys() - {"query", "query_file", "table"}
    if may_be_corrupt or has_other_settings:
        raise DataError("to predict from SQL, write sql:FILE, sql:env:NAME or sql:file:PATH with table= or query_file=")

    table = settings.get("table", "")
    statement = build_query(settings.get("query", ""), settings.get("query_file", ""), table)
    connection = resolve_connection(location)
    if is_connection_string(connection):
        name = f"sql:{redact(location)}"
        return read_database(connection, statement, name, options, context, table=table, for_prediction=True)
    return read_sqlite(Path(connection), options, context, query=statement, for_prediction=True)


def read_sqlite(
    path: Path, options: TableOptions, context: ReadContext, *, query: str = "", for_prediction: bool = False
) -> RawTable:
    """Run a query on a SQLite file; without one, read its only table. Rows for a prediction are not sorted."""
    import sqlite3  # slow to import, and few simulations need it

    from hansa.data.readers.formats.sqlite_file import open_read_only

    result = QueryResult(path.name)
    read_actions = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
    try:
        with open_read_only(path) as connection:
            connection.execute("PRAGMA temp_store = MEMORY")  # a large sort would fill a container's /tmp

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

            cursor = connection.execute(query)
            names = [column[0] for column in cursor.description or ()]
            result.set_names(names)
            while batch := cursor.fetchmany(ROWS_PER_BATCH):
                result.add(names, zip(*batch, strict=True))
    except sqlite3.Error as error:
        reason = "only a SELECT statement is allowed" if "authoriz" in str(error) else error
        raise DataError(f"{path}: the SQLite query failed: {reason}") from None

    return result.build(query, options, context, stem=path.stem, for_prediction=for_prediction)


def read_database(
    connection_string: str,
    query: str,
    name: str,
    options: TableOptions,
    context: ReadContext,
    *,
    table: str,
    for_prediction: bool = False,
) -> RawTable:
    """Run a query on a database server.

    Args:
        connection_string: a SQLAlchemy URL, or any connection string of libpq.
        query: the statement, as :func:`build_query` returns it.
        name: stands for the connection string in errors.
        options: the source's options.
        table: the option of that name, if it gave the statement. Databases differ in how they quote a name.
        for_prediction: whether the rows keep the database's order.
    """
    if not query:
        raise DataError(f"{name} needs query=, query_file= or table=")
    if ODBC_STRING.match(connection_string):
        raise DataError(
            f"{name}: an ODBC connection string does not say which dialect the database speaks; percent-encode it, and "
            "write mssql+pyodbc:///?odbc_connect=STRING"
        )

    if POSTGRESQL_URL.match(connection_string) or not re.match(r"[\w+:-]+://", connection_string):
        result = fetch_postgresql(connection_string, query, name)
    else:
        result = fetch_with_sqlalchemy(connection_string, query, table, name)
    return result.build(query, options, context, stem="query", for_prediction=for_prediction)


def _read_file(path: str) -> str:
    try:
        return read_text(Path(path))
    except ConfigError as error:
        raise DataError(f"{path} {error}") from None


def _select_all(*name: str) -> str:
    """Return the query for a whole table, whose name is given in parts, such as its schema and its own name."""
    quoted_parts = ['"' + part.replace('"', '""') + '"' for part in name]
    return "SELECT * FROM " + ".".join(quoted_parts)  # noqa: S608
