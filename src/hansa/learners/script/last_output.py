"""Reads from a party's log what its script has printed last, for the message of a failure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_TRACEBACK: Final = "Traceback (most recent call last):"
_RANK_PREFIX: Final = re.compile(r"^\[rank\d+\]: ?")
_LAUNCHER_ERROR: Final = "torch.distributed.elastic"
"""The start of the exception with which torchrun follows that of the script."""
_CONFINEMENT: Final = re.compile(
    # A sandbox hides files, and with them modules, and makes the others read-only.
    r"FileNotFoundError|ModuleNotFoundError|PermissionError|no such file|not found|not exist|permission denied|read-only"
    r"|(unable to|cannot|can't|could not|couldn't|failed to) (open|find|connect|resolve)"
    # It has no network. A reset connection is no sign of that, because it was there before.
    r"|URLError|gaierror|Connect(ion|ionRefused)?Error|unreachable|name resolution|offline|download"
    r"|bwrap:",
    re.IGNORECASE,
)
_MAX_LINES: Final = 10
_MAX_LINE_LENGTH: Final = 500


def read_last_output(log: Path, max_bytes: int) -> list[str]:
    """Return the lines that the script has written since its latest launch, within the end of the log."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - max_bytes))
        tail = file.read().decode(errors="replace")

    # The first line is the rest of the launch line, or else a line that the seek may have cut.
    _, _, since_launch = tail.rpartition("launching hansa-")
    lines = since_launch.splitlines()[1:]

    # Hansa's own lines in the log begin with a date, as in "hansa: 2027-01-04".
    return [line for line in lines if line.strip() and not line.startswith("hansa: 2")]


def quote_failure(output: Sequence[str]) -> str:
    """Return one line with the message of the last exception in a script's output, or else with its last lines.

    >>> quote_failure(["Traceback (most recent call last):", '  File "train.py"', "OSError: no archive:", "no route"])
    'OSError: no archive: | no route'
    """
    lines = [_RANK_PREFIX.sub("", line) for line in output]
    lines = [line for line in lines if line.strip()]

    quoted = _find_exception(lines) or lines[-_MAX_LINES:]
    if len(quoted) > _MAX_LINES:
        quoted = [*quoted[: _MAX_LINES - 1], "...", quoted[-1]]

    return " | ".join(line.strip()[:_MAX_LINE_LENGTH] for line in quoted)


def may_be_confinement(quote: str) -> bool:
    """Return whether a sandbox can have caused the failure that :func:`quote_failure` has quoted.

    Libraries wrap the operating system's error in classes of their own, so the message counts too.

    >>> may_be_confinement("RuntimeError: Error downloading train.gz"), may_be_confinement("KeyError: 'age'")
    (True, False)
    """
    return _CONFINEMENT.search(quote) is not None


def _find_exception(lines: Sequence[str]) -> Sequence[str]:
    """Return the lines after the frames of the script's last traceback; empty if there is none."""
    end = len(lines)
    starts = [index for index, line in enumerate(lines) if line.endswith(_TRACEBACK)]
    for start in reversed(starts):
        # The frames are indented, and the exception's first line is not.
        first = next((index for index in range(start + 1, end) if not lines[index].startswith(" ")), None)
        if first is not None and not lines[first].startswith(_LAUNCHER_ERROR):
            return lines[first:end]
        end = start

    return ()
