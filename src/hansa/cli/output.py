"""Command output: text, or one JSON document, on standard output."""

from __future__ import annotations

import shutil
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from hansa.artifacts.strict_json import dumps
from hansa.core.escaping import printable_lines
from hansa.errors import ConfigError

Json = Annotated[bool, typer.Option("--json", help="Print only JSON on standard output.")]
Metrics = Annotated[
    list[str] | None,
    typer.Option("--metric", metavar="NAME", help="A metric of the table. The figure shows the first. Repeatable."),
]
Axis = Annotated[
    str, typer.Option("--x", metavar="AXIS", help="The figure's x-axis: round, bytes, time, or a setting that varies.")
]


@dataclass
class Verbosity:
    """What ``--quiet`` and ``--verbose`` ask for. Results, warnings and errors are printed in any case."""

    quiet: bool = False
    verbose: bool = False


VERBOSITY: Final = Verbosity()
"""The verbosity of the running command."""


def _apply_verbosity(context: typer.Context, flag: typer.CallbackParam, value: bool) -> bool:
    """Set the flag's field of the verbosity until the command ends, so that a command need not pass it on."""
    field = str(flag.name)
    setattr(VERBOSITY, field, value)
    context.find_root().call_on_close(lambda: setattr(VERBOSITY, field, False))
    return value


Quiet = Annotated[
    bool, typer.Option("--quiet", "-q", callback=_apply_verbosity, help="Print only results, warnings and errors.")
]
Verbose = Annotated[
    bool, typer.Option("--verbose", "-v", callback=_apply_verbosity, help="Also print the method and details.")
]


def show_step(text: str) -> None:
    """Print a step of the work, or the next command, unless ``--quiet`` is given."""
    if not VERBOSITY.quiet:
        show(text)


def show_detail(text: str) -> None:
    """Print the method, or a caveat that does not change the conclusion, if ``--verbose`` is given."""
    if VERBOSITY.verbose:
        show(text)


def show(text: str) -> None:
    """Print text, with terminal control characters escaped."""
    print(printable_lines(text), file=sys.stdout, flush=True)


def wrap_to_terminal(text: str) -> str:
    """Break a paragraph between words at the terminal's width. For a file or a pipe, it stays one line."""
    width = shutil.get_terminal_size((0, 0)).columns
    if not width:
        return text
    return textwrap.fill(text, width, break_long_words=False, break_on_hyphens=False)


def emit(data: Any) -> None:
    """Print a JSON document."""
    print(dumps(data, indent=2), file=sys.stdout, flush=True)


def write(file: Path, content: str | bytes) -> None:
    """Write a file that the user named.

    Raises:
        ConfigError: it cannot be written.
    """
    try:
        file.write_bytes(content if isinstance(content, bytes) else content.encode())
    except OSError as error:
        raise ConfigError(f"{file} cannot be written: {error.strerror}") from None
