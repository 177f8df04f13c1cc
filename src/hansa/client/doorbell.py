"""A named pipe by which one process ends another's pause between two looks into the exchange folder.

It is only a hint, and carries no information. Where it does not work, as between the machines of a cluster, each pause
simply lasts its full length.
"""

from __future__ import annotations

import contextlib
import os
import select
import time
from pathlib import Path
from typing import final

_PIPE_BYTES = 1 << 16


@final
class Doorbell:
    """Either end of a pipe. It is disconnected until :meth:`create` or :meth:`open` succeeds."""

    def __init__(self) -> None:
        self._descriptor: int | None = None

    def create(self, path: Path) -> None:
        """Create and open the pipe, if the file system has named pipes. No script may know the folder yet."""
        if not hasattr(os, "mkfifo"):
            return

        with contextlib.suppress(OSError):
            os.mkfifo(path)
            path.chmod(0o666)  # a container may run as another user; the folder's mode keeps others out
            self.open(path)

    def open(self, path: Path) -> None:
        """Open the pipe, if it exists."""
        if not hasattr(select, "poll"):
            return

        # As a reader and a writer at once, this process never blocks in open() and never sees the pipe as closed.
        with contextlib.suppress(OSError):
            self._descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)

    def ring(self) -> None:
        """End the current pause at the other end, or else its next one."""
        if self._descriptor is not None:
            with contextlib.suppress(OSError):  # a full pipe is ringing already
                os.write(self._descriptor, b"\0")

    def wait(self, seconds: float) -> None:
        """Pause for this long, or until the bell rings."""
        if self._descriptor is None:
            time.sleep(seconds)
            return

        poller = select.poll()
        poller.register(self._descriptor, select.POLLIN)
        if poller.poll(1000 * seconds):
            try:
                os.read(self._descriptor, _PIPE_BYTES)
            except OSError:  # another rank was faster, or the pipe is broken and would make the caller spin
                time.sleep(seconds)

    def close(self) -> None:
        """Disconnect from the pipe."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
