"""Recovery of a driver by replay.

A Python stack cannot be saved. So the coordinator journals the result of each call, restarts the driver from its last
checkpoint or from its beginning, and answers its calls from the journal until it has caught up. No party is asked twice.

The runtime's own journal (:mod:`hansa.core.replay`) recovers the call that was in progress. It could not serve for the
whole driver, because a simulation keeps it in memory, and ``hansa resume`` discards it.
"""

from __future__ import annotations

import shutil
from collections import OrderedDict
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Final, final

from hansa.core.platforms import fsync
from hansa.driver.runners import Runner
from hansa.errors import RunError

_DIGEST_BYTES: Final = 32


@final
class CallJournal:
    """The results of a driver's calls, numbered from 1. Each file holds a checksum, the call's digest and the result.

    Args:
        folder: the journal's folder.
        max_bytes: the size beyond which the oldest entries are deleted.
        is_durable: whether an entry must survive a loss of power.
    """

    def __init__(self, folder: Path, max_bytes: int, is_durable: bool) -> None:
        self._folder = folder
        self._max_bytes = max_bytes
        self._is_durable = is_durable
        self._sizes = OrderedDict(sorted((int(path.stem), path.stat().st_size) for path in folder.glob("*.call")))
        self._total_bytes = sum(self._sizes.values())

    def has(self, number: int) -> bool:
        """Return whether the journal holds a call."""
        return number in self._sizes

    def write(self, number: int, call: bytes, result: bytes) -> None:
        """Record a call's result."""
        entry = _identify(call) + result
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._get_path(number).open("wb") as file:
            file.write(sha256(entry).digest())
            file.write(entry)
            if self._is_durable:
                file.flush()
                fsync(file.fileno())

        size = _DIGEST_BYTES + len(entry)
        self._total_bytes += size - self._sizes.get(number, 0)
        self._sizes[number] = size
        while self._total_bytes > self._max_bytes:
            self._discard_oldest()

    def read(self, number: int, call: bytes) -> bytes:
        """Return the result of a call that a restarted driver makes again.

        Raises:
            RunError: the entry is missing or damaged, or was made for another call.
        """
        path = self._get_path(number)
        if not path.exists():
            raise RunError(
                f"the driver cannot be replayed, because {path} is missing",
                remedy="start the run again; if the journal was full, call checkpoint() or raise max_journal_size",
            )

        content = path.read_bytes()
        entry = content[_DIGEST_BYTES:]
        if sha256(entry).digest() != content[:_DIGEST_BYTES]:
            raise RunError(f"the driver cannot be replayed, because {path} is damaged", remedy="start the run again")
        if _identify(call) != entry[:_DIGEST_BYTES]:
            raise RunError(
                f"the driver diverged in its replay: call {number} differs from the one that it had made",
                remedy="its calls must not depend on the time, on an unseeded generator, or on code or files that changed",
            )
        return entry[_DIGEST_BYTES:]

    def discard_through(self, number: int) -> None:
        """Delete the entries up to and including ``number``."""
        while self._sizes and next(iter(self._sizes)) <= number:
            self._discard_oldest()

    def delete(self) -> None:
        """Delete the journal."""
        shutil.rmtree(self._folder, ignore_errors=True)

    def _discard_oldest(self) -> None:
        number, size = self._sizes.popitem(last=False)
        self._total_bytes -= size
        self._get_path(number).unlink(missing_ok=True)

    def _get_path(self, number: int) -> Path:
        return self._folder / f"{number}.call"


def _identify(call: bytes) -> bytes:
    """Return the digest by which a replay recognizes a call. Logged numbers, such as timings, may differ in it."""
    return sha256(b"log" if call.startswith(b"log\n") else call).digest()


@final
class ReplayedDriver:
    """A driver that is started when its next call is first needed, and then catches up with the journal.

    Args:
        launch: starts an execution.
        journal: the results of earlier calls.
        start: the start message.
        calls_before: the number of calls up to the checkpoint in ``start``; 0 without one.
    """

    def __init__(self, launch: Callable[[], Runner], journal: CallJournal, start: bytes, calls_before: int) -> None:
        self._launch = launch
        self._journal = journal
        self._runner: Runner | None = None
        self._answered = calls_before
        self._next_frame = start

    def wait_for_call(self, number: int) -> bytes:
        """Run the driver until it makes the call of this number, and return that call."""
        if self._runner is None:
            self._runner = self._launch()

        call = self._runner.step(self._next_frame)
        while self._answered + 1 < number:
            self._answered += 1
            call = self._runner.step(self._journal.read(self._answered, call))
        return call

    def answer(self, number: int, call: bytes, result: bytes) -> None:
        """Journal a call's result. The driver gets it when it next runs."""
        self._journal.write(number, call, result)
        if self._runner is not None:
            self._answered = number
            self._next_frame = result

    def close(self) -> None:
        """End the driver's execution."""
        runner = self._runner
        self._runner = None
        if runner is not None:
            runner.close()
