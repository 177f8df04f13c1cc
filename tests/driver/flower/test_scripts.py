"""Flower programs that are scripts run unchanged, also with earlier versions of flwr.

Each client moves the model halfway to its own target, so the results are known in closed form.
"""

import importlib.util
import json
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.client.flower_versions import OLDEST
from tests.driver.flower.test_apps import hansa

pytestmark = pytest.mark.slow

COMMON = """
import json, os, sys
import flwr as fl
import numpy as np

class Site(fl.client.NumPyClient):
    def __init__(self, target, examples=10):
        self.target, self.examples, self.visits = target, examples, 0

    def get_parameters(self, config):
        return [np.zeros(1)]

    def fit(self, parameters, config):
        self.visits += 1
        with open("processes.txt", "a") as file:
            print(os.getpid(), file=file)
        return [(parameters[0] + self.target) / 2], self.examples, {}

    def evaluate(self, parameters, config):
        return float(parameters[0][0]), self.examples, {"visits": self.visits}

def make_strategy(**settings):
    return fl.server.strategy.FedAvg(initial_parameters=fl.common.ndarrays_to_parameters([np.zeros(1)]), **settings)

def save(value, name="result.json"):
    with open(name, "w") as file:
        json.dump(value, file)

TWO_ROUNDS = fl.server.ServerConfig(num_rounds=2)
"""

SIMULATION = """
from common import *

# Neither side seeds itself, so the result is right only if Hansa seeds both alike.
count = int(sys.argv[sys.argv.index("--clients") + 1])
targets = np.random.normal(size=count)
os.mkdir("results")
history = fl.simulation.start_simulation(
    client_fn=lambda cid: Site(targets[int(cid)], examples=10 + int(cid)),
    num_clients=count,
    config=TWO_ROUNDS,
    strategy=make_strategy() if "--initial" in sys.argv else None,
)
save([history.losses_distributed[-1][1], 0.75 * np.average(targets, weights=10 + np.arange(count))])
"""

SWEEP = """
from common import *

def make_client(context):
    from flwr.app import MetricRecord

    # Each simulation starts without the state of the previous one.
    calls = context.state.setdefault("calls", MetricRecord({"count": 0}))
    calls["count"] += 1
    return Site(targets[context.node_config["partition-id"]] + calls["count"]).to_client()

best = 0.0
for repeat in range(3):
    targets = best + np.random.normal(size=2)
    strategy = make_strategy(fraction_evaluate=1.0, on_fit_config_fn=lambda _: {"drawn": np.random.normal()})
    history = fl.simulation.start_simulation(client_fn=make_client, num_clients=2, strategy=strategy)
    best = history.losses_distributed[-1][1]
    save([best, (targets.mean() + 1) / 2, os.getpid()], f"result-{repeat}.json")
"""

APPS = """
from common import *

def make_client(context):
    index = int(context) if isinstance(context, str) else context.node_config["partition-id"]
    return Site(2.0 * index).to_client()

results = []
strategy = make_strategy(min_available_clients=3, evaluate_fn=lambda _, model, __: results.append(float(model[0][0])))
client = fl.client.ClientApp(client_fn=make_client)
server = fl.server.ServerApp(config=TWO_ROUNDS, strategy=strategy)
if __name__ == "__main__":
    fl.simulation.run_simulation(server, client, 3)
    save(results)
else:
    strategy.evaluate_fn = lambda _, model, __: save(float(model[0][0]))
"""

SERVER = """
from common import *

def list_visits(reports):
    return {"visits": sum(metrics["visits"] for _, metrics in reports)}

strategy = make_strategy(min_available_clients=3, evaluate_metrics_aggregation_fn=list_visits)
history = fl.server.start_server(server_address="127.0.0.1:8080", config=TWO_ROUNDS, strategy=strategy)
save([history.losses_distributed[-1][1], history.metrics_distributed["visits"][-1][1]])
"""

CLIENT = """
from common import *

site = Site(2.0 * int(sys.argv[2]))
drawn = np.random.normal()
fl.client.start_numpy_client(server_address="127.0.0.1:8080", client=site)
save([site.visits, drawn], f"client-{sys.argv[2]}.json")
"""

