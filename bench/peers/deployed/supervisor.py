"""Run a command until it exits or standard input closes, and then kill all its descendants: ``supervisor.py COMMAND...``.

The runtimes start their jobs in new sessions, which a signal to a process group would miss. This process adopts orphaned
descendants instead (``PR_SET_CHILD_SUBREAPER``, see prctl(2)). Its input closes however the benchmark ends, even by SIGKILL.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36
_SYS_PIDFD_OPEN = 434


def main(command: list[str]) -> int:
    """Return the command's exit status, or 1 if it had to be killed."""
    libc = ctypes.CDLL(None)
    libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    pidfd = libc.syscall(_SYS_PIDFD_OPEN, process.pid, 0)  # portable builds of Python lack os.pidfd_open
    select.select([sys.stdin, pidfd], [], [])
    status = process.poll()

    # The children of each killed process become this one's, and are killed in the next pass.
    children_file = Path(f"/proc/self/task/{os.getpid()}/children")
    while children := children_file.read_text(encoding="ascii").split():
        for child in map(int, children):
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)

    return 1 if status is None else status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
