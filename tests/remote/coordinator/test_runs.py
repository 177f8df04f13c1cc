"""Drivers on their submitter's machine, with real processes for the hub, the nodes and the commands."""

import contextlib
import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import hansa as hs
from hansa.config.bundles.folder import collect_bundle
from hansa.deployment import client
from hansa.deployment.wire import api
from hansa.errors import ConfigError, RunError
from tests.driver.flower import scripts
from tests.remote.coordinator.processes import PATIENCE, SITES, start, wait_until

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parent / "project"
NODE = """
data.own.source = "site:/unused"
data.iris.source = "sklearn:iris"
bundles = {{ enabled = true, launcher.command = ["python", "{{entry}}"], allow = {bundles} }}
[policy]
approval = "automatic"
submitters = ["ada", "operator/operator"]
aggregators = ["coordinator/ada", "coordinator/operator"]
data = ["*"]
protocols = ["driver", "flower", "analysis"]
learners = ["*"]
allowed_models = ["sha256:*"]
min_parties = 1
"""
SCRIPT_PLAN = """
code = "."
protocol = {{ name = "driver", main = "native_server:main", rounds = 3, visibility = "{visibility}" }}
learner = {{ name = "script", program = "native_client.py", initial = "native_server:build", config.control = "{control}" }}
"""
SOFTMAX_PLAN = """
protocol = { name = "driver", main = "native_server:main", rounds = 3, config.tracker = "mlflow:server" }
learner = { name = "softmax" }
"""
QUERY_PLAN = """
[protocol]
name = "driver"
main = "native_server:count_rows"
visibility = "sums"
queries.sizes = { name = "statistics", columns = ["sepal length (cm)"] }
"""
LEAVING_PROGRAM = """
import sys
from pathlib import Path
import hansa as hs

home, plan = map(Path, sys.argv[1:])
federation = hs.connect(home)
earlier_homes = set(home.glob("coordinators/*"))

first = federation.submit(plan, "own")
(first_home,) = set(home.glob("coordinators/*")) - earlier_homes
second = federation.submit(plan, "own")

first_home.rename(plan.parent.parent / "moved")
print(first.id, second.id)
"""
PYPROJECT = """
project = {{ name = "app", version = "1" }}
[tool.flwr.app]
components = {{ serverapp = "flower_apps:{app}_server", clientapp = "flower_apps:{app}_client" }}
config = {{ control = "" }}
"""


def copy_project(folder, app):
    shutil.copytree(PROJECT, folder)
    if app in ("message", "legacy"):
        (folder / "pyproject.toml").write_text(PYPROJECT.format(app=app))
    return folder


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """Run a hub and three nodes, and yield the home of ada, who is only a submitter."""
    folder = tmp_path_factory.mktemp("federation")
    log = folder / "log"
    bundles = [collect_bundle(copy_project(folder / app, app)).digest for app in ("replies", "message", "legacy")]
    bundles.append(collect_bundle(scripts.write_project(folder / "scripts")).digest)

    with contextlib.ExitStack() as stack:

        def start_machine(command, name, *options):
            words = (command, "--home", name, "--ready-file", f"{name}.ready", *options)
            return stack.enter_context(start(*words, cwd=folder, log=log))

        def join(name, kind):
            invited = client.ask(client.credentials_at(folder / "hub"), api.Invite(name, kind), api.Invited)
            client.join(folder / name, invited.token)

        hub = start_machine("hub", "hub", "--federation", "trial", "--listen", "127.0.0.1:0")
        wait_until((folder / "hub.ready").exists, hub, log)

        join("ada", "submitter")
        nodes = {}
        for name in SITES:
            join(name, "node")
            (folder / name / "node.toml").write_text(NODE.format(bundles=json.dumps(bundles)))
            nodes[name] = start_machine("node", name)
        for name, node in nodes.items():
            wait_until((folder / f"{name}.ready").exists, node, log)

        yield folder / "ada"