STEERED = """
from common import *

targets, shift = [0.0, 0.0], 0.0

def steer(round):
    global shift
    targets[:], shift = ([2.0, 6.0], 4.0) if round == 1 else ([0.0, 0.0], 0.0)
    return {}

class EarlyServer(fl.server.Server):
    def fit(self, num_rounds, timeout):
        return super().fit(num_rounds, timeout)[0]

history = fl.simulation.start_simulation(
    client_fn=lambda cid: Site(targets[int(cid)] + shift),
    num_clients=2,
    config=TWO_ROUNDS,
    server=EarlyServer(client_manager=fl.server.SimpleClientManager(), strategy=make_strategy(on_fit_config_fn=steer)),
)
save(history.losses_distributed)
"""

HYDRA = """
import hydra
from hydra.core.hydra_config import HydraConfig
from .common import *

@hydra.main(config_path="conf", config_name="base", version_base=None)
def main(cfg):
    initial = fl.common.ndarrays_to_parameters([np.zeros(1)])
    strategy = hydra.utils.instantiate({"_target_": "flwr.server.strategy.FedAvg"}, initial_parameters=initial)
    history = fl.simulation.start_simulation(
        client_fn=lambda cid: Site(cfg.target), num_clients=cfg.clients, strategy=strategy
    )
    save(history.losses_distributed, HydraConfig.get().runtime.output_dir + "/result.json")

main()
"""

# These versions were written for NumPy 1, an older protobuf, and Python before tomllib.
EARLIER_ENVIRONMENT = """
import sys, tomllib, numpy
numpy.float_ = numpy.float64
sys.modules.update(tomli=tomllib, tomli_w=tomllib, ray=None)
"""


@pytest.fixture
def project(tmp_path):
    if importlib.util.find_spec("flwr") is None:
        pytest.skip("flwr is not installed")
    return write_project(tmp_path / "project")


def write_project(folder):
    folder.mkdir()
    files = {"common": COMMON, "main": SIMULATION, "sweep": SWEEP, "apps": APPS, "server": SERVER, "client": CLIENT}
    for name, source in (files | {"steered": STEERED}).items():
        (folder / f"{name}.py").write_text(source)
    (folder / "pyproject.toml").write_text(
        '[tool.flwr.app.components]\nserverapp = "apps:server"\nclientapp = "apps:client"'
    )
    return folder


def find_extra(name):
    """Return a folder that `make slow` has installed beside flwr."""
    folder = Path(importlib.util.find_spec("flwr").origin).parents[1] / "extras" / name
    if not folder.exists():
        pytest.skip(f"{name} is not installed")
    return folder


def use_python(project, extra):
    """Return the options for an interpreter that has one of those folders; none for "current"."""
    if extra == "current":
        return ()

    (project.parent / "site").mkdir()
    (project.parent / "site" / "sitecustomize.py").write_text(EARLIER_ENVIRONMENT)
    paths = shlex.quote(f"{find_extra(extra)}:{project.parent / 'site'}")
    python = project.parent / "python"
    python.write_text(
        f'#!/bin/sh\nPROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=python PYTHONPATH={paths}:$PYTHONPATH exec {sys.executable} "$@"'
    )
    python.chmod(0o755)
    return "--python", str(python)


def run(project, *words, status=0):
    code, output = hansa(project, "flower", "run", *words)
    assert code == status, output
    return output


def read(project, name="result.json"):
    return json.loads((project / name).read_text())


def name_oldest(use):
    return "flwr-{}.{}".format(*OLDEST[use])


@pytest.mark.parametrize(
    ("extra", "options"),
    [
        ("current", ()),
        (name_oldest("run a script"), ()),
        (name_oldest("run a script"), ("--secure-aggregation", "--initial")),
    ],
    ids=str,
)
def test_start_simulation_gives_each_client_the_partition_that_the_server_has_drawn(project, extra, options):
    run(project, "main.py", "--clients", "12", *options, *use_python(project, extra))

    seen, expected = read(project)
    assert seen == pytest.approx(expected, abs=1e-5 if options else 1e-12)
    assert len(set((project / "processes.txt").read_text().split())) == 1

    record = hs.read_run(project / "runs/project-1")
    assert record.records[-1].metrics["party_loss"] == seen
    assert record.params.flat == pytest.approx([expected], abs=1e-5)


