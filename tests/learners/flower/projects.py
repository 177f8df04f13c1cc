"""Flower projects for tests, and the oracle: Flower's own ServerApp and strategies, with direct calls for transport."""

import copy
import importlib
import shutil
import sys
import textwrap
from pathlib import Path

from tests.driver.flower.direct_grid import DirectGrid

PYPROJECT = """\
[project]
name = "tiny"

[tool.flwr.app.components]
serverapp = "tiny_server:app"
clientapp = "tiny_app:{client}"

[tool.flwr.app.config]
rounds = 3
sgd.scale = 1.0

[tool.flwr.federations]
default = "local"
local.options.num-supernodes = {parties}
"""
SERVER = """\
from flwr.app import Array, ArrayRecord, ConfigRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import *
import tiny_app
{prelude}
app = ServerApp()

@app.main()
def main(grid, context):
    arrays = {arrays}
    result = {strategy}.start(grid, arrays, context.run_config["rounds"], train_config=ConfigRecord({{"lr": 0.2}}))
    context.state["final"] = result.arrays
"""
ARRAYS = "ArrayRecord({name: Array(array) for name, array in tiny_app.make_model().items()})"
LEGACY_SERVER = """\
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import *
import tiny_app

def configure(round):
    return {{"step": round, "lr": 0.2 if round < 3 else 0.1}}

def make_strategy():
    initial = ndarrays_to_parameters(list(tiny_app.make_model().values()))
    common = {{"initial_parameters": initial, "on_fit_config_fn": configure}}
    return {strategy}

app = ServerApp(server_fn=lambda context: ServerAppComponents(strategy=make_strategy(), config=ServerConfig(3)))
"""


def write_project(folder, strategy="FedAvg()", *, parties=3, legacy=False, prelude="", arrays=ARRAYS):
    folder.mkdir(exist_ok=True)
    shutil.copy(Path(__file__).with_name("tiny_app.py"), folder)
    (folder / "pyproject.toml").write_text(PYPROJECT.format(client="legacy_app" if legacy else "app", parties=parties))
    server = LEGACY_SERVER if legacy else SERVER
    (folder / "tiny_server.py").write_text(
        server.format(strategy=strategy, prelude=textwrap.dedent(prelude), arrays=arrays)
    )
    sys.path.append(str(folder))
    return folder


def make_contexts(options, run_config):
    from flwr.app import Context, RecordDict

    partitions = ({"partition-id": index, "num-partitions": len(options)} for index in range(len(options)))
    return [Context(1, 2 + i, ids | options[i], RecordDict(), run_config) for i, ids in enumerate(partitions)]


def run_server_app(server, client, options, run_config):
    """Return the arrays that a Message API ``ServerApp`` leaves in its state as "final"."""
    from flwr.app import Context, RecordDict
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
    contexts = {context.node_id: context for context in make_contexts(options, run_config)}

    def answer(message):
        return client(copy.deepcopy(message), contexts[message.metadata.dst_node_id])

    context = Context(1, 1, {}, RecordDict(), run_config)
    server(DirectGrid(contexts, answer), context)
    return context.state["final"].to_numpy_ndarrays()


def run_legacy_strategy(strategy, client, options, run_config, rounds=3):
    """Return the arrays that Flower's ``Server`` trains with a strategy of the older API."""
    from flwr.common import parameters_to_ndarrays
    from flwr.server import Server, SimpleClientManager
    from flwr.server.compat.grid_client_proxy import GridClientProxy
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
    contexts = {context.node_id: context for context in make_contexts(options, run_config)}

    class Grid:
        def send_and_receive(self, messages, timeout=None):
            return [client(message, contexts[message.metadata.dst_node_id]) for message in messages]

    server = Server(client_manager=SimpleClientManager(), strategy=strategy)
    server.set_max_workers(1)
    for node in contexts:
        server.client_manager().register(GridClientProxy(node, Grid(), 1))
    server.fit(rounds, None)
    return parameters_to_ndarrays(server.parameters)


def run_with_flower(parties=3, legacy=False):
    """Return Flower's own result for the project that :func:`write_project` wrote."""
    importlib.invalidate_caches()
    server, client = importlib.import_module("tiny_server"), importlib.import_module("tiny_app")
    run_config = {"rounds": 3, "sgd.scale": 1.0}
    if legacy:
        return run_legacy_strategy(server.make_strategy(), client.legacy_app, [{}] * parties, run_config)
    return run_server_app(server.app, client.app, [{}] * parties, run_config)
