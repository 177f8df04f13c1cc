"""Decides when a worker writes its reports to the pipe.

Each write wakes the owner process and costs it a database commit, so reports are written together, in order. An *urgent*
report is written as soon as the program next waits. Any other waits for an urgent one, or for :data:`MAX_STEP_DELAY`.
"""

from __future__ import annotations

import asyncio
from typing import Final, final

import msgspec

from hansa.core.message import Message
from hansa.core.protocol import Excused
from hansa.deployment.wire.packets import PIECE_BYTES
from hansa.deployment.wire.worker_messages import Began, Ended, Kept, Sent, Stepped
from hansa.deployment.worker import pipe

MAX_STEP_DELAY: Final = 0.05
"""Seconds for which a worker may hold back a report that is not urgent."""
_MAX_BUFFERED_BYTES: Final = 1 << 18


@final
class ReportBuffer:
    """The reports that a worker has not written yet.

    Args:
        writer: the pipe to the owner process.
        is_reusable: whether the run's workers may serve further runs.
    """

    def __init__(self, writer: asyncio.StreamWriter, *, is_reusable: bool = False) -> None:
        self._writer = writer
        self._is_reusable = is_reusable
        self._loop = asyncio.get_running_loop()
        self._reports: list[msgspec.Raw] = []
        self._size = 0
        self._flush_scheduled = False
        self._timer: asyncio.TimerHandle | None = None

    def add(self, report: Message) -> None:
        """Queue a report."""
        encoded = pipe.encode_report(report)
        self._reports.append(encoded)
        self._size += len(encoded)

        if self._size >= _MAX_BUFFERED_BYTES:
            self.flush()
        elif self._flush_scheduled:
            return
        elif self._is_urgent(report):
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)
        elif self._timer is None:
            self._timer = self._loop.call_later(MAX_STEP_DELAY, self.flush)

    def _is_urgent(self, report: Message) -> bool:
        """Return whether something outside the worker may be waiting for a report."""
        match report:
            case Began() | Stepped():
                # Nothing depends on a step yet, so losing it equals a crash just before it.
                return False
            case Kept():
                # A larger value is stored after its message may have left.
                return report.value.size > PIECE_BYTES
            case Ended():
                # Without a result or a state, the end of a program can share a commit with the party's next answer.
                return report.result is not None or report.saved is not None
            case Sent() if report.body.tag == Excused.tag:
                # This only ends the receiver's wait, as after a secure sum, so it can share a packet with the next request.
                # But only an idle worker is reused, so it must then arrive before the run ends.
                return self._is_reusable
            case _:
                return True

    def flush(self) -> None:
        """Write the queued reports."""
        if self._timer is not None:
            self._timer.cancel()
        if self._reports:
            pipe.write_reports(self._writer, self._reports)

        self._reports = []
        self._size = 0
        self._flush_scheduled = False
        self._timer = None
