"""Structured logging for hubs, nodes and workers: one line per record on standard error, as text or JSON.

A :class:`Log` is an immutable name with bound fields, on top of the standard library's ``logging``. It converts the fields
to safe scalars, and attaches them to the record as its attribute ``fields``. :func:`write_logs` installs the handler that
rate-limits and formats the records. Network input never controls levels, formats or destinations.

*Guarantees*, whatever a peer sends: a record is one line, and a field has at most :data:`LONGEST` characters.
Non-printable characters are escaped, including line breaks, terminal escape sequences and bidirectional controls. A
field named like a secret is rejected. A value that contains a PEM block is redacted, and so are a URL's password and
query. Bytes and unknown objects are never written in full.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import re
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final, Literal, TextIO, TypeAlias, final

from hansa.core.escaping import LONGEST, printable
from hansa.core.out_of_memory import HINT, is_out_of_memory
from hansa.deployment.process.rate_limit import Rates
from hansa.errors import hide_url_secrets

MAX_LINES_PER_MINUTE: Final = 60
"""Rate limit on log lines, per minute, event and peer."""

MAX_TRACEBACK_LENGTH: Final = 8_000
"""Maximum length of a traceback, in characters; a longer one keeps its end."""

Format: TypeAlias = Literal["text", "json"]
Level: TypeAlias = Literal["debug", "info", "warning", "error"]
Value: TypeAlias = str | int | float | bool | bytes | PurePath | BaseException | None
"""The allowed field types. Bytes are logged as their length and an exception as its class and message; None omits the
field.
"""

_Scalar: TypeAlias = str | int | float | bool
"""A field's value in a record, after :func:`to_scalar`."""

_LEVELS: Final[Mapping[Level, int]] = {"debug": 10, "info": 20, "warning": 30, "error": 40}
_LEVEL_NAMES: Final[Mapping[int, str]] = {10: "debug", 20: "info", 30: "warning", 40: "error", 50: "error"}
_LEADING_FIELDS: Final = ("run", "round", "party", "peer")
_RESERVED_FIELDS: Final = frozenset({"time", "level", "log", "event"})
_SECRET_WORDS: Final = frozenset(
    (
        "token",
        "tokens",
        "key",
        "keys",
        "secret",
        "secrets",
        "password",
        "passphrase",
        "passwd",
        "private",
        "pin",
        "credential",
        "credentials",
        "invitation",
        "authorization",
        "cookie",
    )
)
_FIELD_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,39}", re.ASCII)
_BARE: Final = re.compile(r"[^\s\"=\\]+")
"""Matches a value that needs no quotes in the text format."""
_ROOT: Final = "hansa"


@final
@dataclass(frozen=True)
class Log:
    """A named logger with bound fields.

    Args:
        name: ``"hub"``, ``"node"``, ``"worker"``.
        fields: added to every record; see :meth:`bind`.

    Raises:
        ValueError: a field name is invalid, reserved, or the name of a secret.

    >>> import sys
    >>> log = Log("hub").bind(run="r1")
    >>> with write_logs(stream=sys.stdout, clock=lambda: 0.0):
    ...     log.info("node connected", peer="hospital-a", version="1.2.3")
    1970-01-01T00:00:00.000Z info    hub: node connected run=r1 peer=hospital-a version=1.2.3
    """

    name: str
    fields: tuple[tuple[str, Value], ...] = ()

    def bind(self, **fields: Value) -> Log:
        """Return the same log with these fields in every record, in place of earlier ones of the same name."""
        _check_field_names(fields)
        return Log(self.name, tuple({**dict(self.fields), **fields}.items()))

    def debug(self, event: str, /, **fields: Value) -> None:
        """Log a detail for debugging."""
        self._write("debug", event, fields)

    def info(self, event: str, /, **fields: Value) -> None:
        """Log a normal event."""
        self._write("info", event, fields)

    def warning(self, event: str, /, **fields: Value) -> None:
        """Log a rejection or a recoverable fault."""
        self._write("warning", event, fields)

    def error(self, event: str, /, **fields: Value) -> None:
        """Write a failure; an error given as a field is written without its traceback."""
        self._write("error", event, fields)

    def failed(self, event: str, error: BaseException, /, **fields: Value) -> None:
        """Log an unexpected exception, with its traceback on the same line."""
        if is_out_of_memory(error):
            fields["remedy"] = HINT

        text = "".join(traceback.format_exception(error))
        self._write("error", event, {**fields, "error": error}, _safe_tail(text))

    def _write(self, level: Level, event: str, fields: Mapping[str, Value], trace: str = "") -> None:
        """Emit a record with the bound and the given fields, without those that are None, and the usual ones first."""
        _check_field_names(fields)
        logger = logging.getLogger(f"{_ROOT}.{self.name}")
        if not logger.isEnabledFor(_LEVELS[level]):
            return

        all_fields: dict[str, Value] = {**dict(self.fields), **fields}
        present: dict[str, Value] = {name: value for name, value in all_fields.items() if value is not None}
        leading: dict[str, Value] = {name: present[name] for name in _LEADING_FIELDS if name in present}
        ordered = {**leading, **present}

        scalars = {name: to_scalar(value) for name, value in ordered.items()}
        if trace:
            scalars["traceback"] = trace
        logger.log(_LEVELS[level], "%s", event, extra={"fields": scalars})


