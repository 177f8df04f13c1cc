"""Stream a query's rows from any database for which SQLAlchemy has a dialect, such as MySQL, SQL Server or Oracle."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from hansa._installation import describe_machine
from hansa.config.connection_strings import describe_database_error, get_url_password, list_passwords
from hansa.data.readers.formats.columns import import_library
from hansa.data.readers.formats.sql_result import ROWS_PER_BATCH, QueryResult, make_unreadable_date, strip_literals
from hansa.errors import DataError, HansaError

_DEFAULT_DRIVERS: Final = {"mysql": "pymysql", "mariadb": "pymysql", "oracle": "oracledb", "mssql": "pyodbc"}
"""The driver for a URL that names none. SQLAlchemy's own default for MySQL needs a compiler to install."""
_PACKAGES: Final = {"MySQLdb": "mysqlclient", "mysql": "mysql-connector-python", "mssql_python": "mssql-python"}
"""The drivers whose package is named differently from their module."""
_READ_ONLY: Final = {
    "mysql": "SET SESSION TRANSACTION READ ONLY",
    "mariadb": "SET SESSION TRANSACTION READ ONLY",
    "oracle": "SET TRANSACTION READ ONLY",
}
"""The statement that forbids writes. Other databases have none, so their transaction is only rolled back."""
_SELECT: Final = re.compile(r"[\s(;]*(?:select|with|values|table)\b", re.IGNORECASE)

# The codes of column types in MySQL's protocol.
_MYSQL_DATE_TYPES: Final = (7, 10, 12, 14)
_MYSQL_BIT_TYPE: Final = 16


def fetch_with_sqlalchemy(connection_string: str, query: str, table: str, name: str) -> QueryResult:
    """Run a query, or read all of ``table`` if that is set; ``name`` stands for the connection string in errors."""
    sqlalchemy = import_library("sqlalchemy", f"source {name}", "site")
    url = _parse_url(sqlalchemy, connection_string, name)

    # MySQL and Oracle commit a statement such as DROP TABLE at once, so a rollback would come too late.
    if not _SELECT.match(strip_literals(re.sub(r"(?m)^\s*#.*", "", query))):
        raise DataError(f"{name}: only a SELECT statement is allowed")

    result = QueryResult(name)
    try:
        engine = _create_engine(sqlalchemy, url)
        with engine.connect() as connection:  # never commits
            if table:
                quoted_parts = map(engine.dialect.identifier_preparer.quote, table.split("."))
                query = "SELECT * FROM " + ".".join(quoted_parts).replace("%%", "%")  # noqa: S608
            _stream(connection, query, result)
    except HansaError, MemoryError:
        raise
    except ImportError as error:
        reason = _describe_missing_driver(error, url.drivername)
    except sqlalchemy.exc.NoSuchModuleError:
        reason = (
            f"SQLAlchemy has no dialect '{url.drivername}'; check its spelling, or install the package that adds it"
        )
    except Exception as error:  # a driver raises anything for a wrong parameter, and may quote the others
        passwords = [url.password or "", *list_passwords(connection_string)]
        cause = getattr(error, "orig", None) or error
        reason = f"the query failed: {describe_database_error(cause, passwords)}"
    else:
        return result

    raise DataError(f"{name}: {reason}")  # outside the handler, so that it has no context


def _parse_url(sqlalchemy: Any, connection_string: str, name: str) -> Any:
    """Return a URL that names its driver, or raise a ``DataError`` that does not quote it."""
    try:
        url = sqlalchemy.make_url(connection_string)
    except sqlalchemy.exc.ArgumentError, ValueError:
        url = None

    # The rest of a password with an unescaped @ is taken for the host or the database, which a driver would report.
    has_unescaped_at = "@" in get_url_password(connection_string) or connection_string.partition("?")[0].count("@") > 2
    if url is None or has_unescaped_at or "@" in f"{url.host}{url.database}":
        raise DataError(
            f"{name}: invalid database URL; write DIALECT://USER:PASSWORD@HOST/DATABASE, and percent-encode special "
            "characters in the password"
        )

    if url.drivername in _DEFAULT_DRIVERS:
        return url.set(drivername=f"{url.drivername}+{_DEFAULT_DRIVERS[url.drivername]}")
    return url


def _create_engine(sqlalchemy: Any, url: Any) -> Any:
    """Return an engine without a pool, so that closing its connection ends the session."""
    arguments = {}
    if url.drivername.endswith("+pymysql") and url.password:
        arguments["password"] = url.password.encode()  # PyMySQL would use Latin-1, and other clients use UTF-8
    return sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool, connect_args=arguments)


def _describe_missing_driver(error: ImportError, driver: str) -> str:
    if not isinstance(error, ModuleNotFoundError) or not error.name:
        return f"the driver for {driver} cannot be loaded: {error}"  # such as pyodbc without the system's unixODBC

    module, _, _ = error.name.partition(".")
    package = _PACKAGES.get(module, module)
    return f"the driver for {driver} is not installed on {describe_machine()}; run: pip install {package}"


def _stream(connection: Any, query: str, result: QueryResult) -> None:
    """Add a query's rows to ``result``, through a server-side cursor where the driver would otherwise fetch all."""
    dialect = connection.dialect.name
    if dialect in _READ_ONLY:
        connection.exec_driver_sql(_READ_ONLY[dialect])

    # Without no_parameters, a driver takes the % of a LIKE pattern for a placeholder. Oracle rejects a final semicolon.
    streaming = connection.execution_options(stream_results=True, no_parameters=True)
    with streaming.exec_driver_sql(query.rstrip().removesuffix(";")) as rows:
        if not rows.returns_rows:
            return

        # SQLAlchemy closes the cursor after its last row, so the description is read first.
        description = rows.cursor.description
        names = list(rows.keys())
        result.set_names(names)
        is_mysql = dialect in ("mysql", "mariadb")
        converters = [_get_mysql_converter(column[1]) if is_mysql else None for column in description]

        for batch in rows.partitions(ROWS_PER_BATCH):
            columns: list[Sequence[Any]] = []
            for convert, values in zip(converters, zip(*batch, strict=True), strict=True):
                columns.append(values if convert is None else list(map(convert, values)))
            result.add(names, columns)


def _get_mysql_converter(type_code: int) -> Callable[[Any], Any] | None:
    """Return the function that corrects what MySQL's drivers return for a type of column; None if it needs none."""
    if type_code in _MYSQL_DATE_TYPES:
        return _convert_mysql_date
    if type_code == _MYSQL_BIT_TYPE:
        return _convert_mysql_bits
    return None


def _convert_mysql_date(value: Any) -> Any:
    """Convert a date, which is text if it is invalid. The zero date is how MySQL marks a missing one."""
    if not isinstance(value, str):
        return value
    return None if value.startswith("0000-00-00") else make_unreadable_date(value)


def _convert_mysql_bits(value: Any) -> Any:
    return int.from_bytes(value) if isinstance(value, bytes) else value
