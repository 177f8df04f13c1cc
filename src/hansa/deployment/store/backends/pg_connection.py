"""PostgreSQL connections, and the translation of psycopg errors into Hansa's."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Final, final

import psycopg
from psycopg import adapt, conninfo, errors

from hansa.deployment.store.backends.pg_deadline import DeadlineConnection, NoAnswer
from hansa.deployment.store.backends.pg_pipeline import encode_parameter
from hansa.errors import ConfigError, StoreError, Unavailable

_MIN_SERVER_VERSION: Final = 13
_CONNECTION_DEFAULTS: Final = {
    "connect_timeout": "5",
    "tcp_user_timeout": "5000",
    "keepalives_idle": "5",
    "application_name": "hansa hub",
    "target_session_attrs": "read-write",
}
"""Connection defaults, which the URL can override. Short timeouts keep an unreachable server from stalling the hub."""
IDLE_SECONDS: Final = 3
"""The server ends a session that idles this long in a transaction, so a paused hub holds no lock against its successor."""
_SESSION: Final = f"""
    SET synchronous_commit = on; SET lock_timeout = '10s'; SET idle_in_transaction_session_timeout = '{IDLE_SECONDS}s';
    SET standard_conforming_strings = on; SET extra_float_digits = 1; SET default_transaction_isolation = 'read committed';
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN ('idle_session_timeout', 'transaction_timeout')
"""  # noqa: S608 - constant SQL
"""Session settings, which override the database's defaults.

