"""Fork-join parallelism: the result is that of one serial call, whatever happens to the threads and children."""

from __future__ import annotations

import os
import signal
import sys
import threading

import numpy as np
import pytest

from hansa.crypto import parallel
from hansa.errors import ConfigError

ROWS = np.arange(30, dtype=np.uint8).reshape(10, 3)
needs_fork = pytest.mark.skipif(sys.platform != "linux", reason="forks only on Linux")


def in_threads(function, count=10):
    return parallel.compute_in_threads(function, count, 60.0)


def in_forks(function, count=10):
    return parallel.compute_in_forks(function, count, 3, 60.0)


@pytest.fixture(autouse=True)
def three_cores(monkeypatch):
    monkeypatch.setenv(parallel.CORES_VARIABLE, "3")


@pytest.mark.parametrize("compute", [in_threads, in_forks])
@pytest.mark.parametrize("count", [0, 1, 2, 10])
def test_result_equals_one_call(compute, count):
    np.testing.assert_array_equal(compute(ROWS.__getitem__, count), ROWS[:count])


@needs_fork
def test_only_long_work_is_forked_and_children_are_reaped():
    def list_pids(rows):
        return np.full((rows.stop - rows.start, 1), os.getpid(), np.int32).view(np.uint8)

    short, long = ({*parallel.compute_in_forks(list_pids, 9, 4, s).view(np.int32).ravel().tolist()} for s in (0.01, 60))
    assert short == {os.getpid()} and len(long) == 3
    for pid in long - short:
        with pytest.raises(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


@pytest.mark.parametrize("compute", [in_threads, in_forks])
@pytest.mark.parametrize("bad_row", [0, 9])
def test_error_of_any_slice_is_raised(compute, bad_row):
    def reject(rows):
        if bad_row in range(10)[rows]:
            raise KeyError(bad_row)
        return ROWS[rows]

    with pytest.raises(KeyError):
        compute(reject)


@pytest.mark.slow
@needs_fork
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_caller_replaces_a_child_that_dies_or_hangs(fault, monkeypatch):
    parent = os.getpid()
    monkeypatch.setattr(parallel, "_GRACE_SECONDS", 0.0)

    def fail_in_child(rows):
        if os.getpid() != parent:
            os.kill(os.getpid(), fault)
        return ROWS[rows]

    np.testing.assert_array_equal(in_forks(fail_in_child), ROWS)


@pytest.mark.parametrize(
    ("compute", "owner", "name", "error"),
    [(in_threads, threading.Thread, "start", RuntimeError), (in_forks, os, "fork", BlockingIOError)],
)
def test_caller_computes_alone_at_a_resource_limit(compute, owner, name, error, monkeypatch):
    def refuse(*arguments):
        raise error

    monkeypatch.setattr(owner, name, refuse, raising=False)
    np.testing.assert_array_equal(compute(ROWS.__getitem__), ROWS)


@needs_fork
@pytest.mark.parametrize(("quota", "cores"), [("max 100000", 8), ("150000 100000", 2), ("1600000 100000", 8)])
def test_cores_follow_affinity_and_quota(quota, cores, tmp_path, monkeypatch):
    monkeypatch.delenv(parallel.CORES_VARIABLE)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {*range(8)})
    monkeypatch.setattr(parallel, "_CPU_QUOTA", tmp_path / "cpu.max")
    (tmp_path / "cpu.max").write_text(quota, encoding="ascii")
    assert parallel.count_cores() == cores


@needs_fork
def test_small_address_space_allows_one_core(monkeypatch):
    monkeypatch.delenv(parallel.CORES_VARIABLE)
    monkeypatch.setattr("resource.getrlimit", lambda kind: (10**9, 10**9))
    assert parallel.count_cores() == 1


@pytest.mark.parametrize("setting", ["0", "-1", "all"])
def test_invalid_core_count_is_rejected(setting, monkeypatch):
    monkeypatch.setenv(parallel.CORES_VARIABLE, setting)
    with pytest.raises(ConfigError, match=parallel.CORES_VARIABLE):
        parallel.count_cores()
