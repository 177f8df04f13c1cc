"""Runs the contenders of a suite one after another, so that the failure of one leaves the others' results."""

from __future__ import annotations

import gc
import sys
import traceback
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import median
from time import perf_counter

import torch

from bench.figure import Figure, Size, Unavailable


@dataclass(frozen=True)
class Measurement:
    """One contender's run.

    Args:
        seconds: the duration of each round; the first includes the setup.
        peak_memory: the most GPU memory that the run's tensors held, in MiB; 0 on the CPU.
    """

    seconds: list[float]
    peak_memory: float

    @property
    def round_seconds(self) -> float:
        """The median round after warm-up, which is two rounds, or one in a run of fewer than five."""
        warm_up = 2 if len(self.seconds) >= 5 else 1
        return median(self.seconds[warm_up:])


@dataclass
class Runner:
    """The selection of what to run, and the record of what failed.

    Args:
        size: the problem size.
        cases: the names of the cases to run, or their prefixes.
        contenders: the contenders to run; empty for all.
        rounds: the rounds of each run, including the warm-up; 0 for each suite's own number.
    """

    size: Size
    cases: Collection[str] = ("gpu",)
    contenders: Collection[str] = ()
    rounds: int = 0
    failures: list[str] = field(default_factory=list, init=False)

    def selects(self, case: str) -> bool:
        """Return whether a case is to run."""
        return any(f"{case}/".startswith(f"{prefix}/") for prefix in self.cases)

    def count_rounds(self, default: int) -> int:
        """Return the number of rounds for a suite that has this default."""
        return self.rounds or self.size.of(default, 2)

    @contextmanager
    def isolate(self, name: str) -> Iterator[None]:
        """Print and record an error of the enclosed code, instead of raising it."""
        try:
            yield
        except Exception:
            self.failures.append(name)
            print(f"{name} failed:\n{traceback.format_exc()}", file=sys.stderr, flush=True)

    def run(self, case: str, contender: str, time_rounds: Callable[[], list[float]]) -> Measurement | None:
        """Run a contender and print its rounds to stderr; return None if it fails or is not selected."""
        if self.contenders and contender not in self.contenders:
            return None

        with self.isolate(f"{case} {contender}"):
            start = perf_counter()
            measurement = _measure(time_rounds)
            total = perf_counter() - start

            rounds = " ".join(f"{1000 * seconds:.0f}" for seconds in measurement.seconds)
            details = f"rounds: {rounds} ms; peak {measurement.peak_memory:.0f} MiB; {total:.1f} s in all"
            line = f"{case} {contender}: {1000 * measurement.round_seconds:.1f} ms ({details})"
            print(line, file=sys.stderr, flush=True)
            return measurement

        return None


def _measure(time_rounds: Callable[[], list[float]]) -> Measurement:
    gc.collect()
    if not torch.cuda.is_available():
        return Measurement(time_rounds(), 0.0)

    torch.cuda.init()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    left_by_others = torch.cuda.memory_allocated()

    seconds = time_rounds()
    return Measurement(seconds, (torch.cuda.max_memory_allocated() - left_by_others) / 2**20)


def on_card(reference: str) -> str:
    """Return a reference's name with that of the card."""
    card = torch.cuda.get_device_name() if torch.cuda.is_available() else "CPU"
    return f"{reference}, {card}"


def run_suite(compare: Callable[[Runner], Iterator[Figure]], runner: Runner) -> Iterator[Figure]:
    """Yield a suite's figures; without a GPU there are none, except in a smoke test.

    Raises:
        Unavailable: a contender failed. The figures of the others come first.
    """
    if not torch.cuda.is_available() and not runner.size.quick:
        print("skipped, because PyTorch finds no GPU", file=sys.stderr, flush=True)
        return

    yield from compare(runner)
    if runner.failures:
        raise Unavailable(f"these failed: {', '.join(runner.failures)}")


def measure(compare: Callable[[Runner], Iterator[Figure]], size: Size) -> Iterator[Figure]:
    """Run all cases and contenders of a suite."""
    return run_suite(compare, Runner(size))
