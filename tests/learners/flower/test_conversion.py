"""Converted apps against Flower's own classes, with generated settings, and the report of what is left behind."""

import copy
import importlib
import sys
import textwrap
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.errors import ConfigError
from hansa.learners.flower.project import import_project
from tests.driver.flower.direct_grid import DirectGrid
from tests.learners.flower.projects import make_contexts

pytestmark = pytest.mark.slow
PYPROJECT = """
[tool.flwr.app]
components = {{ serverapp = "tiny_app_whole:server", clientapp = "tiny_app_whole:{client}" }}
config = {{ lr = 0.5, unread = 1 }}
"""
APP = """
import time
import numpy as np
from flwr.app import *
from flwr.client import NumPyClient
from flwr.client.mod import fixedclipping_mod, secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig, strategy as old
from flwr.server.workflow import *
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import *

calls = []
failures = set()

def step(weights, round, context):
    index = context.node_config["partition-id"]
    calls.append(round)
    if (round, index) in failures:
        raise OSError("the disk is full")
    return weights + 0.5 * (np.array([index, 1 - index / 3]) - weights), 5 + index

client = ClientApp()

@client.train()
def train(message, context):
    weights, count = step(message.content["arrays"]["0"].numpy(), message.content["config"]["server-round"], context)
    content = RecordDict({"arrays": ArrayRecord([weights]), "m": MetricRecord({"num-examples": count})})
    return Message(content, reply_to=message)

@client.evaluate()
def evaluate(message, context):
    calls.append(-message.content["config"]["server-round"])
    return Message(RecordDict({"m": MetricRecord({"num-examples": 1, "loss": 0.0})}), reply_to=message)

class Client(NumPyClient):
    def __init__(self, context):
        self.own = context

    def fit(self, parameters, config):
        weights, count = step(parameters[0], config["round"], self.own)
        return [weights], count, {}

legacy = ClientApp(lambda context: Client(context).to_client())
secure = ClientApp(lambda context: Client(context).to_client(), mods=[secaggplus_mod])
private = ClientApp(lambda context: Client(context).to_client(), mods=[secaggplus_mod, fixedclipping_mod])
initial = ArrayRecord([np.ones(2)])
common = dict(
    fraction_evaluate=0.0,
    initial_parameters=ndarrays_to_parameters([np.ones(2)]),
    on_fit_config_fn=lambda round: {"round": round},
)
server = ServerApp()

@server.main()
def main(grid, context):
"""
START = 'context.state["parameters"] = {}.start(grid, initial, 4).arrays'
WORKFLOW = "DefaultWorkflow({})(grid, LegacyContext(context, ServerConfig(4), {}))"


def write_app(folder, main, client="client"):
    folder.mkdir(exist_ok=True)
    (folder / "pyproject.toml").write_text(PYPROJECT.format(client=client))
    (folder / "tiny_app_whole.py").write_text(APP + textwrap.indent(textwrap.dedent(main), "    "))
    return folder


def run_both(folder, main, client, nodes, failures, parties=None):
    """Return the final weights and the rounds of the clients' calls, first with Hansa and then with Flower."""
    from flwr.app import Context, Error, Message, RecordDict
    from flwr.common import bytes_to_ndarray
    from flwr.supercore.run import Run
    from flwr.supercore.task_identity import TaskIdentity

    project = import_project(write_app(folder, main, client), parties, {})
    assert not [note for note in project.notes if "is not carried over;" in note]
    plan = project.make_plan(None)
    if any("set at_least = 1 in the quorum" in note for note in project.notes):
        plan = replace(plan, protocol=replace(plan.protocol, quorum=hs.PartyShare(plan.protocol.quorum.fraction)))

    sys.path.append(str(folder))
    app = importlib.import_module("tiny_app_whole")
    app.failures.update(failures)
    run = hs.simulate(replace(plan, data=replace(plan.data, parties=nodes)), progress=False)
    ours = (run.model()["0"], sorted(app.calls))
    app.calls.clear()

    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
    contexts = {context.node_id: context for context in make_contexts([{}] * nodes, {})}

    def answer(message):
        try:
            return getattr(app, client)(copy.deepcopy(message), contexts[message.metadata.dst_node_id])
        except OSError:
            return Message(Error(2), reply_to=message)

    context = Context(1, 1, {}, RecordDict(), {})
    app.server(DirectGrid(contexts, answer, Run.create_empty(1)), context)
    return ours, (bytes_to_ndarray(context.state["parameters"]["0"].data), sorted(app.calls))


