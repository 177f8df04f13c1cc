"""Flower programs that are scripts, and the commands that run them under Hansa."""

import json
import subprocess
import sys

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


def hansa(folder, *words):
    done = subprocess.run(
        [sys.executable, "-m", "hansa", *words], cwd=folder, capture_output=True, text=True, timeout=600, check=False
    )
    return done.returncode, done.stdout + done.stderr


def write_project(folder):
    folder.mkdir()
    files = {"common": COMMON, "main": SIMULATION, "sweep": SWEEP, "apps": APPS, "server": SERVER, "client": CLIENT}
    for name, source in (files | {"steered": STEERED}).items():
        (folder / f"{name}.py").write_text(source)
    (folder / "pyproject.toml").write_text(
        '[tool.flwr.app.components]\nserverapp = "apps:server"\nclientapp = "apps:client"'
    )
    return folder


def run(project, *words, status=0):
    code, output = hansa(project, "flower", "run", *words)
    assert code == status, output
    return output


def read(project, name="result.json"):
    return json.loads((project / name).read_text())
