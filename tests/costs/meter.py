"""Costs that are counted, not timed, so that a budget holds on every machine and under any load."""

import gc
import sys
import tempfile
from dataclasses import astuple, dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

memray = pytest.importorskip("memray")

BUFFER_BYTES = 16 << 10
SEPARATOR_BYTES = 1_234_577
"""An allocation of this unlikely size marks where those of the next function begin."""
DEALLOCATORS = {memray.AllocatorType.FREE, memray.AllocatorType.PYMALLOC_FREE, memray.AllocatorType.MUNMAP}


@dataclass(frozen=True)
class Cost:
    """What a call cost.

    Attributes:
        calls: of Python and C functions in the calling thread, including each resumption of a coroutine.
        allocations: by Python and by native code in the calling thread, whether or not they were freed again.
        other_allocations: those of all other threads. Earlier tests leave threads that allocate a little whenever they
            wake, so this count grows with the time that the call takes.
        copied: the bytes of the allocations in any thread that have at least ``BUFFER_BYTES``, such as arrays.
    """

    calls: float
    allocations: float
    other_allocations: float
    copied: float


def count_calls(function):
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        calls += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        function()
    finally:
        sys.setprofile(None)
    return calls


def list_allocations(functions):
    """Return for each function the allocations during its call: the size of each, and whether this thread made it.

    Starting a tracker patches every loaded library, which is slow, so the functions share one.
    """
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "allocations.bin"
        with memray.Tracker(path, trace_python_allocators=True):
            for function in functions:
                np.empty(SEPARATOR_BYTES, np.uint8)
                function()
        with memray.FileReader(path) as reader:
            records = reader.get_allocation_records()
            by_thread = [(record.size, record.tid) for record in records if record.allocator not in DEALLOCATORS]

    separators = [index for index, (size, _) in enumerate(by_thread) if size == SEPARATOR_BYTES]
    assert len(separators) == len(functions)

    _, own_thread = by_thread[separators[0]]
    allocations = [(size, thread == own_thread) for size, thread in by_thread]
    return [allocations[start + 1 : end] for start, end in pairwise([*separators, len(allocations)])]


def measure_each(*functions):
    """Return the cost of each function, which is called twice because both counters need the profiler's hook."""
    collecting = gc.isenabled()
    gc.disable()  # finalizers of earlier tests' garbage would count
    try:
        call_counts = [count_calls(function) for function in functions]
        allocations = list_allocations(functions)
    finally:
        if collecting:
            gc.enable()

    return [_sum_cost(calls, made) for calls, made in zip(call_counts, allocations, strict=True)]


def _sum_cost(calls, allocations):
    n_own = sum(is_own for _, is_own in allocations)
    copied = sum(size for size, _ in allocations if size >= BUFFER_BYTES)
    return Cost(calls, n_own, len(allocations) - n_own, copied)


def measure(function):
    return measure_each(function)[0]


def measure_per_unit(function, few, many):
    """Return the marginal cost of one unit in ``function(units)``, without imports, caches and other fixed costs."""
    function(few)
    # The first call under a tracker also pays for the tracker's start, so it is discarded.
    _, small, large = measure_each(lambda: function(few), lambda: function(few), lambda: function(many))
    return Cost(*((b - a) / (many - few) for a, b in zip(astuple(small), astuple(large), strict=True)))


def check_budget(value, budget):
    """Assert that a cost is within its budget."""
    assert value <= budget, f"the cost is {value:.4g}, above its budget of {budget}: profile the change"
