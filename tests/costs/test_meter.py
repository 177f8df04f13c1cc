from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from tests.costs.meter import check_budget, measure_per_unit


def identity(value):
    return value


@pytest.mark.slow
def test_calls_are_counted_without_fixed_costs():
    def run(count):
        sorted(range(1000), key=identity)
        for index in range(count):
            identity(identity(index))

    assert measure_per_unit(run, 10, 30).calls == 2


@pytest.mark.slow
def test_allocations_are_counted_even_if_freed():
    def run(count, allocate):
        for _ in range(count):
            identity(bytearray(5000) if allocate else None)

    with_buffer, without = (measure_per_unit(lambda n, a=a: run(n, a), 100, 1100).allocations for a in (True, False))
    assert with_buffer - without == pytest.approx(2, abs=0.1)  # the object and its buffer


@pytest.mark.slow
def test_allocations_of_another_thread_are_counted_apart():
    def allocate(count):
        for _ in range(count):
            identity(bytearray(5000))

    with ThreadPoolExecutor(1) as pool:
        cost = measure_per_unit(lambda count: pool.submit(allocate, count).result(), 1000, 3000)
    assert cost.allocations == pytest.approx(0, abs=0.1)
    assert cost.other_allocations >= 2


@pytest.mark.slow
def test_copies_are_counted_and_views_are_not():
    array = np.zeros(1 << 20, np.uint8)

    def run(count):
        for _ in range(count):
            identity(array[1:])
            identity(array.copy())
            identity(array.tobytes())

    assert measure_per_unit(run, 1, 3).copied == pytest.approx(2 * array.nbytes, rel=0.01)


def test_budget_fails_only_if_it_is_exceeded():
    check_budget(1, 100)
    check_budget(100, 100)
    with pytest.raises(AssertionError, match="above its budget"):
        check_budget(101, 100)
