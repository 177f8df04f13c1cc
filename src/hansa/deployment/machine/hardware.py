"""Finds out what a node's workers and its launcher really get, and says so with the remedy if the machine has more."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from hansa.config import schema
from hansa.config.hardware_probe import PROBE_COMMAND
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.core.site import EXCHANGE_FOLDER
from hansa.deployment.bundles.review import HardwareReport
from hansa.deployment.machine.gpus import count_machine_gpus, select_gpus
from hansa.deployment.machine.reloading import list_secrets
from hansa.deployment.machine.settings import NodeLimits, NodeSettings
from hansa.deployment.process import cgroups
from hansa.deployment.worker.launcher_request import CHECK_MODULE, Findings, Hardware, Request
from hansa.deployment.worker.process import select_environment

TIMEOUT: Final = 25.0
"""Seconds for one check; below the timeout of the owner's socket, and the hub's default join window."""
_LAUNCHER_COMMAND: Final = (sys.executable, "-P", "-m", CHECK_MODULE)
_STOP_TIMEOUT: Final = 4.0
_MAX_CHARS: Final = 1000
_MANUAL: Final = "docs/deploy/services.md#give-workers-a-gpu"


async def probe_launcher(
    home: Path,
    settings: NodeSettings,
    *,
    party: str,
    data: str,
    files: Mapping[str, str] = {},
    plan: str = "",
    is_driver: bool = False,
    scratch_home: Path | None = None,
) -> Findings:
    """Start the launcher as for a run on the dataset ``data``, but with Hansa's probe in place of the bundle's ``files``.

    Only the node may write to its home, so any other process passes an empty ``scratch_home`` for the exchange folder.

    Raises:
        OSError: the launcher lacks its sandbox, fails or takes too long.
    """
    if reason := await asyncio.to_thread(settings.bundles.explain_missing_sandbox):
        raise OSError(reason)

    options = settings.data[data].options if data in settings.data else {}
    with tempfile.TemporaryDirectory(prefix="hansa-", ignore_cleanup_errors=True) as scratch:
        request = Request(
            files=dict(files),
            plan=plan,
            launcher=schema.write(settings.bundles.choose_launcher()),
            options={name: str(value) for name, value in options.items()},
            party=party,
            is_driver=is_driver,
            exchange=str((scratch_home or home) / EXCHANGE_FOLDER),
            scratch=scratch,
            address_space=_find_address_space(home, settings.limits),
        )
        output = await _run_as_worker(_LAUNCHER_COMMAND, settings, msgspec.json.encode(request))
    return msgspec.json.decode(output, type=Findings)


async def probe_workers(home: Path, settings: NodeSettings) -> Hardware | None:
    """Return the hardware of a worker, in which Hansa's own learners train; None if the probe fails."""
    command = (*PROBE_COMMAND, str(_find_address_space(home, settings.limits)))
    try:
        return msgspec.json.decode(await _run_as_worker(command, settings), type=Hardware)
    except OSError, msgspec.DecodeError:
        return None


async def report_workers(home: Path, settings: NodeSettings) -> HardwareReport:
    """Probe and describe the hardware of a worker."""
    return describe_hardware("a worker", await probe_workers(home, settings), settings.limits)


async def report_launcher(
    home: Path, settings: NodeSettings, party: str, *, scratch_home: Path | None = None
) -> HardwareReport:
    """Probe and describe the hardware of submitted code, for the owner only: the text may quote the launcher's output."""
    data = next(iter(settings.data), "")  # its options fill the launcher's placeholders
    try:
        findings = await probe_launcher(home, settings, party=party, data=data, scratch_home=scratch_home)
    except OSError as error:
        return HardwareReport(printable(f"could not check the launcher: {error}", _MAX_CHARS), is_warning=True)
    return describe_hardware("submitted code", findings.hardware, settings.limits)


def describe_hardware(
    subject: str, hardware: Hardware | None, limits: NodeLimits, devices: Sequence[str] = ()
) -> HardwareReport:
    """Say what ``subject`` gets, and how the owner can give it more. ``devices`` are those that its learner names."""
    if hardware is None:
        return HardwareReport(f"could not check the GPUs and threads that {subject} gets", is_warning=True)

    models = Counter(hardware.gpus)
    gpus = ", ".join(f"{format_count(count, 'GPU')} ({name})" for name, count in models.items()) or "no GPU"
    clauses = [f"{subject} gets {gpus} and {format_count(hardware.threads, 'thread')}"]

    problems = _list_gpu_problems(hardware, limits)
    for device in dict.fromkeys(devices):
        kind, _, index = device.partition(":")
        if kind == "cuda" and (index or "0") not in map(str, range(len(hardware.gpus))):
            problems.append(f"the learner's device {device!r} was not found")
    clauses += problems

    # An owner may well keep a part of the machine for other work, so these are no warnings.
    if not problems and len(hardware.gpus) < count_machine_gpus():
        clauses.append("for more GPUs, the owner lists them in [limits] gpus")
    if hardware.threads == limits.threads < hardware.cores:
        clauses.append("for more threads, the owner raises [limits] threads")

    return HardwareReport(printable("; ".join(clauses), _MAX_CHARS), is_warning=bool(problems))


def _list_gpu_problems(hardware: Hardware, limits: NodeLimits) -> list[str]:
    """Return why a process lacks GPUs that the owner probably meant it to have."""
    if not limits.gpus:
        if hardware.gpus or not count_machine_gpus():  # a launcher can have GPUs elsewhere, as in a cluster
            return []
        return ['the node hides its GPUs until its owner sets [limits] gpus = ["all"] and restarts it']

    # Under a limit on the address space, CUDA runs out of memory, or PyTorch cannot even map its libraries.
    if limits.memory and re.search("memory|failed to map", hardware.gpu_error, re.IGNORECASE):
        return [f"the GPU does not start within [limits] memory: {cgroups.REMEDY}"]
    if hardware.gpu_error:
        return [f"a GPU of [limits] gpus is unusable ({hardware.gpu_error}); see {_MANUAL}"]
    if len(hardware.gpus) < len(limits.gpus):
        return [f"a GPU of [limits] gpus was not found; see {_MANUAL}"]
    return []


def _find_address_space(home: Path, limits: NodeLimits) -> int:
    """Return the limit on a worker's address space; 0 if it has none, or if cgroups limit its memory instead."""
    return limits.memory if cgroups.read_fallback_reason(home) else 0


async def _run_as_worker(command: Sequence[str], settings: NodeSettings, request: bytes = b"") -> bytes:
    """Return a command's output under a worker's environment variables. Raise ``OSError`` if it fails or takes too long."""
    limits = settings.limits
    environment = select_environment(os.environ, limits.inherit_env, secrets=list_secrets(settings))
    environment |= select_gpus(limits.gpus).environment
    environment["OMP_NUM_THREADS"] = str(limits.threads)

    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment)
    try:
        async with asyncio.timeout(TIMEOUT):
            output, errors = await process.communicate(request)
    except TimeoutError:
        raise TimeoutError(f"did not answer within {TIMEOUT:g} s") from None
    finally:
        if process.returncode is None:
            await _stop_process(process)

    if process.returncode:
        raise ChildProcessError(errors.decode(errors="replace")[-300:])
    return output


async def _stop_process(process: asyncio.subprocess.Process) -> None:
    """End a check. SIGTERM comes first, so that it can end its launcher and delete its exchange folder."""
    process.terminate()
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_STOP_TIMEOUT):
                await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