@contextlib.contextmanager
def write_logs(
    form: Format = "text",
    *,
    level: Level = "info",
    stream: TextIO | None = None,
    clock: Callable[[], float] = time.time,
) -> Iterator[None]:
    """Log to ``stream`` within the context: Hansa's records from ``level`` up, and other libraries' from warning up.

    Args:
        form: ``"text"``, or ``"json"`` for one object per line with ``time``, ``level``, ``log``, ``event`` and the
            fields.
        level: the minimum level.
        stream: defaults to standard error.
        clock: returns POSIX seconds; overrides the system clock.
    """
    handler = logging.StreamHandler(sys.stderr if stream is None else stream)
    handler.setFormatter(_Json() if form == "json" else _Text())
    handler.addFilter(_rate_limit_filter(clock))

    if clock is not time.time:

        def stamp(record: logging.LogRecord) -> bool:
            record.created = clock()
            return True

        handler.addFilter(stamp)

    root = logging.getLogger()
    hansa_logger = logging.getLogger(_ROOT)
    old_root_level = root.level
    old_hansa_level = hansa_logger.level
    root.addHandler(handler)
    root.setLevel(logging.WARNING)
    hansa_logger.setLevel(_LEVELS[level])

    try:
        yield
    finally:
        root.removeHandler(handler)
        root.setLevel(old_root_level)
        hansa_logger.setLevel(old_hansa_level)


def _rate_limit_filter(clock: Callable[[], float]) -> Callable[[logging.LogRecord], bool]:
    """Return a filter that passes at most :data:`MAX_LINES_PER_MINUTE` records per minute for each event and peer or address.

    This stops a peer from filling the disk with rejections. The next record reports how many were suppressed.
    """
    rates = Rates(MAX_LINES_PER_MINUTE, clock)

    def allow(record: logging.LogRecord) -> bool:
        fields: dict[str, _Scalar] = record.__dict__.get("fields") or {}
        source = fields.get("peer") or fields.get("address")
        if source is None:
            return True

        # This is None if the record is over the limit, and otherwise the number that were suppressed before it.
        suppressed = rates.take(f"{record.name} {record.getMessage()} {source}")
        if suppressed:
            record.__dict__["fields"] = {**fields, "left_out": suppressed}

        return suppressed is not None

    return allow


def _safe_tail(text: str) -> str:
    """Return the redacted end of a traceback."""
    excess = len(text) - MAX_TRACEBACK_LENGTH
    if excess > 0:
        text = f"({excess} characters)...{text[excess:]}"
    return _redact(text)


def _redact(text: str) -> str:
    return "(PEM block redacted)" if "-----BEGIN" in text else hide_url_secrets(text)


