"""simulation/population: round time and memory with 1,000 clients sampled from 1,000,000, against 10,000.

The model is logistic regression. Peak memory is that of a fresh process, including Python, PyTorch and generating the
data: ``python -m bench.simulation.population 1000000 1000``.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from statistics import median

from bench.clock import BlockTimer
from bench.figure import Figure, Figures, Size, Unavailable
from bench.work import digits, logistic, plan, run_simulation, use_one_thread

LARGE = 1_000_000
SMALL = 10_000
COHORT = 1_000


def measure(size: Size) -> Figures:
    """Measure the time of a round, then the memory."""
    use_one_thread()
    large = size.of(LARGE, 2000)
    small = size.of(SMALL, 200)

    cohort = size.of(COHORT, 20)
    seconds: dict[int, list[float]] = {large: [], small: []}
    data = {parties: digits(parties) for parties in seconds}
    for _ in range(size.of(4, 1)):
        for parties, times in seconds.items():
            timer = BlockTimer(size.of(5, 1), size.of(5, 1))
            run_simulation(plan(logistic, size.of(5 + 5 * 4, 3), cohort), data[parties], timer)
            times += timer.seconds

    baseline = f"{small:,} clients"
    return [
        Figure(
            "simulation/population", median(seconds[large]) * 1e3, "ms/round", baseline, median(seconds[small]) * 1e3
        ),
        Figure(
            "simulation/population/memory",
            _peak_in_subprocess(large, cohort),
            "GiB",
            baseline,
            _peak_in_subprocess(small, cohort),
        ),
    ]


def _peak_in_subprocess(parties: int, cohort: int) -> float:
    root = Path(__file__).resolve().parents[2]
    command = [sys.executable, "-m", "bench.simulation.population", str(parties), str(cohort)]
    process = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    if process.returncode:
        raise Unavailable(f"the run of {parties:,} parties failed: {process.stderr.strip().splitlines()[-1:]}")

    return float(process.stdout)


def _peak_in_process(parties: int, cohort: int) -> float:
    """Return the peak memory in GiB of a run of a few rounds in this process."""
    use_one_thread()
    run_simulation(plan(logistic, 3, cohort), digits(parties))
    status = Path("/proc/self/status")
    if status.exists():  # getrusage returns at least the peak of the parent process there
        peak_line = next(line for line in status.read_text(encoding="ascii").splitlines() if line.startswith("VmHWM:"))
        return float(peak_line.split()[1]) / 2**20

    import resource  # not on Windows

    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak / (2**30 if sys.platform == "darwin" else 2**20)


if __name__ == "__main__":
    print(_peak_in_process(int(sys.argv[1]), int(sys.argv[2])))
