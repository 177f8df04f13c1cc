"""The calendar of the soak, and its criteria.

The first and the last hundred of the 1,000 runs have the same mix, the same four sites and one change of data each. Two of
these sites never restart in between, so that a leak would show.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import hansa as hs
from bench.deployment.soak import incidents
from bench.deployment.soak.consortium import BATCH, RETENTION, Consortium
from bench.deployment.soak.leftovers import list_leftovers, make_future_release, measure_used_bytes
from bench.deployment.soak.workload import MIX
from bench.figure import Disagreement, Figure, Figures, Size
from bench.memory import list_process_tree, read_cpu_time, read_memory_share, require_proc
from tests.releases.harness import Broken, wait_for
from tests.releases.live import CURRENT, NODES

MAX_GROWTH: Final = 1.2
_MACHINES: Final = ("hub", *NODES)


class Cost(NamedTuple):
    """By machine, the CPU seconds and the mean anonymous megabytes of its daemon and all its workers."""

    cpu: Counter[str]
    memory: Counter[str]


def measure(size: Size) -> Iterator[Figure]:
    """Run the year, and compare its last tenth with its first. If anything fails, the homes and logs are kept.

    Raises:
        Disagreement: a run is lost or wrong, a member is locked out, a cost has grown, or retention has left something.
    """
    require_proc()
    folder = Path(tempfile.mkdtemp(prefix="hansa-soak-"))
    with Consortium(folder) as consortium:
        consortium.show(f"the homes and logs are in {folder}, and stay there if anything fails")
        consortium.found(CURRENT, NODES)
        consortium.write_starter()
        consortium.run_mix(NODES)  # the first period must not pay for cold caches
        first, last = _Year(consortium, runs=size.of(1000, 100)).run()

        growth = compare_costs(first, last)
        yield from growth
        for figure in growth:
            if figure.ratio > MAX_GROWTH and not size.quick:  # ten runs are too few to compare
                consortium.report(f"{figure.label}: the ratio {figure.ratio:.2f} exceeds {MAX_GROWTH}")

        yield _count_kept_runs(consortium)
        yield _expire_runs(consortium)

    if consortium.faults:
        raise Disagreement(f"{len(consortium.faults)} faults, shown above; the homes and logs are in {folder}")
    shutil.rmtree(folder)


def compare_costs(first: Cost, last: Cost) -> Figures:
    """Return the growth of each cost in total, and at the machine where it is largest, which the total would dilute."""
    figures = []
    for name, unit, before, after in zip(Cost._fields, ("s", "MB"), first, last, strict=True):
        _, worst = max((after[machine] / before[machine], machine) for machine in before)
        figures.append(Figure(f"deployment/soak/{name}", after.total(), unit, "first 100", before.total()))
        figures.append(Figure(f"deployment/soak/{name}/worst", after[worst], unit, "first 100", before[worst]))
    return figures


class _Year:
    """Ten equal periods, over which twelve changes of data are spread."""

    def __init__(self, consortium: Consortium, runs: int) -> None:
        self._consortium = consortium
        self._runs = runs
        self._done = 0

    def run(self) -> tuple[Cost, Cost]:
        """Return the costs of the first and the last period."""
        consortium = self._consortium
        first = self._run_period(NODES)

        incidents.leave_during_training(consortium, "west")
        incidents.export_during_training(consortium)
        incidents.reorder_during_restart(consortium, "east")
        self._run_period(NODES, kill="hub")
        self._run_period(NODES, kill="east")

        consortium.stop("west")
        self._run_period([site for site in NODES if site != "west"])
        consortium.start_nodes({"west": CURRENT})
        self._run_period(NODES)
        self._run_period(NODES, kill="west")

        consortium.add_site(CURRENT, "harbour")
        self._run_period(consortium.sites)
        self._run_period(consortium.sites, kill="harbour")
        self._run_period(NODES)
        last = self._run_period(NODES)

        consortium.run_mix(consortium.sites)  # leaving the newcomer out must not have locked it out
        return first, last

    def _run_period(self, sites: Sequence[str], kill: str = "") -> Cost:
        """Run a tenth of the year over some sites, and kill a machine during its first run."""
        consortium = self._consortium
        interrupt = partial(consortium.restart, kill, CURRENT, kill=True) if kill else None
        mixes = self._runs // 10 // len(MIX)
        read_cpu = partial(read_cpu_time, with_ended_children=True)

        if kill:
            consortium.show(f"{kill} is killed during a training")

        jobs_before = len(consortium.jobs)
        cpu_before = self._sum_by_machine(read_cpu)
        memory = Counter[str]()
        for mix in range(mixes):
            while consortium.month < round(12 * self._done / self._runs):
                consortium.begin_next_month()

            consortium.run_mix(sites, None if mix else interrupt)
            self._done += len(MIX)
            memory += self._sum_by_machine(lambda pid: read_memory_share(pid) / 1e6 / mixes)

        cpu = self._sum_by_machine(read_cpu) - cpu_before
        costs = ", ".join(f"{name} {cpu[name]:.0f} s {memory[name]:.0f} MB" for name in cpu if name != kill)
        rounds = sum(job.view.round or 0 for job in consortium.jobs[jobs_before :: len(MIX)])
        consortium.show(f"{self._done} of {self._runs} runs, {consortium.approvals.total()} approvals")
        consortium.show(f"this period, with {rounds} rounds of training: {costs}")
        return Cost(cpu, memory)

    def _sum_by_machine(self, read: Callable[[int], float]) -> Counter[str]:
        """Sum a figure over the processes of each founding machine."""
        sums = Counter[str]()
        for name, daemon in self._consortium.processes.items():
            for pid in list_process_tree(daemon.pid) if name in _MACHINES else ():
                with contextlib.suppress(OSError):  # it has exited
                    sums[name] += read(pid)
        return sums


def _count_kept_runs(consortium: Consortium) -> Figure:
    """Check that the hub still has every run as completed that should be, after all kills and upgrades."""
    listed = hs.connect(consortium.folder / "hub").jobs(limit=None)
    completed = {job.id for job in listed if job.view.status == "completed"}
    accepted = {job.id for job in consortium.jobs} - consortium.expected_failures
    if completed != accepted:
        consortium.report(f"{len(completed ^ accepted)} runs are lost or duplicated")
    return Figure("deployment/soak", len(completed), "runs", "accepted", len(accepted))


def _expire_runs(consortium: Consortium) -> Figure:
    """Let the retention period of all runs pass, and check what the homes hold then."""
    machines = ["hub", *consortium.sites]

    def measure_megabytes() -> float:
        return sum(measure_used_bytes(consortium.folder / name) for name in machines) / 1e6

    def has_forgotten_last_run(name: str) -> bool:
        lines = consortium.read_log(name).splitlines()
        return all(any("forgotten" in line and job.id in line for line in lines) for job in consortium.jobs[-BATCH:])

    consortium.show("the retention period passes, once the machines have certificates that outlast it")
    consortium.restore_default_lifetimes()
    consortium.stop(*machines)
    before = measure_megabytes()

    future = make_future_release(consortium.folder / "future", RETENTION + 60)
    consortium.start_hub(future)
    consortium.start_nodes(dict.fromkeys(consortium.sites, future))
    with contextlib.suppress(Broken):  # the leftovers say more than the timeout
        wait_for(lambda: all(map(has_forgotten_last_run, machines)))
    consortium.stop(*machines)

    for name in machines:
        if leftovers := list_leftovers(consortium.folder / name):
            consortium.report(f"retention has left at {name}: {', '.join(leftovers)}")
    return Figure("deployment/soak/disk", measure_megabytes(), "MB", "before", before)