def _check_field_names(fields: Mapping[str, Value]) -> None:
    """Raise ``ValueError`` for a field name that is malformed or reserved, or that has a word such as "token"."""
    for name in fields:
        if not _FIELD_NAME.fullmatch(name) or name in _RESERVED_FIELDS or name == "traceback":
            raise ValueError(
                f"invalid log field name {name[:60]!r}: use lower-case letters, and none of {sorted(_RESERVED_FIELDS)}"
            )
        if _SECRET_WORDS.intersection(name.split("_")):
            raise ValueError(f"log field {name!r} is named like a secret; log a fingerprint or nothing")


def to_scalar(value: Value) -> _Scalar:
    """Convert a value to a length-limited scalar, without ever calling an object's ``repr``."""
    if isinstance(value, bool):
        return value

    if isinstance(value, int):
        if value.bit_length() <= 64:
            return int(value)
        return f"(integer of {value.bit_length()} bits)"

    if isinstance(value, float):
        return float(value) if math.isfinite(value) else str(float(value))
    if isinstance(value, str | PurePath):
        return _truncate(_redact(str(value)))
    if isinstance(value, BaseException):
        return _truncate(_redact(f"{type(value).__name__}: {value}"))
    if isinstance(value, bytes):
        return f"({len(value)} bytes)"

    return f"({type(value).__name__})"


def _truncate(text: str) -> str:
    if len(text) <= LONGEST:
        return text
    return f"{text[:LONGEST]}...(+{len(text) - LONGEST})"


def _fields_of(record: logging.LogRecord) -> tuple[str, str, dict[str, _Scalar]]:
    """Return a record's logger name, event and fields; for a library's record, its message and exception."""
    fields = record.__dict__.get("fields")
    name = record.name.removeprefix(f"{_ROOT}.")
    if fields is not None:
        return name, record.getMessage(), fields

    error = record.exc_info[1] if record.exc_info else None
    error_fields: dict[str, _Scalar] = {}
    if error is not None:
        error_fields["error"] = to_scalar(error)
        error_fields["traceback"] = _safe_tail("".join(traceback.format_exception(error)))

    return name, _redact(record.getMessage()), error_fields


def _time(record: logging.LogRecord) -> str:
    """Return a record's time in ISO 8601, in UTC and with milliseconds."""
    millis = int(record.created * 1000)
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(millis // 1000))
    return f"{seconds}.{millis % 1000:03d}Z"


def _format_value(value: _Scalar, max_length: int) -> str:
    """Return a value for the text format, quoted and escaped if it could otherwise be mistaken for further fields."""
    if isinstance(value, bool):
        return "yes" if value else "no"

    text = str(value)
    if text.isprintable() and _BARE.fullmatch(text):
        return text

    quoted = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{printable(quoted, max_length)}"'


@final
class _Text(logging.Formatter):
    """``time level name: event field=value ...``."""

    def format(self, record: logging.LogRecord) -> str:
        name, event, values = _fields_of(record)
        needs_quotes = not event.isprintable() or any(character in event for character in '"=\\')
        shown = _format_value(event, LONGEST) if needs_quotes else printable(event)
        fields = "".join(
            f" {field}={_format_value(value, 4 * MAX_TRACEBACK_LENGTH)}" for field, value in values.items()
        )
        level = _LEVEL_NAMES.get(record.levelno, "info")

        return f"{_time(record)} {level:<7} {printable(name)}: {shown}{fields}"


@final
class _Json(logging.Formatter):
    """One JSON object, ASCII only."""

    def format(self, record: logging.LogRecord) -> str:
        name, event, values = _fields_of(record)
        level = _LEVEL_NAMES.get(record.levelno, "info")
        line = {"time": _time(record), "level": level, "log": name, "event": _truncate(event), **values}

        # Lone surrogates, such as those of an undecodable file name, are not valid Unicode.
        for field, value in line.items():
            if isinstance(value, str):
                line[field] = value.encode("utf-8", "replace").decode()

        return json.dumps(line, allow_nan=False)
