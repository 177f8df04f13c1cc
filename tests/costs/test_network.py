"""Budgets for a network round, mostly of FedAvg, with a hub and three nodes.

The machines are the production ones, in one event loop with in-memory streams and no commit timer, so that no count
depends on timing. Packets stand for gRPC's work, which the system calls and the copies therefore exclude.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import zlib
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

import hansa as hs
from hansa.crypto.transparency import update_log
from hansa.deployment.process import spool
from hansa.deployment.store.backends.sqlite import SQLite
from hansa.deployment.worker import trail
from tests.costs.meter import BUFFER_BYTES, DEALLOCATORS, check_budget, memray
from tests.deployment.faults import homes as testbed
from tests.deployment.faults.memory_cluster import run_plan

pytestmark = pytest.mark.slow

FEW, MANY = 2, 12
NODES = len(testbed.NAMES)
LARGE_FEATURES = 10_000
LARGE_MODEL_BYTES = 3 * (LARGE_FEATURES + 1) * 4
TRANSPORT = re.compile(r"hansa/(deployment/(?!store/backends/)|crypto/transparency/|core/message\.py)")


@pytest.fixture(scope="module")
def homes(tmp_path_factory):
    return testbed.make(tmp_path_factory.mktemp("league"))


def run(homes, rounds):
    protocol = hs.FedAvg(rounds=rounds, cohort=NODES, evaluation=hs.horizontal.Evaluation(every=0, parties=0))
    outcome = run_plan(homes, homes.folder.with_name(f"{homes.folder.name}-run"), testbed.plan(protocol))
    assert outcome.record.status == "completed", outcome.record.cause
    return outcome.cluster


@pytest.fixture
def statements(monkeypatch):
    """The number of SQL statements, by the name of the database."""
    statements = Counter()
    for name, method in (("read", SQLite.read), ("write", SQLite.write)):

        def count(engine, statement, values, method=method):
            statements[Path(engine.name).name] += 1
            return method(engine, statement, values)

        monkeypatch.setattr(SQLite, name, count)
    return statements


def test_transactions_statements_and_packets_per_round(homes, statements):
    few, before = run(homes, FEW), statements.copy()
    statements.clear()
    many, rounds = run(homes, MANY), MANY - FEW
    check_budget((many.commits["hub"] - few.commits["hub"]) / rounds, 1.1)
    for node in testbed.NAMES:
        check_budget((many.commits[node] - few.commits[node]) / rounds, 1.1)
        check_budget((many.packets[node] - few.packets[node]) / rounds, 2.2)
    check_budget((statements["hub.db"] - before["hub.db"]) / rounds, 40)
    check_budget((statements["node.db"] - before["node.db"]) / rounds / NODES, 13)


def test_transactions_statements_and_packets_per_secure_sum_of_histograms(homes, statements):
    def grow(rounds):
        protocol = hs.FederatedGBDT(rounds=rounds, evaluation=hs.Evaluation(every=0, parties=0))
        plan = hs.Plan(protocol, hs.learners.BoostedTrees(max_depth=1, min_samples_leaf=5), hs.secure_sum())
        statements.clear()
        outcome = run_plan(homes, homes.folder.with_name(f"{homes.folder.name}-run"), plan.to_toml())
        assert outcome.record.status == "completed", outcome.record.cause
        return outcome.cluster, statements.copy()

    # A tree of depth 1 takes one sum.
    (few, before), (many, after), sums = grow(FEW), grow(MANY), MANY - FEW
    for node in testbed.NAMES:
        check_budget((many.commits[node] - few.commits[node]) / sums, 1.1)
        check_budget((many.packets[node] - few.packets[node]) / sums, 2.2)
    check_budget((after["hub.db"] - before["hub.db"]) / sums, 41)
    check_budget((after["node.db"] - before["node.db"]) / sums / NODES, 15)


@pytest.mark.skipif(shutil.which("strace") is None, reason="needs strace")
def test_system_calls_per_round(homes, tmp_path):
    trace = tmp_path / "trace"
    # The omitted calls depend on the allocator, the Python version or the kernel's vDSO.
    command = ["strace", "-o", trace, "-e", "trace=!%memory,futex,getpid,clock_gettime,gettimeofday"]
    if subprocess.run([*command, "true"], check=False, capture_output=True).returncode:
        pytest.skip("strace may not trace here")
    subprocess.run([*command, sys.executable, "-m", "tests.costs.test_network", homes.folder], check=True)
    *_, few, many, _ = (
        Counter(re.findall(r"^(\w+)\(", calls, re.MULTILINE)) for calls in trace.read_text().split("\ngetpgid(")
    )
    many.subtract(few)
    check_budget((many["fsync"] + many["fdatasync"]) / (MANY - FEW), 9)
    check_budget(many.total() / (MANY - FEW), 170)


def count_copied_bytes(homes, rounds, path):
    """Return the bytes of the large buffers that the transport allocates in a run."""
    with memray.Tracker(path):
        run(homes, rounds)
    with memray.FileReader(path) as reader:
        return sum(
            record.size
            for record in reader.get_allocation_records()
            if record.size >= BUFFER_BYTES
            and record.allocator not in (*DEALLOCATORS, memray.AllocatorType.MMAP)
            and any(TRANSPORT.search(file) for _, file, _ in record.stack_trace(1))
        )


@pytest.fixture(scope="module")
def large_homes(tmp_path_factory):
    """A federation whose model is too large to be sent inline."""
    return testbed.make(tmp_path_factory.mktemp("large"), features=LARGE_FEATURES, rows=15)


def test_bodies_of_one_piece_need_no_further_commit(large_homes):
    few, many = run(large_homes, FEW), run(large_homes, MANY)
    for machine in ("hub", *testbed.NAMES):
        check_budget((many.commits[machine] - few.commits[machine]) / (MANY - FEW), 1.1)
    packets = sum(many.packets[node] - few.packets[node] for node in testbed.NAMES)
    check_budget(packets / (MANY - FEW) / NODES, 4.6)


def test_bytes_copied_per_update(large_homes, tmp_path):
    """A node's model and its update are each copied once, into packets."""
    few, many = (count_copied_bytes(large_homes, rounds, tmp_path / f"{rounds}.bin") for rounds in (1, 3))
    check_budget((many - few) / 2 / NODES / LARGE_MODEL_BYTES, 2.2)