def test_later_simulations_see_earlier_histories_and_keep_the_servers_files(project):
    run(project, "sweep.py", "--parties", "2")

    seen, expected, writers = np.transpose([read(project, f"result-{repeat}.json") for repeat in range(3)])
    np.testing.assert_allclose(seen, expected)
    assert len(set(writers)) == 1


def test_clients_see_the_variables_that_the_server_changes(project):
    run(project, "steered.py", "--parties", "2")
    assert read(project) == [[1, 4.0], [2, 2.0]]


@pytest.mark.parametrize("extra", ["current", "flwr-1.9"])
def test_run_simulation(project, extra):
    run(project, "apps.py", "--parties", "3", *use_python(project, extra))
    assert read(project) == pytest.approx([0.0, 1.0, 1.5])


@pytest.mark.parametrize("extra", [name_oldest("run an app"), "flwr-1.18"])
def test_app_runs_with_an_earlier_version_in_one_process(project, extra):
    run(project, "--parties", "3", *use_python(project, extra))

    assert read(project) == pytest.approx(1.5)
    assert len(set((project / "processes.txt").read_text().split())) == 1


@pytest.mark.parametrize("extra", ["current", name_oldest("run a script")])
def test_start_server_with_clients_that_keep_their_state_and_run_to_their_end(project, extra):
    run(project, "server.py", "--client", "client.py --id {partition-id}", *use_python(project, extra))

    assert read(project) == pytest.approx([1.5, 6])
    visits, drawn = np.transpose([read(project, f"client-{index}.json") for index in range(3)])
    assert list(visits) == [2, 2, 2]
    assert len(set(drawn)) == 3


def test_hydra_module_gets_its_overrides_and_leaves_one_output_folder(project):
    (project / "study/conf").mkdir(parents=True)
    (project / "study/conf/base.yaml").write_text("target: 1.0\nclients: 2")
    for name, source in {"__init__": "", "common": COMMON, "main": HYDRA}.items():
        (project / f"study/{name}.py").write_text(source)

    output = run(project, "study/main.py", "target=8.0", "clients=3", *use_python(project, "hydra"))

    assert "simulating 3 nodes" in output
    (folder,) = project.glob("outputs/*/*")
    assert read(folder) == [[1, 4.0]]


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("main.py", "--clients", "3", "--parties", "2"), "simulates 3 clients, but the run has 2 nodes"),
        (("main.py",), "'--clients' is not in list"),
        (("common.py",), "ended before it called start_simulation"),
        (("server.py",), "--client 'client.py ARGS'"),
        (("server.py", "--client", "client.py", "--parties", "3"), "IndexError"),
        (("server.py", "--parties", "3"), "--client is for the script that calls start_client"),
        (("forks.py",), "in a child process"),
        (("ambiguous.py", "--rounds", "3"), "an option of both"),
        ((".", "lr=0.1"), "only a script takes arguments"),
    ],
    ids=str,
)
def test_script_that_cannot_run_fails_with_the_cause(project, words, cause):
    (project / "ambiguous.py").write_text('import argparse\nargparse.ArgumentParser().add_argument("--rounds")')
    (project / "forks.py").write_text(
        "import flwr, multiprocessing\n"
        "multiprocessing.get_context('fork').Process(target=flwr.server.start_server).start()\n"
        "multiprocessing.Queue().get()"
    )

    code, output = hansa(project, "flower", "run", *words)
    assert code != 0
    assert cause in output


def test_version_that_is_too_old_is_rejected_before_the_run(project):
    _, output = hansa(project, "flower", "run", *use_python(project, "flwr-1.9"))

    assert "flwr 1.9.0 is installed, but Hansa needs 1.11 or later" in output
    assert not (project / "runs").exists()
