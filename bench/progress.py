"""Progress lines on stderr, so that a long suite does not look like a hang."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator
from time import monotonic


@contextlib.contextmanager
def report_progress(title: str, interval: float = 10.0) -> Iterator[None]:
    """Print ``title`` at the start, every ``interval`` seconds, and with the total time at the end."""
    start = monotonic()
    stop = threading.Event()

    def say(state: str) -> None:
        print(f"{title}: {state}", file=sys.stderr, flush=True)

    def tick() -> None:
        while not stop.wait(interval):
            say(f"running for {monotonic() - start:.0f} s")

    say("started")
    thread = threading.Thread(target=tick, daemon=True)
    thread.start()

    try:
        yield
    finally:
        stop.set()
        thread.join()
        say(f"ended after {monotonic() - start:.0f} s")
