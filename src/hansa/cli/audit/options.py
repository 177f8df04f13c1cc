"""Options that several ``hansa audit`` subcommands share."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hansa.config.text_files import decode_text
from hansa.errors import ConfigError

Mirror = Annotated[
    str,
    typer.Option(
        "--log", metavar="FOLDER|URL", help="Use this mirror, written by 'hansa audit export', not the local log."
    ),
]
MirrorKey = Annotated[
    str,
    typer.Option(
        "--key", metavar="KEY|FILE", help="With --log: the log's public key. Default: the key of this home's hub."
    ),
]


def reject_key_without_mirror(subcommand: str, key: str) -> None:
    """Raise a :class:`ConfigError` for ``--key`` on the local log, which is always verified with the home's own key."""
    if key:
        raise ConfigError(f"hansa audit {subcommand} --key applies to a log mirror; pass its folder or URL with --log")


def read_inline_or_file(value: str) -> str:
    """Return a key or a log head that is given inline or as the name of a file.

    Raises:
        ConfigError: it names a file that cannot be read.
    """
    try:
        return decode_text(Path(value).read_bytes())
    except (OSError, ValueError, ConfigError) as error:
        # Every key and every head contains one of these characters, so a value without them was meant as a file.
        has_separator = any(character in value for character in ":+\n")
        if value and not value.isdecimal() and not has_separator:
            raise ConfigError(f"{value} cannot be read: {getattr(error, 'strerror', error)}") from None
        return value
