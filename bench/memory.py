"""Process memory and CPU time, from Linux's ``/proc``."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from bench.figure import Unavailable
from hansa.deployment.worker import fork_server

_TICKS: Final = os.sysconf("SC_CLK_TCK")
_SAMPLE_INTERVAL: Final = 0.02


def require_proc() -> None:
    """Check that this system has ``/proc``.

    Raises:
        Unavailable: on another system than Linux.
    """
    if not Path("/proc/self/status").exists():
        raise Unavailable("memory and CPU time are read from /proc, which this system does not have")


def read_memory(pid: int) -> tuple[int, int]:
    """Return a process's anonymous and resident memory in bytes; zeros if it has exited.

    Unlike mapped files, anonymous memory can be reclaimed only by swapping.
    """
    try:
        lines = dict(
            line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines()
        )
        return int(lines["RssAnon"].split()[0]) << 10, int(lines["VmRSS"].split()[0]) << 10
    except OSError, KeyError:
        return 0, 0


def read_own_peak() -> int:
    """Return this process's peak resident memory in bytes."""
    status = Path("/proc/self/status").read_text(encoding="ascii")
    return int(status.partition("VmHWM:")[2].split()[0]) << 10


def read_memory_share(pid: int) -> int:
    """Return a process's anonymous memory in bytes, with each page divided among the forks that share it."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii").splitlines()
    return sum(int(line.split()[1]) << 10 for line in lines if line.startswith("Pss_Anon:"))


def read_cpu_time(pid: int, *, with_ended_children: bool = False) -> float:
    """Return a process's CPU time in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
    ticks = fields[11:15] if with_ended_children else fields[11:13]
    return sum(map(int, ticks)) / _TICKS


def list_process_tree(pid: int) -> list[int]:
    """Return the IDs of a process and of all its descendants."""
    pids = [pid]
    for task in Path(f"/proc/{pid}/task").glob("*"):
        with contextlib.suppress(OSError):  # the thread or the child has exited
            for child in (task / "children").read_text(encoding="ascii").split():
                pids += list_process_tree(int(child))
    return pids


def children(pid: int) -> list[int]:
    """Return the IDs of a process's children, including spare workers. A fork server is replaced by its workers."""
    if _has_fork_server_command(pid):  # a worker, which has its server's command line
        return _list_children(pid)

    pids = []
    for child in _list_children(pid):
        with contextlib.suppress(OSError):  # it has exited
            pids += _list_children(child) if _has_fork_server_command(child) else [child]
    return pids


def _has_fork_server_command(pid: int) -> bool:
    return fork_server.OPTION.encode() in Path(f"/proc/{pid}/cmdline").read_bytes()


def _list_children(pid: int) -> list[int]:
    return [
        int(child)
        for task in Path(f"/proc/{pid}/task").iterdir()
        for child in (task / "children").read_text(encoding="ascii").split()
    ]


class PeakMemory:
    """A context manager that samples the peak total memory of some processes every ``interval`` seconds."""

    def __init__(self, pids: Iterable[int], *, interval: float = _SAMPLE_INTERVAL) -> None:
        self.anonymous = self.resident = 0
        self._pids = list(pids)
        self._interval = interval
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)

    def __enter__(self) -> PeakMemory:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _sample(self) -> None:
        while not self._stop.wait(self._interval):
            usage = [read_memory(pid) for pid in self._pids]
            self.anonymous = max(self.anonymous, sum(anonymous for anonymous, _ in usage))
            self.resident = max(self.resident, sum(resident for _, resident in usage))


class PeakTreeMemory(PeakMemory):
    """Samples only the anonymous memory, including that of all descendants. A page that forks share counts once.

    ``is_excluded`` selects the processes that do not count.
    """

    def __init__(
        self,
        pids: Iterable[int],
        *,
        interval: float = _SAMPLE_INTERVAL,
        is_excluded: Callable[[int], bool] = lambda _: False,
    ) -> None:
        super().__init__(pids, interval=interval)
        self._is_excluded = is_excluded

    def _sample(self) -> None:
        while not self._stop.wait(self._interval):
            with contextlib.suppress(OSError):  # a process has just exited
                pids = [descendant for pid in self._pids for descendant in list_process_tree(pid)]
                usage = {pid: read_memory(pid)[0] for pid in pids if not self._is_excluded(pid)}

                # Reading the shares walks the page tables, so it waits until their upper bound exceeds the peak.
                if sum(usage.values()) > self.anonymous:
                    self.anonymous = max(self.anonymous, sum(read_memory_share(pid) for pid in usage if usage[pid]))
