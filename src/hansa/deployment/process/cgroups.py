"""Memory limits for child processes with cgroup v2.

An address-space limit also counts memory that is mapped but never used, which is a lot with a GPU. A cgroup counts
actual usage, including that of descendants. The process must be allowed to create child cgroups; under systemd,
``packaging/memory.conf`` allows that.

References: Linux, Documentation/admin-guide/cgroup-v2.rst; systemd, docs/CGROUP_DELEGATION.md.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path
from typing import Final, final

from hansa.deployment.process.logs import Log

ROOT = Path("/sys/fs/cgroup")
PROC_CGROUP = Path("/proc/self/cgroup")
STATUS_FILE: Final = "cgroups"
"""The file in a home that says why the last start could not use cgroups; empty if it could."""
REMEDY: Final = (
    "GPU libraries reserve far more address space than they use; under systemd, add the drop-in share/hansa/memory.conf"
)


@final
class MemoryGroups:
    """The cgroups of this process's children. Create an instance with :meth:`create`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @staticmethod
    def create(root: Path = ROOT, proc_cgroup: Path = PROC_CGROUP) -> MemoryGroups | None:
        """Enable the memory controller below this process's cgroup; return None if that is not possible.

        Args:
            root: the cgroup mount point.
            proc_cgroup: the file that names this process's cgroup.
        """
        folder = _enable_controller(root, proc_cgroup)
        return MemoryGroups(folder) if isinstance(folder, Path) else None

    def limit(self, pid: int, memory: int) -> bool:
        """Limit a process and its future children to ``memory`` bytes, and return whether that succeeded."""
        group = self._group(pid)
        try:
            group.mkdir()
            (group / "memory.max").write_text(str(memory), encoding="ascii")
            (group / "memory.oom.group").write_text("1", encoding="ascii")
            (group / "cgroup.procs").write_text(str(pid), encoding="ascii")
        except OSError as error:
            Log("worker").warning("limiting address space instead of memory", reason=_describe(error))
            self.forget(pid)
            return False

        return True

    def forget(self, pid: int) -> None:
        """Remove the group of a process that has ended."""
        with contextlib.suppress(OSError):
            self._group(pid).rmdir()

    def _group(self, pid: int) -> Path:
        return self._folder / f"worker-{pid}"


def set_up_memory_groups(home: Path, memory: int, log: Log) -> MemoryGroups | None:
    """Return the workers' cgroups if ``memory`` is limited, and log and record a fallback to ``RLIMIT_AS``.

    Call this once, before any child process starts.
    """
    if not memory or sys.platform != "linux":
        return None

    outcome = _enable_controller(ROOT, PROC_CGROUP)
    failure = "" if isinstance(outcome, Path) else outcome
    with contextlib.suppress(OSError):  # only hansa doctor reads it, from another cgroup
        (home / STATUS_FILE).write_text(failure, encoding="utf-8", errors="replace")

    if isinstance(outcome, Path):
        log.info("limiting the workers' memory with cgroups", folder=outcome)
        return MemoryGroups(outcome)

    log.warning("limiting address space instead of memory", reason=outcome, remedy=REMEDY)
    return None


def read_fallback_reason(home: Path) -> str | None:
    """Return why the last start with a memory limit used ``RLIMIT_AS``; "" if it used cgroups, None if there was none."""
    try:
        return (home / STATUS_FILE).read_text("utf-8", "replace")
    except OSError:
        return None


def _enable_controller(root: Path, proc_cgroup: Path) -> Path | str:
    """Enable the memory controller below this process's cgroup; return its folder, or the reason for the failure."""
    try:
        folder = _find_own_cgroup(root, proc_cgroup)
        if folder is None or not (folder / "cgroup.controllers").exists():
            return f"{root} is not a cgroup v2 hierarchy that contains this process"
        if "memory" not in (folder / "cgroup.controllers").read_text(encoding="ascii").split():
            return f"the memory controller is not delegated to {folder}"

        # A cgroup with member processes cannot enable controllers, so move this one (and no other) to a leaf.
        if (folder / "cgroup.procs").read_text(encoding="ascii").split() != [str(os.getpid())]:
            return f"other processes share the cgroup {folder}"

        (folder / "owner").mkdir(exist_ok=True)
        (folder / "owner" / "cgroup.procs").write_text(str(os.getpid()), encoding="ascii")
        (folder / "cgroup.subtree_control").write_text("+memory", encoding="ascii")
    except OSError as error:
        return _describe(error)
    return folder


def _find_own_cgroup(root: Path, proc_cgroup: Path) -> Path | None:
    """Return the folder of this process's cgroup, or None if it is in no cgroup v2 hierarchy."""
    v2_prefix = "0::/"
    for line in os.fsdecode(proc_cgroup.read_bytes()).splitlines():
        if line.startswith(v2_prefix):
            return root / line.removeprefix(v2_prefix)
    return None


def _describe(error: OSError) -> str:
    return f"{error.filename or 'the cgroup'}: {error.strerror}"
