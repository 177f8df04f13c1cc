"""Recognizes the connection strings of databases, and keeps their passwords out of messages."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import parse_qsl

SQLITE_URL: Final = re.compile(r"^sqlite(?:\+\w+)?:///")
"""Matches what precedes the path in the URL of a SQLite file."""
ODBC_STRING: Final = re.compile(r"(?:driver|dsn|server|data source|uid|pwd)\s*=[^;]*;", re.IGNORECASE)
"""Matches the start of an ODBC connection string, such as ``Driver={...};Server=...``."""
_PORT: Final = r"\d+(?:,[\w.-]+(?::\d+)?)*(?:/[^?@]*)?(?:\?|$)"
USER_INFO: Final = re.compile(rf"(://[^:/@]*(?:@[\w.-]+)?):(?!{_PORT})(?:[^?]*|[^@]*)@")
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


def is_connection_string(location: str) -> bool:
    """Return whether a location is a database URL, a libpq keyword string or an ODBC string."""
    return "://" in location or bool(_LIBPQ_KEYWORD.match(location) or ODBC_STRING.match(location))


def redact(source: str) -> str:
    """Return a source or a connection string without its password.

    >>> redact("sql:postgresql://ann:s3cr@t@db:5432/clinic"), redact("host=db password='a b' user=ann")
    ('sql:postgresql://ann:***@db:5432/clinic', 'host=db password=*** user=ann')
    """
    redacted = USER_INFO.sub(r"\1:***@", source)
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
