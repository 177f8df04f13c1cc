"""Show the output of a launched program while it writes to its log file, as ``tail -f`` does."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_POLL_INTERVAL: Final = 0.1
_OWN_LINE: Final = b"hansa: 2"
"""The start of the lines that Hansa itself adds to a program's log. They continue with the year."""


@contextmanager
def echo_log(path: Path) -> Iterator[None]:
    """Copy to standard error the lines that a program adds to its log during the block. The file need not exist yet."""
    start = path.stat().st_size if path.exists() else 0
    has_ended = threading.Event()

    def follow() -> None:
        position = start
        while not has_ended.wait(_POLL_INTERVAL):
            position = _echo_lines(path, position)
        _echo_lines(path, position)

    thread = threading.Thread(target=follow, name="hansa log echo", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def _echo_lines(path: Path, position: int) -> int:
    """Copy the complete lines after a byte position, and return the position after them."""
    try:
        log = path.open("rb")
    except FileNotFoundError:
        return position

    with log:
        log.seek(position)
        for line in log:
            if not line.endswith(b"\n"):
                break
            position += len(line)
            if not line.startswith(_OWN_LINE):
                sys.stderr.write(line.decode(errors="replace"))
    return position
