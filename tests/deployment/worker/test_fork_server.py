"""Forked workers share nothing but imports, and their pool survives the loss of the fork server."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hansa.config.built_in_entries import COMPONENTS
from hansa.deployment.wire.worker_messages import Lost, Ready
from hansa.deployment.worker import process
from hansa.deployment.worker.preload_choice import _FOR_QUERIES, _LEARNERS
from hansa.deployment.worker.process import Workers
from tests.deployment.worker.baselines import PLANS
from tests.deployment.worker.subprocesses import ROOT, TIMEOUT, Collector, has_exited, run, run_and_preload, setup

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks its workers")]

LIST_THREADS = """
import pathlib, pkgutil, sys
for path in sys.argv[1:]:
    pkgutil.resolve_name(path)
print(*(file.read_text() for file in pathlib.Path("/proc/self/task").glob("*/comm")))
"""
SKLEARN_PLAN = """
protocol = { name = "fedavg", rounds = 1, cohort = 2 }
learner = { name = "sklearn", estimator = "sklearn.linear_model:SGDClassifier" }
"""
SOURCE = '''
import json, multiprocessing, os, random, signal, sys
import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

def rows(name, log):
    """Record what this process can see, and return some rows."""
    with open(log, "a") as file:
        facts = {
            "name": name,
            "pid": os.getpid(),
            "server": os.getppid(),
            "leads_session": os.getsid(0) == os.getpid(),
            "draws": [random.random(), np.random.random(), X25519PrivateKey.generate().private_bytes_raw().hex()],
            "libraries": [library for library in ("sklearn", "torch", "numba") if library in sys.modules],
            "authkey": multiprocessing.current_process().authkey.hex(),
            "environment": list(os.environ),
            "handles_sigchld": signal.getsignal(signal.SIGCHLD) != signal.SIG_DFL,
            "oom_score": open("/proc/self/oom_score_adj").read().strip(),
        }
        print(json.dumps(facts), file=file)
    return np.zeros((9, 4), np.float32), np.arange(9) % 3
'''


class Site:
    """A pool whose workers load a source that records what it sees."""

    def __init__(self, folder):
        self.folder = folder
        (folder / "observer.py").write_text(SOURCE)
        path = os.pathsep.join([str(folder), str(ROOT / "src")])
        self.workers = Workers(modules=["multiprocessing"], environment={"PYTHONPATH": path}, spares=0)

    def bind(self, name):
        return {"source": f"python:observer:rows?name={name}&log={self.folder / 'log'}"}

    async def start(self, name="a", **changes):
        collector = Collector()
        worker = await self.workers.start(setup(self.folder / "spool", data=self.bind(name), **changes), collector)
        await collector.until(Ready)
        return worker, collector

    def read_log(self):
        return [json.loads(line) for line in (self.folder / "log").read_text().splitlines()]


def list_sockets(pid):
    targets = map(os.readlink, Path(f"/proc/{pid}/fd").iterdir())
    return {target for target in targets if target.startswith("socket:")} - {os.readlink("/proc/self/fd/2")}


def test_workers_share_no_state(tmp_path, monkeypatch):
    monkeypatch.setenv("HANSA_TOKEN", "secret")
    site = Site(tmp_path)

    async def test(workers):
        first, _ = await site.start()
        second, _ = await site.start()
        one, other = site.read_log()

        assert one["server"] == other["server"] != os.getpid()
        assert [one["pid"], other["pid"]] == [first.pid, second.pid]
        assert not set(one["draws"]) & set(other["draws"])
        assert one["authkey"] != other["authkey"]
        assert one["leads_session"] and not one["handles_sigchld"] and one["oom_score"] == "1000"
        assert "HANSA_TOKEN" not in one["environment"]
        assert not list_sockets(second.pid) & (list_sockets(first.pid) | list_sockets(one["server"]))

        # The process that has measured a data set runs that one, and no other.
        await workers.measure(site.bind("b"))
        other_data, _ = await site.start("a")
        same_data, _ = await site.start("b")
        assert site.read_log()[2]["pid"] == same_data.pid != other_data.pid

        # The same holds for a plan that may import code.
        plan = PLANS["scaffold"].to_toml()
        await workers.describe(plan, ["observer:rows"])
        (describer,) = workers._used
        other_plan, _ = await site.start()
        same_plan, _ = await site.start(plan=plan)
        assert describer.process.pid == same_plan.pid != other_plan.pid

    run(test, site.workers)
    assert has_exited(site.read_log()[0]["server"])


def test_server_is_replaced_when_it_is_killed_or_outdated(tmp_path, monkeypatch):
    site = Site(tmp_path)

    async def test(workers):
        # The server reports how a worker has ended.
        worker, collector = await site.start()
        os.kill(worker.pid, signal.SIGTERM)
        assert "SIGTERM" in (await collector.until(Lost)).reason

        worker, collector = await site.start()
        os.kill(site.read_log()[-1]["server"], signal.SIGKILL)
        assert "SIGKILL" in (await collector.until(Lost)).reason
        assert has_exited(worker.pid)

        # After an installation, the earlier server stays until its last worker has ended.
        worker, collector = await site.start()
        await workers.describe(PLANS["fedavg"].to_toml())  # this process is kept, but is outdated too
        (tmp_path / "packages" / "torch-3.0.dist-info").mkdir(parents=True)
        monkeypatch.syspath_prepend(tmp_path / "packages")
        await site.start()
        earlier, later = (facts["server"] for facts in site.read_log()[-2:])
        assert earlier != later and worker.status is None

        await worker.stop(grace=TIMEOUT)
        assert worker.status == 0
        assert await asyncio.to_thread(has_exited, earlier)

    run(test, site.workers)


@pytest.mark.parametrize("can_fork", [True, False])
def test_library_is_preloaded_only_after_a_run_has_used_it(tmp_path, monkeypatch, can_fork):
    monkeypatch.setattr(process, "_PRELOAD_DELAY", 0.0)
    site = Site(tmp_path)
    site.workers._can_fork = can_fork

    async def list_libraries_of_new_worker():
        await site.workers.measure_in_isolation(site.bind("a"))
        return site.read_log()[-1]["libraries"]

    async def test(workers):
        await workers.describe(SKLEARN_PLAN)  # the policy may still refuse it
        assert await list_libraries_of_new_worker() == []

        await run_and_preload(workers, SKLEARN_PLAN, tmp_path, data=site.bind("a"))
        assert await list_libraries_of_new_worker() == ["sklearn"]

    run(test, site.workers)


def test_every_preload_imports_and_leaves_the_server_without_threads():
    paths = [*_LEARNERS.values(), *_FOR_QUERIES]
    paths += [component.path for group in ("protocols", "stages") for component in COMPONENTS[group].values()]
    environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1"}
    output = subprocess.check_output([sys.executable, "-c", LIST_THREADS, *paths], env=environment, text=True)

    # scikit-learn imports PyArrow, whose allocator has a thread, and handlers that make a fork safe.
    assert len([name for name in output.split() if name != "jemalloc_bg_thd"]) == 1


def test_failed_import_is_a_crash_of_the_worker(tmp_path):
    async def test(workers):
        collector = Collector()
        await workers.start(setup(tmp_path), collector)
        assert "status 1" in (await collector.until(Lost)).reason

    run(test, Workers(modules=["no_such_module"], environment={"PYTHONPATH": str(ROOT / "src")}, spares=0))