@pytest.mark.grid(cover=[lambda seed: seed if seed < 6 else None])
@pytest.mark.parametrize("seed", range(24))
def test_generated_settings_and_failures_give_flowers_model(tmp_path, seed):
    rng = np.random.default_rng(seed)
    nodes = int(rng.integers(5, 9))
    a, b = rng.uniform(0.2, 0.9, 2).round(2)
    fedavg = "old.FedAvg(**common)"
    main, client = [
        (START.format("FedAvg()"), "client"),
        (START.format(f"FedAvgM(server_learning_rate={a}, server_momentum={b})"), "client"),
        (START.format(f"FedAdam(eta={a}, beta_1={b}, tau=0.05)"), "client"),
        (START.format(f"FedYogi(eta={a}, beta_2={b}, tau=0.05)"), "client"),
        (START.format(f"FedAdagrad(eta={a}, tau={b})"), "client"),
        (START.format("FedMedian()"), "client"),
        (WORKFLOW.format("", "old.FedAvg(accept_failures=False, **common)"), "legacy"),
        (WORKFLOW.format("", f"old.FaultTolerantFedAvg(min_completion_rate_fit={a}, **common)"), "legacy"),
        (WORKFLOW.format("", f"old.FedAdam(eta={a}, beta_1={b}, tau=0.05, **common)"), "legacy"),
        (WORKFLOW.format("", f"old.FedAvgM(server_learning_rate={a}, server_momentum={b}, **common)"), "legacy"),
        (WORKFLOW.format(f"SecAggPlusWorkflow({nodes}, {nodes - 1}, max_weight=20)", fedavg), "secure"),
        (WORKFLOW.format(f"SecAggWorkflow({nodes - 1}, max_weight=20)", fedavg), "secure"),
    ][seed % 12]

    # In the rounds after the first, one client fails, two or more do, and all do.
    counts = rng.permutation([1, 2 if client == "secure" else rng.integers(2, nodes), nodes])
    failures = {(round, index) for round, count in enumerate(counts, 2) for index in rng.permutation(nodes)[:count]}

    (ours, _), (theirs, _) = run_both(tmp_path, main, client, nodes, failures, nodes if client == "secure" else None)
    np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-4 if client == "secure" else 1e-6)


@pytest.mark.parametrize("seed", range(4))
def test_generated_fractions_sample_as_many_of_any_number_of_nodes(tmp_path, seed):
    rng = np.random.default_rng(seed)
    settings = [*rng.uniform(0.05, 1, 2).tolist(), *rng.integers(1, 6, 2).tolist()]
    (_, ours), (_, theirs) = run_both(
        tmp_path, START.format(f"FedAvg(*{settings})"), "client", int(rng.integers(6, 30)), ()
    )
    assert ours == theirs


@pytest.mark.parametrize(
    "wrapper", ["FixedClipping(old.FedAvg(**common), 0.1, 1.0, 6)", "AdaptiveClipping(old.FedAvg(**common), 0.1, 6)"]
)
def test_secagg_with_dp_wrapper_is_secure_and_noised(tmp_path, wrapper):
    main = WORKFLOW.format("SecAggPlusWorkflow(3, 2)", f"old.DifferentialPrivacyClientSide{wrapper}")
    plan = hs.learners.Flower.from_project(write_app(tmp_path, main, "private"))
    run = hs.simulate(plan, progress=False)
    assert (run.plan.aggregation.is_secure, run.plan.dp_unit, run.metrics["contributors"]) == (True, "client", 6)

    with pytest.raises(ConfigError, match="skip_secagg_mod"):
        replace(plan, aggregation=hs.mean()).for_parties()


def test_later_code_unknown_attributes_and_inert_config_are_reported(tmp_path):
    main = """
        while len(grid.get_node_ids()) < 5:
            time.sleep(60)
        strategy = FedAdam(eta=context.run_config["lr"] * grid.run.run_id)
        strategy.m_t = {"0": np.load("../momentum.npy")}
        try:
            warm = strategy.start(grid, initial)
            open("warm.npy", "wb").write(open("checkpoint.npy", "rb").read())
            FedAvg().start(grid, warm.arrays, 7)
        finally:
            np.save("checkpoint.npy", np.zeros(2))
    """
    folder = write_app(tmp_path / "app", main)
    np.save(tmp_path / "momentum.npy", np.ones(2))
    np.save(folder / "checkpoint.npy", np.ones(2))
    before = {path: path.read_bytes() for path in folder.iterdir()}

    project = import_project(folder, None, {})
    assert {path: path.read_bytes() for path in folder.iterdir()} == before
    for words in ("FedAdam.m_t", "warm.arrays, 7));", "warm.npy", "np.save(", "reads lr from", "5 parties"):
        assert words in "\n".join(project.notes)

    learner = project.make_plan(None).learner
    assert "in lr," in replace(learner, run_config={"lr": 0.1, "unread": 1}).describe_warnings(None, None)
    assert not replace(learner, run_config={"lr": 0.5, "unread": 2}).describe_warnings(None, None)


