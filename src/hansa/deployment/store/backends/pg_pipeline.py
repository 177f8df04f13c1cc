"""Pipelined PostgreSQL statements: a batch is sent together and costs one round trip.

psycopg's pipeline sends each statement separately, so on a busy machine the hub and the server wake each other for
every statement.

Source: PostgreSQL's documentation, "Pipeline Mode" of libpq.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any, Final, final

import psycopg
from psycopg import errors, pq
from psycopg.abc import PQGen
from psycopg.waiting import Wait

_TEXT_FORMAT_TYPES: Final = (str, int, float)
"""Types sent in text format. All others are sent in binary format."""


@final
class Batch:
    """Sends statements over a connection, each prepared once.

    Args:
        connection: has no other use while :meth:`run` runs.
    """

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        self._raw = connection.pgconn
        self._names: dict[str, bytes] = {}  # the name under which the server has prepared each statement

    def run(self, statements: Iterable[tuple[str, Sequence[Any]]]) -> None:
        """Run statements, each with its values, and discard their rows. After one that fails, none has an effect.

        Raises:
            psycopg.Error: the first failure. The connection needs a ROLLBACK, and the batch is of no further use.
        """
        raw = self._raw
        raw.enter_pipeline_mode()

        try:
            for statement, values in statements:
                name = self._names.get(statement)
                if name is None:
                    name = b"hansa%d" % len(self._names)
                    self._names[statement] = name
                    raw.send_prepare(name, statement.encode())

                parameters = [encode_parameter(value) for value in values]
                is_binary = [not isinstance(value, _TEXT_FORMAT_TYPES) for value in values]
                raw.send_query_prepared(name, parameters, is_binary)

            raw.pipeline_sync()
            self._connection.wait(self._read_results())
        finally:
            with contextlib.suppress(psycopg.Error):  # fails if the connection was lost
                raw.exit_pipeline_mode()

    def _read_results(self) -> PQGen[None]:
        """Read each statement's result and its terminating None, up to the pipeline's sync point; raise the first error.

        A lost connection never reaches that point. It yields only None or repeats its error, so either ends the loop.
        """
        failure = None
        consecutive_nones = 0
        while consecutive_nones < 2:
            yield from self._await_result()
            result = self._raw.get_result()
            if result is None:
                consecutive_nones += 1
                continue

            consecutive_nones = 0
            if result.status == pq.ExecStatus.PIPELINE_SYNC:
                if failure is not None:
                    raise failure
                return

            if result.status == pq.ExecStatus.FATAL_ERROR:
                if failure is not None:
                    break
                failure = _make_error(result)

        raise failure or psycopg.OperationalError("the connection is closed")

    def _await_result(self) -> PQGen[None]:
        """Send what libpq has buffered, until the next result is there. The connection does the waiting, with its deadline."""
        raw = self._raw
        while raw.is_busy():
            has_unsent_data = raw.flush()
            if not raw.is_busy():  # flushing reads too
                return

            # The server stops reading once its answers have filled the socket, so both directions are awaited.
            ready = yield Wait.RW if has_unsent_data else Wait.R
            if ready:
                raw.consume_input()


def encode_parameter(value: Any) -> bytes | None:
    """Encode a parameter without a type, so that PostgreSQL infers it from the column; SQLite has only one integer type.

    U+0000, which a peer may send but PostgreSQL cannot store, is replaced by U+FFFD.

    >>> encode_parameter("a"), encode_parameter(True), encode_parameter(0.1), encode_parameter(None)
    (b'a', b'1', b'0.1', None)
    """
    if isinstance(value, str):
        return value.replace("\0", "\ufffd").encode("utf-8", "replace")
    if isinstance(value, int):
        return b"%d" % value
    if isinstance(value, float):
        return float.__repr__(value).encode()
    return None if value is None else bytes(value)


def _make_error(result: Any) -> psycopg.Error:
    """Return psycopg's exception for a failed libpq result, by its SQLSTATE."""
    state = result.error_field(pq.DiagnosticField.SQLSTATE)
    kind: type[psycopg.Error] = psycopg.OperationalError
    if state:
        kind = errors.lookup(state.decode())
    return kind(result.error_message.decode("utf-8", "replace"))
