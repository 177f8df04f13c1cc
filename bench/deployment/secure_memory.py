"""deployment/secure_memory and secure_disk: what a large model takes at a hub and a node under the default secure sum.

The job is that of :mod:`bench.peers.deployed`, whose sites train with a script. Memory is the peak anonymous memory of
all of a machine's processes, including their interpreters and libraries, but without the script. Spool files are
memory-mapped and not counted, because the kernel can evict their pages without swapping. Disk is the peak size of all
files in the hub's home.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from bench.figure import Figure, Figures, Size
from bench.memory import PeakTreeMemory
from bench.peers.deployed.hansa_runtime import start_machines
from bench.peers.deployed.job import Job, time_job
from bench.peers.deployed.services import Services, open_services

_MB: Final = 1e6
_MODEL: Final = "model size"
_SAMPLE_SECONDS: Final = 0.02
_SCRIPT_FOLDER: Final = b"/exchange/"
"""A part of a script's command line, and of no other process's."""


def measure(size: Size) -> Figures:
    """Measure the memory of the hub and of one of three nodes, with a model of 400 MB."""
    job = _make_job(sites=3, side=size.of(10_000, 1100))
    with (
        _prepare(job) as (services, run_job),
        PeakTreeMemory([services.get_pid("hub")]) as hub,
        PeakTreeMemory([services.get_pid("site-0")], is_excluded=_is_script) as node,
    ):
        run_job()

    name = "deployment/secure_memory"
    model = _count_model_bytes(job) / _MB
    return [
        Figure(name, hub.anonymous / _MB, "MB", _MODEL, model),
        Figure(f"{name}/node", node.anonymous / _MB, "MB", _MODEL, model),
    ]


def measure_disk(size: Size) -> Figures:
    """Measure the hub's disk for each of ten sites with a model of 25 MB, and its growth from three sites to ten."""
    side = size.of(2500, 1500)  # the files of a smaller model could come and go between two samples
    few = _make_job(sites=3, side=side)
    many = _make_job(sites=size.of(10, 4), side=side)
    few_bytes = _measure_hub_disk(few)
    many_bytes = _measure_hub_disk(many)

    name = "deployment/secure_disk"
    model = _count_model_bytes(many) / _MB
    further_site_bytes = (many_bytes - few_bytes) / (many.sites - few.sites)
    return [
        Figure(name, many_bytes / many.sites / _MB, "MB", _MODEL, model),
        Figure(f"{name}/further", further_site_bytes / _MB, "MB", _MODEL, model),
    ]


def _make_job(sites: int, side: int) -> Job:
    # The first round also agrees on the keys, and only the second recycles the spool's files.
    return Job(sites, features=side, outputs=side, rounds=2)


def _count_model_bytes(job: Job) -> int:
    return 4 * job.features * job.outputs


@contextlib.contextmanager
def _prepare(job: Job) -> Iterator[tuple[Services, Callable[[], object]]]:
    """Start a hub and its nodes. Yield them with a function that runs the job, and compares its model with a plain loop's."""
    expected = job.compute_final_model()
    with open_services({}) as services:
        submit = start_machines(services, job.sites, is_secure=True)
        yield services, partial(time_job, "hansa", submit, job, expected)


def _is_script(pid: int) -> bool:
    return _SCRIPT_FOLDER in Path(f"/proc/{pid}/cmdline").read_bytes()


def _measure_hub_disk(job: Job) -> int:
    """Run a job, and return the peak size of the files in the hub's home."""
    sizes = []
    has_ended = threading.Event()

    def sample(home: Path) -> None:
        while not has_ended.wait(_SAMPLE_SECONDS):
            with contextlib.suppress(FileNotFoundError):  # a file has just been renamed or removed
                sizes.append(sum(file.stat().st_size for file in home.rglob("*")))

    with _prepare(job) as (services, run_job):
        sampling = threading.Thread(target=sample, args=(services.folder / "hub",))
        sampling.start()
        try:
            run_job()
        finally:
            has_ended.set()
            sampling.join()

    return max(sizes)
