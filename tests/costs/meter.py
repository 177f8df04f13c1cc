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
        allocations: by Python and by native code, in all threads, whether or not they were freed again.
        copied: the bytes of those allocations that have at least ``BUFFER_BYTES``, such as arrays and ``bytes``.
    """

    calls: float
    allocations: float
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
    """Return for each function the size of each allocation during its call.

    Starting a tracker patches every loaded library, which is slow, so the functions share one.
    """
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "allocations.bin"
        with memray.Tracker(path, trace_python_allocators=True):
            for function in functions:
                np.empty(SEPARATOR_BYTES, np.uint8)
                function()
        with memray.FileReader(path) as reader:
            sizes = [record.size for record in reader.get_allocation_records() if record.allocator not in DEALLOCATORS]

    separators = [index for index, size in enumerate(sizes) if size == SEPARATOR_BYTES]
    assert len(separators) == len(functions)
    return [sizes[start + 1 : end] for start, end in pairwise([*separators, len(sizes)])]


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

    return [
        Cost(calls, len(sizes), sum(size for size in sizes if size >= BUFFER_BYTES))
        for calls, sizes in zip(call_counts, allocations, strict=True)
    ]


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
