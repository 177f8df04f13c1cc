"""Tells the node whether a script's own code ran to its end, which the exit status alone does not.

PyTorch can abort a process while the interpreter shuts down: a thread of Gloo that frees a tensor then is ended by
``std::terminate``. The status of that abort replaces the script's own, be it 0 or 1, and torchrun reports both as 1.

A script takes the node's tasks in a loop, and may run further code after it, for example to save the model. So each process
keeps a file ``running-ID`` in the exchange folder from its first task on. If its code ends without an error, it renames that
to ``completed``. Python tells an exit handler nothing about ``SystemExit``, so once the loop is over, a trace function
watches how the script's outermost frame ends.
"""

from __future__ import annotations

import atexit
import contextlib
import dis
import os
import secrets
import sys
import threading
import traceback
from pathlib import Path
from types import FrameType
from typing import Any

from hansa.client import exchange

if sys.platform != "win32":
    import fcntl


class CompletionRecord:
    """One process's record in an exchange folder. Without it the exit status decides, so its failures are ignored."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._path = folder / f"{exchange.RUNNING_PREFIX}{secrets.token_hex(8)}"
        self._pid = os.getpid()
        self._locked: int | None = None  # the file's descriptor, while the other ranks must wait for this one
        self._last_error: BaseException | None = None

        with contextlib.suppress(OSError):
            self._path.touch()
            if sys.platform != "win32" and "TORCHELASTIC_RUN_ID" in os.environ:
                self._locked = os.open(self._path, os.O_WRONLY)
                fcntl.lockf(self._locked, fcntl.LOCK_EX)

    def watch_end(self) -> None:
        """Start to watch the script. Tracing slows Python down, so call this only after the script's last task."""
        is_traced = sys.gettrace() is not None  # by an earlier call, a debugger or a measurement of coverage
        if is_traced or threading.current_thread() is not threading.main_thread():
            return

        *_, (outermost, _) = traceback.walk_stack(sys._getframe())
        outermost.f_trace = self._trace
        outermost.f_trace_lines = False
        sys.settrace(lambda *_: None)  # this enables the frame's own function, and follows no other call

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "exception":
            _, error, _ = argument
            self._last_error = error if isinstance(error, SystemExit) else None  # others would keep their frames alive
        elif event == "return":
            # The event also occurs when an exception leaves the frame.
            has_returned = dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN_")
            has_exited_with_0 = isinstance(self._last_error, SystemExit) and self._last_error.code in (None, 0)
            if has_returned or has_exited_with_0:
                # The handler that is registered last runs first, but only once the script's threads have ended.
                atexit.register(self._complete)

            self._last_error = None
            sys.settrace(None)
        return self._trace

    def _complete(self) -> None:
        if os.getpid() != self._pid:  # a forked child has ended, and not the script
            return

        # All ranks rename their files to the same name. The node counts the script as completed if that file exists and no
        # `running-` file is left, so a rank that has failed is known by the file that it leaves behind.
        with contextlib.suppress(OSError):
            self._path.replace(self._folder / exchange.COMPLETED)

        if self._locked is not None:
            os.close(self._locked)
            self._wait_for_other_ranks()

    def _wait_for_other_ranks(self) -> None:
        """Wait until each has completed or died. If this one aborted earlier, torchrun would kill them at their work."""
        if sys.platform == "win32":
            return

        for path in self._folder.glob(f"{exchange.RUNNING_PREFIX}*"):
            with contextlib.suppress(OSError), path.open("rb") as file:
                fcntl.lockf(file, fcntl.LOCK_SH)