@pytest.mark.parametrize(
    "save", ["open(path, 'w')", "save_file({'w': np.zeros(1)}, path)", "os.remove(path)", "os.system(f'echo > {path}')"]
)
def test_untrained_result_reaches_no_file_outside_the_copy(tmp_path, save):
    (tmp_path / "model").write_text("trained")
    main = f"""
        path = {str(tmp_path / "model")!r}
        FedAvg().start(grid, initial)
        import os; from safetensors.numpy import save_file
        {save}
        FedAvg().start(grid, initial)
    """
    project = import_project(write_app(tmp_path / "app", main), 2, {})
    assert (tmp_path / "model").read_text() == "trained"
    assert any("only the first strategy" in note for note in project.notes)
    assert any(save in note for note in project.notes)


@pytest.mark.parametrize(
    ("main", "message"),
    [
        ("s = FedAvg(); s.aggregate_train = print; s.start(grid, initial)", "overrides aggregate_train.*flower run"),
        ("FedAvg.configure_train = lambda: 0; FedAdam().start(grid, initial)", "overrides configure_train"),
        (
            WORKFLOW.format("type('Mine', (SecAggWorkflow,), {'unmask_stage': print})(2)", "old.FedAvg(**common)"),
            "unmask_stage",
        ),
        ("grid.send_and_receive([Message(RecordDict(), 2, 'query.ages')])", "query.ages messages.*flower run"),
        ("while len(grid.get_node_ids()) < 4: time.sleep(60)", "more than 3 nodes"),
        ("grid.push_messages([Message(RecordDict(), 2, 'query')]); FedAvg().start(grid, initial)", "query messages"),
        ("pass", "starts no strategy"),
    ],
)
def test_server_code_that_no_plan_can_hold_is_rejected(tmp_path, main, message):
    with pytest.raises(ConfigError, match=message):
        import_project(write_app(tmp_path, main), 3, {})


@pytest.mark.parametrize(
    ("main", "has_later_code", "starts_again"),
    [
        (
            "if initial:\n  result = FedAvg().start(\n  grid, initial)\nelse:\n  FedAdam().start(grid, initial)",
            False,
            False,
        ),
        ("for rounds in (1, 2):\n  FedAvg().start(grid, initial, rounds)", True, True),
        ("[FedAvg().start(grid, initial, rounds) for rounds in (1, 2)]", True, True),
        ("def phase():\n  return FedAvg().start(grid, initial)\nphase()\nphase()", True, True),
        ("FedAvg().start(grid, initial); finetune(grid)", True, True),
        (
            (
                "import contextlib\n@contextlib.contextmanager\ndef saving():\n  yield\n  np.save('model', 1)\n"
                "with saving():\n  FedAvg().start(grid, initial)"
            ),
            True,
            False,
        ),
    ],
)
def test_code_after_the_start_is_noted_wherever_it_stands(tmp_path, main, has_later_code, starts_again):
    notes = "\n".join(import_project(write_app(tmp_path, main), 2, {}).notes)
    assert ("the code after" in notes, "only the first strategy" in notes) == (has_later_code, starts_again)


def test_server_lists_the_node_ids_of_the_simulated_clients(tmp_path):
    main = (
        "FedAvg(fraction_evaluate=0.0).start(grid, initial, 1, train_config=ConfigRecord({'ids': grid.get_node_ids()}))"
    )
    source = write_app(tmp_path, main) / "tiny_app_whole.py"
    source.write_text(source.read_text().replace("calls.append(round)", "calls.append(context.node_id)"))

    project = import_project(tmp_path, 3, {})
    run = hs.simulate(project.make_plan(None), progress=False)
    assert sorted(run.plan.learner.train_config["ids"]) == sorted(sys.modules["tiny_app_whole"].calls)
    assert any("node IDs" in note for note in project.notes)


def test_app_cannot_overwrite_its_project_before_the_start(tmp_path):
    (tmp_path / "model").write_text("trained")
    with pytest.raises(ConfigError, match="it would change"):
        import_project(write_app(tmp_path, f"open({str(tmp_path / 'model')!r}, 'w')"), 2, {})
    assert (tmp_path / "model").read_text() == "trained"


def test_app_that_never_starts_times_out(tmp_path):
    with pytest.raises(ConfigError, match="--timeout"):
        import_project(write_app(tmp_path, "while True: pass"), 3, {}, timeout=0.2)