def test_bytes_hashed_and_spooled_per_round(large_homes, monkeypatch):
    """Count, in models, the passes that the transport makes over a round's large messages."""
    counted = Counter()

    def count(name, function, position):
        def counting(*arguments):
            counted[name] += memoryview(arguments[position]).nbytes
            return function(*arguments)

        return counting

    def sha256(prefix=b""):
        hasher = hashlib.sha256(prefix)
        update = count("hashed", hasher.update, 0)
        return SimpleNamespace(update=update, digest=hasher.digest, hexdigest=hasher.hexdigest)

    for module in (update_log, spool):
        monkeypatch.setattr(module, "hashlib", SimpleNamespace(sha256=sha256))
    for module in (trail, spool):
        monkeypatch.setattr(module, "zlib", SimpleNamespace(crc32=count("checksummed", zlib.crc32, 0)))
    monkeypatch.setattr(spool.Draft, "write", count("spooled", spool.Draft.write, 1))

    run(large_homes, 1)
    few = counted.copy()
    counted.clear()
    run(large_homes, 3)
    models = {name: (counted[name] - few[name]) / 2 / LARGE_MODEL_BYTES for name in counted}

    check_budget(models["hashed"], 2 * NODES + 1.5)  # each update at both ends, and the checkpoint
    check_budget(models["checksummed"], NODES + 1.5)  # each update and the model, by their senders
    check_budget(models["spooled"], 3 * NODES + 2.5)  # each message at both ends, the model only once, the checkpoint


if __name__ == "__main__":
    for rounds in (FEW, FEW, MANY):  # the first run imports and fills caches
        run(testbed.Homes(Path(sys.argv[1]), testbed.UNUSED_ADDRESS), rounds)
        os.getpgid(0)  # marks the end of the run in the trace