Under a stricter isolation level, the fencing check would conflict with the lease's renewals. The last two timeouts
exist only in newer servers.
"""

_REPLACED: Final = errors.DivisionByZero
"""Raised by the fencing check, :data:`~hansa.deployment.store.backends.pg_lease.CHECK`; no other statement divides."""
_READ_ONLY: Final = errors.ReadOnlySqlTransaction
"""Raised by a standby server, or by one that its provider made read-only because its disk is full."""
_TRANSIENT_ERRORS: Final = (
    _REPLACED,
    _READ_ONLY,
    errors.IdleInTransactionSessionTimeout,
    psycopg.OperationalError,
    psycopg.InterfaceError,
)
"""Transient errors, for which a retry may succeed."""


@final
class Server:
    """A database's address and credentials. Its string form omits the password.

    Args:
        url: ``postgresql://user@host:5432/name``, with optional libpq parameters. The password can be in the URL, in the
            file named by ``passfile``, or in PGPASSWORD. Of several hosts, the first that accepts writes is used.
        assume_durable: whether to accept a server with ``fsync`` or ``full_page_writes`` off.

    Raises:
        ConfigError: the URL is invalid.
    """

    def __init__(self, url: str, *, assume_durable: bool = False) -> None:
        url_settings = _parse_url(url)
        if url_settings is None:
            raise ConfigError(
                "invalid database url; use postgresql://user@host:5432/name, and percent-encode special characters "
                "in the password"
            )

        self._settings: dict[str, Any] = {**_CONNECTION_DEFAULTS, **url_settings}
        self._assume_durable = assume_durable
        database = url_settings.get("dbname") or url_settings.get("user") or ""
        self._text = f"PostgreSQL database '{database}'"
        if url_settings.get("host"):
            self._text += f" at {url_settings['host']}"

    def __str__(self) -> str:
        return self._text

    __repr__ = __str__

    def connect(self, *, read_only: bool = False) -> DeadlineConnection:
        """Open a connection in autocommit mode.

        Args:
            read_only: the caller only reads, so the server need not be durable, nor writable if it is the only host.

        Raises:
            Unavailable: the server is unreachable.
            StoreError: the server is too old, does not use UTF-8, or has durability turned off.
        """
        settings = self._settings
        has_several_hosts = "," in str(settings.get("host", ""))
        if read_only and not has_several_hosts:
            settings = {**settings, "target_session_attrs": "any"}

        with self.failures():
            connection = DeadlineConnection.connect(**settings, autocommit=True, cursor_factory=psycopg.RawCursor)
            try:
                _configure(connection)
                self._require_supported(connection)
                if not (read_only or self._assume_durable):
                    self._require_durable(connection)
            except BaseException:
                connection.close()
                raise

        return connection

    def _require_supported(self, connection: psycopg.Connection[tuple[Any, ...]]) -> None:
        major_version = connection.info.server_version // 10_000
        if major_version < _MIN_SERVER_VERSION:
            raise StoreError(f"{self} is version {major_version}; Hansa needs {_MIN_SERVER_VERSION} or newer")

        encoding = connection.info.parameter_status("server_encoding")
        if encoding != "UTF8":
            raise StoreError(
                f"{self} has the encoding {encoding}; create a UTF-8 database with: createdb --encoding UTF8 "
                "--template template0"
            )

    def _require_durable(self, connection: psycopg.Connection[tuple[Any, ...]]) -> None:
        (durability,) = connection.execute(
            "SELECT current_setting('fsync'), current_setting('full_page_writes')"
        ).fetchall()
        if "off" in durability:
            raise StoreError(
                f"{self} is not durable; turn on fsync and full_page_writes on the server, or, if its storage layer "
                "makes commits durable, set assume_durable = true under [store] in hub.toml"
            )

    @contextlib.contextmanager
    def failures(self) -> Iterator[None]:
        """Translate psycopg errors in this block into ``StoreError`` or ``Unavailable``."""
        try:
            yield
        except psycopg.Error as error:
            kind = Unavailable if isinstance(error, _TRANSIENT_ERRORS) else StoreError
            raise kind(f"{self}: {self.describe_error(error)}") from None

    def describe_error(self, error: psycopg.Error) -> str:
        """Return what an error means for the hub, in one line."""
        if isinstance(error, _REPLACED):
            return "another hub has taken over; this hub's last transaction was rolled back"
        # While connecting, libpq reports a read-only server only in its text.
        if isinstance(error, _READ_ONLY) or "session is read-only" in str(error):
            return "it is read-only: it is a standby and no host in the url is a reachable primary, or its disk is full"
        if isinstance(error, errors.DiskFull):
            return "its disk is full; free up space on the server (no committed data is lost)"
        if isinstance(error, NoAnswer):
            return f"{error}; the server may hang, or its commits may wait for a synchronous replica that is away"
        if isinstance(error, errors.LockNotAvailable):
            return "another session holds a lock; its commit may wait for a synchronous replica that is away"
        if isinstance(error, errors.DuplicatePreparedStatement | errors.InvalidSqlStatementName):
            return "its sessions change between transactions; a connection pooler must use session mode"
        if isinstance(error, errors.InsufficientPrivilege):
            return (
                f"{error.diag.message_primary or 'permission denied'}; the role in the url must own the database, "
                "as after: createdb --owner ROLE"
            )
        return " ".join(str(error).split())[:300] or type(error).__name__


class _UntypedDumper(adapt.Dumper):
    """Dumps a string or an integer as an untyped parameter."""

    def dump(self, obj: object) -> bytes | None:
        return encode_parameter(obj)


class _NumericLoader(adapt.Loader):
    """Loads a sum of integers, which PostgreSQL returns as ``numeric``, as an int."""

    def load(self, data: Any) -> int:
        return int(bytes(data))


def _configure(connection: psycopg.Connection[tuple[Any, ...]]) -> None:
    """Set up a new connection's type adapters, prepared statements and session."""
    for kind in (int, bool, str):
        connection.adapters.register_dumper(kind, _UntypedDumper)
    connection.adapters.register_loader("numeric", _NumericLoader)

    connection.prepare_threshold = 1  # A statement is prepared when it is executed for the second time.
    connection.prepared_max = 500
    connection.execute(_SESSION)


def _parse_url(url: str) -> dict[str, Any] | None:
    """Parse a connection URL; return None if it is invalid."""
    try:
        settings = conninfo.conninfo_to_dict(url)
    except psycopg.Error:  # its text may quote the password
        return None

    # After an unescaped @ or /, the rest of a password is parsed as host, port or name and would leak into errors.
    has_stray_at = "@" in f"{settings.get('host')}{settings.get('dbname')}"
    ports = str(settings.get("port") or "").replace(",", "")
    has_invalid_port = bool(ports) and not ports.isdecimal()
    if has_stray_at or has_invalid_port:
        return None
    return settings