@pytest.fixture(autouse=True)
def isolate(home, monkeypatch):
    """Keep a plan's folder off other tests' import path, and free the nodes of a run that a failed test leaves."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for job in hs.connect(home).jobs():
        if job.view.ended is None:
            job.stop()


def compute_undisturbed_result():
    target = np.mean([[index**2 / 4, 1.0 - index] for index in range(len(SITES))], axis=0)
    weights = velocity = np.zeros(2)
    for _ in range(3):
        velocity = 0.5 * velocity + 0.5 * (target - weights)
        weights = weights + velocity
    return weights


def find_coordinator_process(command):
    (child,) = " ".join(path.read_text() for path in Path(f"/proc/{command.pid}/task").glob("*/children")).split()
    return int(child)


@pytest.mark.parametrize(
    ("app", "victim"),
    [("replies", "command"), ("sums", "command"), ("message", "command"), ("legacy", "command"), ("replies", "child")],
)
def test_killed_coordinator_continues_to_the_undisturbed_result(home, tmp_path, monkeypatch, app, victim):
    is_native = app in ("replies", "sums")
    if not is_native and find_spec("flwr") is None:
        pytest.skip("needs flwr")
    if victim == "child" and sys.platform != "linux":
        pytest.skip("needs /proc")

    project = copy_project(tmp_path / "project", app)
    if is_native:
        (project / "plan.toml").write_text(SCRIPT_PLAN.format(visibility=app, control=tmp_path))
        words = ("submit", "plan.toml")
    else:
        words = ("flower", "run", "--submit", "--run-config", f"control='{tmp_path}'")

    monkeypatch.setenv("HANSA_HOME", str(home))
    monkeypatch.setenv("TRACKER_API_KEY", "dummy-key")
    log = tmp_path / "log"
    calls = tmp_path / "calls"
    calls.touch()

    with (tmp_path / "gate").open("a") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        with start(*words, "--data", "own", cwd=project, log=log) as command:
            wait_until(lambda: calls.read_text().count("@2") == len(SITES), command, log)
            os.kill(command.pid if victim == "command" else find_coordinator_process(command), signal.SIGKILL)
            fcntl.flock(gate, fcntl.LOCK_UN)
            status = command.wait(PATIENCE)

    (job,) = hs.connect(home).jobs(limit=1)
    if victim == "command":
        assert job.status == "running"
        with start("resume", job.id[:6], cwd=tmp_path, log=log) as command:
            status = command.wait(PATIENCE)

    assert status == 0, log.read_text()
    result = json.loads((project / "result.json").read_text())
    np.testing.assert_allclose(result, compute_undisturbed_result(), rtol=0, atol=1e-5 if app == "sums" else 1e-12)
    assert sorted(calls.read_text().split()) == [f"{site}@{round}" for site in SITES for round in (1, 2, 3)]
    assert not list(home.glob(f"coordinators/*/state/{job.id}"))

    if is_native:
        assert "logged with dummy-key" in log.read_text()
        job.fetch(tmp_path / "fetched")
        assert load_file(tmp_path / "fetched" / "model.safetensors")["w"].tolist() == result


@pytest.mark.parametrize(
    "words",
    [
        ("main.py", "--clients", "3"),
        ("main.py", "--clients", "3", "--initial", "--secure-aggregation"),
        ("server.py", "--client", "client.py --id {partition-id}"),
    ],
    ids=str,
)
def test_flower_script_gives_the_result_of_its_simulation(home, tmp_path, monkeypatch, words):
    if find_spec("flwr") is None:
        pytest.skip("needs flwr")
    monkeypatch.setenv("HANSA_HOME", str(home))

    simulated, submitted = (scripts.write_project(tmp_path / name) for name in ("simulated", "submitted"))
    scripts.run(simulated, *words, "--parties", "3")
    scripts.run(submitted, *words, "--submit", "--data", "own")
    assert scripts.read(submitted) == pytest.approx(scripts.read(simulated), abs=1e-5)


def test_flower_script_cannot_change_its_clients_variables_on_nodes(home, tmp_path, monkeypatch):
    if find_spec("flwr") is None:
        pytest.skip("needs flwr")
    monkeypatch.setenv("HANSA_HOME", str(home))

    project = scripts.write_project(tmp_path / "project")
    output = scripts.run(project, "steered.py", "--submit", "--data", "own", "--rounds", "4", status=1)
    assert "which nodes do not accept" in output


def test_job_resumes_after_its_driver_has_failed_and_feeds_the_next_run(home, tmp_path, monkeypatch, capfd):
    plan = copy_project(tmp_path / "project", "replies") / "plan.toml"
    plan.write_text(SOFTMAX_PLAN)
    monkeypatch.chdir(tmp_path)
    federation = hs.connect(home)
    expected = federation.submit(plan, "iris").result(timeout=PATIENCE).params

    (tmp_path / "out-of-memory").touch()
    job = federation.submit(plan, "iris")
    with pytest.raises(RunError):
        job.result(timeout=PATIENCE)
    assert "no memory for the test set" in capfd.readouterr().err
    with pytest.raises(ConfigError, match="machine of ada"):
        hs.connect(home.parent / "hub").job(job.id).resume()

    (tmp_path / "out-of-memory").unlink()
    np.testing.assert_array_equal(job.resume().result(timeout=PATIENCE).params.flat, expected.flat)

    continued = federation.submit(plan, "iris", inputs={"model": job}).result(timeout=PATIENCE)
    assert np.linalg.norm(continued.params.flat) > np.linalg.norm(expected.flat)


def test_python_exits_in_order_although_a_coordinator_has_lost_its_home(home, tmp_path):
    plan = copy_project(tmp_path / "project", "replies") / "plan.toml"
    plan.write_text(SCRIPT_PLAN.format(visibility="replies", control=tmp_path))

    # The gate holds the sites in round 2, so neither run can end before the program does.
    with (tmp_path / "gate").open("a") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        command = [sys.executable, "-c", LEAVING_PROGRAM, home, plan]
        program = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE, check=True)

    first, second = program.stdout.split()[-2:]
    assert "Traceback" not in program.stderr
    assert f"run {first} ends with this process, and its state cannot be read" in program.stderr
    assert f"run {second} is paused" in program.stderr


def test_operator_runs_a_driver_without_a_learner_or_a_result(home, tmp_path, monkeypatch):
    home = home.parent / "hub"
    plan = copy_project(tmp_path / "project", "replies") / "plan.toml"
    plan.write_text(QUERY_PLAN)
    monkeypatch.chdir(tmp_path)
    federation = hs.connect(home)

    earlier_homes = set(home.glob("operator/coordinators/*"))
    with pytest.raises(ConfigError, match="no submitted code"):
        federation.submit(plan, "iris", server="hub")
    with pytest.raises(ConfigError, match="min_parties"):
        federation.submit(plan, "iris", min_parties=9)

    job = federation.submit(plan, "iris")
    assert job.result(timeout=PATIENCE).params is None
    assert "450" in (tmp_path / "answer.txt").read_text()

    with start("delete", job.id, "--home", home, cwd=tmp_path, log=tmp_path / "log") as command:
        assert command.wait(PATIENCE) == 0
    assert set(home.glob("operator/coordinators/*")) == earlier_homes
