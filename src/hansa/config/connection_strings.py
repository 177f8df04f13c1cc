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
_QUERY_START: Final = r"\?(?![^=]*@)"
"""Matches a ``?`` that can start a query. An ``@`` occurs in values but in no key, so ``?x@db`` continues a password."""
_USER_INFO: Final = re.compile(
    rf"""
    (?P<user> :// [^:/@]* (?:@[\w.-]+)? )           # ://ann, or ://ann@server as on Azure
    :
    (?!                                             # The colon must not be that of a host's port:
        \d+                                         #   5432
        (?: ,[\w.-]+ (?::\d+)? )*                   #   ,standby:5432
        (?: /[^?@]* )?                              #   /clinic
        (?: {_QUERY_START} | $ )
    )
    (?P<password>
        [^@]*                                       # The password reaches at least to the first @,
        (?: @ (?: (?!{_QUERY_START}) . )* )?        # and on to the last one before the query.
    )
    @
    """,
    re.VERBOSE | re.DOTALL,
)
"""Matches ``://user:password@`` in a URL, where the password may contain an ``@`` or a ``?``.

``://ann:123?a=b@db`` has the same form as ``://db:5432?user=ann@server``, so it counts as a port and a query.
"""
_CREDENTIAL_KEY: Final = r"\w*(?:password|passwd|pwd|secret|token)"
"""Matches the name of a secret parameter, such as ``PWD``, ``sslpassword`` or ``access_token``."""
_ODBC_VALUE: Final = r"\{(?:[^}]|\}\})*\}|[^;]*"
"""Matches a value of an ODBC string: ``{a;b}``, in which ``}}`` stands for a brace, or anything up to a semicolon."""
_PASSWORD_PATTERNS: Final = (
    # ?odbc_connect=UID%3Dann%3BPWD%3Dsecret, of which the whole encoded string is hidden
    re.compile(r"(odbc_connect=)((?=[^&]*(?:pwd|password))[^&]*)", re.IGNORECASE),
    # UID=ann;PWD=secret
    re.compile(rf"(;\s*{_CREDENTIAL_KEY}\s*=\s*)({_ODBC_VALUE})", re.IGNORECASE),
    # PWD=secret;UID=ann
    re.compile(rf"(\bpwd\s*=\s*)({_ODBC_VALUE})(?=;)", re.IGNORECASE),
    # oracle://ann/secret@db, as in SQL*Plus
    re.compile(r"(oracle[\w+]*://[^:/@]+/)([^@?]*)(?=@)"),
    # host=db password='a secret', or ?password=secret
    re.compile(r"((?:password|passwd|pwd)\s*=\s*)('(?:[^'\\]|\\.)*'|[^&\s]*)", re.IGNORECASE),
)
"""The other places of a password in a connection string. The first group precedes it, and the second is the password."""
_LIBPQ_KEYWORD: Final = re.compile(r"(?:host|hostaddr|dbname|service|user|password|port)\s*=")
"""Matches the start of a libpq keyword string, such as ``host=db dbname=clinic``."""


def is_connection_string(location: str) -> bool:
    """Return whether a location is a database URL, a libpq keyword string or an ODBC string."""
    return "://" in location or bool(_LIBPQ_KEYWORD.match(location) or ODBC_STRING.match(location))


def split_query(connection_string: str) -> tuple[str, str]:
    """Return what precedes a connection string's query, and the query. A question mark in a password starts none.

    >>> split_query("postgresql://ann:why?@db/clinic?sslmode=require")
    ('postgresql://ann:why?@db/clinic', 'sslmode=require')
    """
    user_info = _USER_INFO.search(connection_string)
    host_start = user_info.end() if user_info else 0
    address, _, query = connection_string[host_start:].partition("?")
    return connection_string[:host_start] + address, query


def get_url_password(url: str) -> str:
    """Return the password that precedes a URL's host, as it is written; empty if there is none."""
    user_info = _USER_INFO.search(url)
    return user_info["password"] if user_info else ""


def redact(source: str) -> str:
    """Return a source or a connection string without its password.

    >>> redact("sql:postgresql://ann:s3cr@t@db:5432/clinic"), redact("host=db password='a b' user=ann")
    ('sql:postgresql://ann:***@db:5432/clinic', 'host=db password=*** user=ann')
    """
    redacted = _USER_INFO.sub(r"\g<user>:***@", source)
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
    _, query = split_query(connection_string)

    passwords = []
    for key, value in parse_qsl(query):
        if re.fullmatch(_CREDENTIAL_KEY, key, re.IGNORECASE):
            passwords.append(value)
        elif key == "odbc_connect":
            entries = re.findall(rf"(?:^|;)\s*{_CREDENTIAL_KEY}\s*=\s*({_ODBC_VALUE})", value, re.IGNORECASE)
            passwords += [entry.removeprefix("{").removesuffix("}") for entry in entries]
    return passwords


def describe_database_error(error: BaseException, passwords: Iterable[str]) -> str:
    """Return the first line of a driver's error, without any of the connection's passwords."""
    # The message of a UnicodeError quotes a single character, which may be a password's and which no search would find.
    text = type(error).__name__ if isinstance(error, UnicodeError) else str(error)
    for password in sorted(filter(None, passwords), key=len, reverse=True):
        text = text.replace(password, "***").replace(repr(password)[1:-1], "***")

    lines = text.splitlines()
    return redact(lines[0]) if lines else type(error).__name__
