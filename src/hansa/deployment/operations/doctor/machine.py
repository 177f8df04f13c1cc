"""Checks of the machine: the software, the home's permissions, the disk, the memory limit and the GPUs."""

from __future__ import annotations

import asyncio
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Final

from hansa.core.platforms import WINDOWS
from hansa.deployment.bundles.review import CheckHardware, HardwareReport
from hansa.deployment.identity.files import advise_making_private, can_others_access, can_others_write
from hansa.deployment.machine.gpus import select_gpus
from hansa.deployment.machine.hardware import report_launcher, report_workers
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.node import owner_socket
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.deployment.process import cgroups
from hansa.deployment.wire import packets
from hansa.errors import HansaError

MIN_FREE_BYTES: Final = 100 * 10**6
"""Minimum free disk space for any run, in bytes."""
RECOMMENDED_FREE_BYTES: Final = 2 * 2**30
"""Free disk space that suffices for small runs, in bytes. Used if the owner has set no spool limit."""


def check_software() -> Iterator[Diagnostic]:
    """Report the versions of Hansa, Python and the libraries that connections depend on."""
    libraries = ", ".join(f"{name} {version(name)}" for name in ("grpcio", "cryptography"))
    python = ".".join(str(part) for part in sys.version_info[:3])
    yield Diagnostic(
        "ok", "software", f"Hansa {version('hansa')}, protocol {packets.PROTOCOL}, Python {python}, {libraries}"
    )


def check_home(home: Path) -> Iterator[Diagnostic]:
    """Check that the home is a directory that only its owner can access."""
    try:
        info = home.stat()
    except OSError as error:
        yield Diagnostic("problem", "home", f"{home}: {error.strerror}; join with: hansa join - --home {home}")
        return
    if not stat.S_ISDIR(info.st_mode):
        yield Diagnostic("problem", "home", f"{home} is not a directory; check --home")
    elif not WINDOWS and info.st_uid != os.geteuid():
        yield Diagnostic("problem", "home", f"{home} belongs to user {info.st_uid}; run this as that user")
    elif can_others_write(home):
        yield Diagnostic("problem", "home", f"others can write to {home}; {advise_making_private(home)}")
    elif can_others_access(home):
        yield Diagnostic("warning", "home", f"others can read {home}; {advise_making_private(home)}")
    else:
        yield Diagnostic("ok", "home", f"{home} is accessible only to its owner")


def check_disk(home: Path, min_bytes: int) -> Diagnostic:
    """Check that the home's disk has at least ``min_bytes`` free."""
    free = shutil.disk_usage(home).free
    if free < min_bytes:
        return Diagnostic(
            "problem", "disk", f"{free / 1e6:,.0f} MB are free at {home}; free up disk space before starting"
        )

    return Diagnostic("ok", "disk", f"{free / 1e9:,.1f} GB are free")


def check_spool(home: Path, limit: int, default: int) -> Iterator[Diagnostic]:
    """Yield a warning if free disk space is below the configured spool limit, or by default too low for small runs."""
    free = shutil.disk_usage(home).free
    customized = limit != default
    required = limit if customized else min(limit, RECOMMENDED_FREE_BYTES)
    if free >= required:
        return

    figures = f"{free / 1e9:,.1f} GB are free at {home}"
    if customized:
        text = f"{figures}, and [limits] spool is {limit / 1e9:,.1f} GB; lower it or free up disk space"
    else:
        text = f"{figures}, and in-flight messages need {required / 1e9:,.1f} GB; free up disk space"

    yield Diagnostic("warning", "disk", text)


def check_memory_limit(home: Path, memory: int) -> Iterator[Diagnostic]:
    """Report how the workers' memory limit was enforced at the last start: by cgroups, or by the ``RLIMIT_AS`` fallback."""
    if not memory or sys.platform != "linux":
        return

    limit = f"{memory / 1e9:,.3g} GB per worker"
    reason = cgroups.read_fallback_reason(home)
    if reason is None:  # no start has been recorded
        yield Diagnostic("ok", "memory", f"{limit}; the next start shows whether cgroups enforce it")
    elif reason:
        text = f"{limit} limited address space (RLIMIT_AS) at the last start, because {reason}. {cgroups.REMEDY}"
        yield Diagnostic("warning", "memory", text)
    else:  # the last start needed no fallback
        yield Diagnostic("ok", "memory", f"{limit}, by cgroups at the last start")


def check_hardware(home: Path, settings: NodeSettings) -> Iterator[Diagnostic]:
    """Report the GPUs and threads of the workers, and those of submitted code if the node accepts any."""
    gpus = settings.limits.gpus
    if gpus and (warning := select_gpus(gpus).warning):
        yield Diagnostic("warning", "GPUs", warning)

    yield _probe_hardware(home, settings, of_launcher=False)
    if settings.bundles.enabled and not WINDOWS and not settings.bundles.explain_missing_sandbox():
        yield _probe_hardware(home, settings, of_launcher=True)


def _probe_hardware(home: Path, settings: NodeSettings, *, of_launcher: bool) -> Diagnostic:
    """Have the node run the probe, since its service unit may hide what this process sees. Without a node, run it here."""
    caveat = ""
    try:
        report = owner_socket.ask(home, CheckHardware(of_launcher=of_launcher), HardwareReport)
    except HansaError:
        if of_launcher:
            with tempfile.TemporaryDirectory(prefix="hansa-", ignore_cleanup_errors=True) as scratch:
                report = asyncio.run(report_launcher(home, settings, "doctor", scratch_home=Path(scratch)))
        else:
            report = asyncio.run(report_workers(home, settings))
        if settings.limits.gpus:
            caveat = " (checked outside the node; check again while it runs)"

    return Diagnostic("warning" if report.is_warning else "ok", "GPUs", report.text + caveat)
