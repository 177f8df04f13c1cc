"""Budgets for what a query costs besides its rounds: interpreters, imports, parses, connections and syncs."""

import json
import subprocess
import sys
import tracemalloc
from collections import Counter

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics, Study
from hansa.core.platforms import write_atomically
from hansa.deployment.client import credentials_at
from hansa.deployment.outputs.fetching import read_without_model
from hansa.deployment.transport import rpc, shared_connection
from hansa.deployment.worker import process
from hansa.deployment.worker.data.cache_folder import CacheFolder
from hansa.deployment.worker.process import Workers
from hansa.monitoring import run_folder
from hansa.presentation.plots import rendering
from tests.costs.meter import check_budget
from tests.deployment.worker.subprocesses import run, run_and_preload
from tests.remote.local_federation import use_federation

pytestmark = pytest.mark.slow

QUERY = """
aggregation = [{ name = "clip", clip_norm = 1.0 }, { name = "secure_sum" }]
protocol = { name = "analysis", query = { name = "quantiles", columns = ["age"] } }
"""
TRAINING = """
protocol = { name = "fedavg", rounds = 2, cohort = 2 }
learner = { name = "softmax" }
"""

# The fork server imports this module, so each worker logs its imports, and its calls of the CSV reader.
OBSERVER = """
import json, os, sys
from hansa.data.readers.formats import files

def log(*event):
    with open(os.path.join(os.path.dirname(__file__), "log"), "a") as file:
        print(json.dumps(event), file=file)

def observe(read_csv=files.read_csv):
    sys.addaudithook(lambda event, arguments: event == "import" and log("import", arguments[0]))
    files.read_csv = lambda path, *arguments, **options: log("parse", path.name) or read_csv(path, *arguments, **options)

log("interpreter", "")
os.register_at_fork(after_in_child=observe)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks its workers")
def test_later_workers_start_no_interpreter_import_nothing_and_parse_once(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "_PRELOAD_DELAY", 0.0)
    (tmp_path / "observer.py").write_text(OBSERVER)
    (tmp_path / "rows.csv").write_text("age,ill\n" + "".join(f"{age},{age % 2}\n" for age in range(40)))
    binding = {"source": f"csv:{tmp_path / 'rows.csv'}?target=ill"}

    async def test(workers):
        for plan in (QUERY, TRAINING):
            await run_and_preload(workers, plan, tmp_path, data=binding, memory=1 << 40)  # a limit prevents reuse

        with (tmp_path / "log").open("a") as log:
            print(json.dumps(["preloaded", ""]), file=log)
        for plan in (QUERY, TRAINING, QUERY):
            await workers.describe(plan)
            measured = await workers.measure_in_isolation({**binding, "@plan": [plan, []]})
            assert measured.train_rows

    environment = {"PYTHONPATH": str(tmp_path)}
    run(test, Workers(modules=["observer"], environment=environment, table_cache=CacheFolder(tmp_path, 10**6)))

    events = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
    assert [event for event in events if event[0] != "import"] == [
        ["interpreter", ""],
        ["parse", "rows.csv"],
        ["preloaded", ""],
    ]
    assert events[-1] == ["preloaded", ""]


def test_query_opens_one_connection_and_syncs_no_report(tmp_path, monkeypatch):
    calls = Counter()
    open_channel = rpc.channel_of

    def count_channel(credentials, *arguments, **options):
        calls[f"connections of the {credentials.identity.kind}"] += 1
        return open_channel(credentials, *arguments, **options)

    def count_durable_write(path, *content, durable):
        calls["syncs of the run folder"] += durable
        write_atomically(path, *content)

    def cell(federation):
        monkeypatch.setattr(shared_connection, "MAX_IDLE_SECONDS", float("inf"))
        monkeypatch.setattr(rpc, "channel_of", count_channel)
        monkeypatch.setattr(run_folder, "fsync", lambda _: calls.update(["syncs of the run folder"]))
        monkeypatch.setattr(run_folder, "write_atomically", count_durable_write)
        federation.ask(Statistics(columns=("age",)), "hearts", aggregation=hs.mean())

    use_federation(tmp_path, cell)
    assert calls["connections of the operator"] == 1
    assert calls["syncs of the run folder"] == 0


def test_hub_draws_no_report_for_a_member_who_only_reads_the_answer(tmp_path, monkeypatch):
    reports = []
    monkeypatch.setattr(run_folder, "report", lambda folder: reports.append(folder) or "")

    def cell(federation):
        federation.ask(Statistics(columns=("age",)), "hearts", aggregation=hs.mean())
        (job,) = federation.jobs()
        assert read_without_model(credentials_at(federation.home), job.id).status["answer"]
        assert not reports

        job.fetch()

    use_federation(tmp_path, cell)
    assert len(reports) == 1


def test_fetch_draws_each_figure_once_and_writes_the_same_files(tmp_path, monkeypatch):
    drawn = []
    render_svg = rendering.render_svg
    study = Study({"all": Statistics(("age",)), "weighted": Statistics(("age",), weights="age")})

    def cell(federation):
        federation.ask(study, "hearts", aggregation=hs.mean())
        (job,) = federation.jobs()
        job.fetch().save(tmp_path / "twice")  # The hub draws this report, and the client the figure files.

        monkeypatch.setattr(rendering, "render_svg", lambda plots: drawn.append(plots) or render_svg(plots))
        job.fetch(tmp_path / "once")

    use_federation(tmp_path, cell)

    figures = [path.relative_to(tmp_path / "twice") for path in tmp_path.glob("twice/answer/*.svg")]
    assert len(drawn) == len(figures) > 1
    for name in ("report.html", *figures):
        assert (tmp_path / "once" / name).read_bytes() == (tmp_path / "twice" / name).read_bytes()


def test_owners_end_of_the_control_socket_imports_neither_the_node_nor_grpc():
    program = "import sys, hansa.deployment.node.owner_socket; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"hansa.deployment.node.node", "grpc"} & set(modules)


@pytest.mark.parametrize(("rows_per_party", "budget"), [(2000, 4.3), (2500, 2.3)])
def test_memory_of_summary_statistics_in_tables(rows_per_party, budget):
    """The typed columns take 1.25 tables. Only small parties share a matrix in float64, which takes two more."""
    x = np.random.default_rng(0).standard_normal((50 * rows_per_party, 10), np.float32)
    names = [f"x{column}" for column in range(10)]
    plan = hs.Plan(Analysis(query=Statistics(tuple(names))), aggregation=hs.mean())

    def partition(rows):
        return hs.data.arrays(rows, rows[:, 0] > 0, features=names).partition(hs.data.IID(), parties=50)

    hs.simulate(plan, partition(x[:1000]), progress=False)  # imports
    data = partition(x)
    tracemalloc.start()
    try:
        hs.simulate(plan, data, progress=False)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    check_budget(peak / x.nbytes, budget)


def test_mean_takes_one_key_exchange_and_one_round_trip_for_each_of_three_sums():
    data = hs.data.arrays([[float(age)] for age in range(40)], [0, 1] * 20, features=["age"])
    plan = hs.Plan(Analysis(query=Statistics(columns=("age",))), aggregation=hs.clip(1.0) | hs.secure_sum())
    run = hs.simulate(plan, data.partition(hs.data.IID(), parties=4), progress=False)

    messages = {name: traffic.messages for name, traffic in run.traffic.items() if name != "Progress"}
    assert messages == {"Question": 3 * 4, "SessionKey": 4, "SessionRoster": 4, "Masked": 3 * 4, "Excused": 2 * 4}
