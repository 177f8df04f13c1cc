"""A fleet's plan on a federation of real processes, from ``hansa submit`` to the model in the user's hands."""

import csv
import json
import shutil
import subprocess
import warnings

import numpy as np
import pytest

import hansa as hs
from bench.deployment.ingress import NGINX
from bench.fleet.browser import SDK
from hansa.artifacts import model_file
from hansa.artifacts.model_artifact import read_model
from hansa.core.examples import Examples
from hansa.crypto.zk.pine import MAX_NORM_BOUND
from hansa.horizontal import Fleet, RoundRobin
from hansa.simulation.plan_data import load_data
from tests.fleet.federation import HELPER, SUBMITTER, federation
from tests.fleet.phones import (
    CLASSES,
    COHORT,
    N_PHONES,
    POPULATION,
    PROTOCOL,
    QUANTIZATION_ERROR,
    SOFTMAX,
    WITHOUT_DP,
    Phones,
    simulate,
    write_plan,
    write_table,
)
from tests.generated.protocols.cluster import PATIENCE, CommandFailed, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("equal_rounding")]

MODEL_CODE = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Linear(3, 6).requires_grad_(False)
        self.first = nn.Linear(6, 6)
        self.second = nn.Linear(6, 6)
        self.second.weight = self.first.weight
        self.head = nn.Linear(6, 3)
        self.register_buffer("order", torch.tensor([2, 0, 1]))

    def forward(self, x):
        hidden = self.body(x[:, self.order]).tanh()
        return self.head(self.second(self.first(hidden).tanh()).tanh())
"""


@pytest.fixture(scope="module")
def fed(tmp_path_factory):
    """Two gateways, and a hub whose test set has its columns in another order than the plans' data."""
    folder = tmp_path_factory.mktemp("fleet")
    test_set = write_table(folder / "test.csv", ("c", "mode", "a", "b"), seed=1)
    unfit = write_table(folder / "unfit.csv", ("a", "mode"))
    data = {
        POPULATION: {"source": f"csv:{test_set}?target=mode&test={test_set}"},
        "unfit": {"source": f"csv:{unfit}?target=mode"},
    }
    with federation(folder, gateways=2, tls=NGINX is not None, hub_settings={"data": data}) as running:
        yield running


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # so that the entry that a plan adds is removed afterwards


@pytest.fixture(autouse=True)
def without_leftover_runs(fed):
    yield
    fed.stop_runs()


@pytest.fixture
def set_helper_policy(fed):
    yield fed.set_helper_policy
    fed.set_helper_policy()


def train(fed, plan_file, *options, rounds=(1, 2)):
    """Run a plan on the simulator's cohorts, and return the fetched run."""
    run = fed.submit(plan_file, *options)
    Phones(fed, plan_file).report(run, *rounds)
    fed.wait(run)
    return hs.read_run(fed.fetch(run))


def read_test_set(fed):
    with (fed.folder / "test.csv").open() as file:
        rows = list(csv.DictReader(file))
    x = np.array([[row[name] for name in "abc"] for row in rows], np.float32)
    return Examples(x, np.array([CLASSES.index(row["mode"]) for row in rows]))


def test_devices_get_no_task_of_a_stopped_run(fed, tmp_path):
    plan_file = write_plan(tmp_path)
    fed.submit(plan_file)
    until(lambda: fed.count_open_rounds() == 2, "both gateways open the first round")
    fed.stop_runs()

    # A phone asserts that its first task is one of this run.
    run = fed.submit(plan_file)
    Phones(fed, plan_file).report(run, 1, 2)
    assert fed.wait(run)["status"] == "completed"


def test_stopped_run_leaves_a_model_that_predicts(fed, tmp_path):
    plan_file = write_plan(tmp_path, protocol=WITHOUT_DP | {"rounds": 3})
    run = fed.submit(plan_file)
    Phones(fed, plan_file).report(run, 1, 2)
    fed.stop_runs()

    model = hs.read_model(fed.fetch(run) / "model.safetensors")
    assert "unfinished" in model.notice
    assert set(model.predict(fed.folder / "test.csv")) <= set(CLASSES)


def test_devices_train_the_simulators_model_and_the_user_predicts_with_it(fed, tmp_path):
    plan_file = write_plan(tmp_path, protocol=WITHOUT_DP | {"min_separation": 2})
    simulated = simulate(plan_file)

    fetched = train(fed, plan_file)

    np.testing.assert_allclose(fetched.params.flat, simulated.params.flat, atol=QUANTIZATION_ERROR)
    assert fetched.metrics["device_loss"] == pytest.approx(simulated.metrics["device_loss"], abs=1e-4)
    expected = simulated.plan.learner.evaluate(fetched.params, read_test_set(fed))
    assert fetched.metrics["test_loss"] == pytest.approx(expected["loss"], abs=1e-5)
    assert fetched.metrics["test_accuracy"] == pytest.approx(expected["accuracy"], abs=1e-5)

    table = fed.folder / "test.csv"
    predictions = simulated.predict(table)
    assert len(set(predictions)) == 3
    fed.hansa("", "predict", fetched.folder, table, "--out", "predicted.csv")
    with (tmp_path / "predicted.csv").open() as file:
        assert [row["prediction"] for row in csv.DictReader(file)] == predictions
    assert read_model(shutil.copy(fetched.folder / model_file.FILE, tmp_path)).predict(table) == predictions

    # The gateways serve the final model.
    final = fed.make_device("late", POPULATION).latest_model()
    assert (final.round, final.interface.classes) == (2, CLASSES)
    np.testing.assert_array_equal(final.parameters, fetched.params.flat)

    run = fetched.table("settings")["run"]
    assert "Started with 2 gateways" in "".join(fed.hansa(SUBMITTER, "watch", run))
    assert fetched.statement.model == simulated.statement.model


@pytest.mark.skipif(not (SDK / "dist" / "react-native").is_dir(), reason="needs the built SDK: make sdk")
def test_the_entry_point_for_react_native_trains_the_simulators_model(fed, tmp_path):
    protocol = WITHOUT_DP | {"rounds": 1, "verify_norms": True}
    plan_file = write_plan(tmp_path, protocol=protocol, learner=SOFTMAX | {"batch_size": 12})
    simulated = simulate(plan_file)
    shards = [load_data(simulated.plan).shard(index).train for index in range(N_PHONES)]
    cohort = RoundRobin().draw(None, shards, COHORT, 1)
    settings = {
        "gateway": fed.gateway_urls["gateway-1"],
        "population": POPULATION,
        "federationKey": fed.federation_key,
        "helperKey": fed.helper_key,
        "policy": {"minReports": 2, "allowNoPrivacy": True},
    }
    phones = [
        {"token": fed.issue_token(POPULATION, f"native-{index}"), "x": shard.x.tolist(), "y": shard.y.tolist()}
        for index, shard in enumerate(cohort)
    ]

    run = fed.submit(plan_file)
    command = ["node", "--import", "tsx", "test/report-from-phones.ts", tmp_path, json.dumps([settings, phones])]
    subprocess.run(command, cwd=SDK, check=True, timeout=PATIENCE)
    fed.wait(run)

    # With a proof, each report is rounded at random to multiples of 1 / MAX_NORM_BOUND, here and in the simulation.
    np.testing.assert_allclose(
        hs.read_run(fed.fetch(run)).params.flat, simulated.params.flat, atol=1.1 / MAX_NORM_BOUND
    )


def test_epsilon_equals_the_simulators_and_composes_with_a_warm_start(fed, tmp_path):
    budget = {"epsilon": 3.0, "delta": 1e-6}
    plan_file = write_plan(tmp_path, "first", protocol=PROTOCOL, privacy=budget)
    simulated = simulate(plan_file)

    first = train(fed, plan_file)

    def list_epsilons(records):
        return [record.metrics.get("epsilon") for record in records]

    assert list_epsilons(first.records) == list_epsilons(simulated.history)
    assert first.metrics["epsilon"] == pytest.approx(3.0, abs=0.05)
    rehearsal_warning, *simulated_summary = simulated.statement.summarize()
    assert rehearsal_warning.startswith("not private")
    assert first.statement.summarize() == simulated_summary
    assert not first.statement.ancestors

    protocol = PROTOCOL | {"rounds": 1, "train": False}
    plan_file = write_plan(tmp_path, "second", protocol=protocol, privacy=budget, inputs={"model": "run:first"})
    second = train(fed, plan_file, rounds=[1])

    np.testing.assert_array_equal(second.params.flat, first.params.flat)
    (guarantee,) = second.statement.model_guarantees
    assert (len(guarantee.composed), guarantee.not_covered) == (1, ())
    assert guarantee.epsilon > second.metrics["epsilon"]


def test_evaluation_measures_an_earlier_model_on_the_devices(fed, tmp_path):
    simulate(write_plan(tmp_path, "pilot"), folder=tmp_path / "pilot")
    protocol = WITHOUT_DP | {"rounds": 1, "train": False}
    plan_file = write_plan(tmp_path, protocol=protocol, inputs={"model": "file:pilot/model.safetensors"})
    simulated = simulate(plan_file)

    fetched = train(fed, plan_file, rounds=[1])

    for name in ("device_loss", "device_accuracy"):
        assert fetched.metrics[name] == pytest.approx(simulated.metrics[name], abs=1e-4)
    (ancestor,) = fetched.statement.ancestors
    assert ancestor.claims == ()


def test_statistics_arrive_as_a_table(fed, tmp_path):
    protocol = {key: value for key, value in WITHOUT_DP.items() if key != "rounds"}
    protocol |= {"name": "fleet_statistics", "means": {"a": [-3.0, 3.0]}, "histograms": {"b": [-1.0, 1.0]}}
    plan_file = write_plan(tmp_path, protocol=protocol, learner=None)
    expected = simulate(plan_file).results["server"]

    fetched = train(fed, plan_file, rounds=[1])

    with (fetched.folder / "result-server.csv").open() as file:
        values = [float(row["value"]) for row in csv.DictReader(file)]
    np.testing.assert_allclose(values, expected.table()["value"], atol=QUANTIZATION_ERROR)

    answer = fed.connect().job(fetched.table("settings")["run"]).result(progress=False).answer
    assert answer.reports == expected.reports
    np.testing.assert_allclose(answer.table()["value"], values)


def test_pytorch_model_that_no_machine_can_import_loads_into_its_module(fed, tmp_path):
    torch = pytest.importorskip("torch")
    (tmp_path / "private_model.py").write_text(MODEL_CODE)
    learner = {
        "name": "torch",
        "model": "private_model:Net",
        "batch_size": 4,
        "optimizer": {"name": "sgd", "learning_rate": 0.3},
        "layer_lr_scales": {"first": 0.5},
        "unfreeze_at_round": {"head": 2},
    }
    plan_file = write_plan(tmp_path, learner=learner)
    simulated = simulate(plan_file, folder=tmp_path / "simulated")

    fetched = train(fed, plan_file)

    assert fetched.params.layout == simulated.params.layout
    tensors = model_file.load_tensors(fetched.folder / model_file.FILE)
    expected = model_file.load_tensors(tmp_path / "simulated" / model_file.FILE)
    assert tensors.keys() == expected.keys() >= {"body.weight", "second.weight", "order"}
    for name, tensor in tensors.items():
        assert tensor.dtype == expected[name].dtype
        np.testing.assert_allclose(tensor, expected[name], atol=QUANTIZATION_ERROR)

    module = type(simulated.model())()
    module.load_state_dict({name: torch.from_numpy(tensor) for name, tensor in tensors.items()})
    x = torch.from_numpy(read_test_set(fed).x)
    torch.testing.assert_close(module(x), fetched.model()(x))
    assert "Net" in (fetched.folder / "report.html").read_text()

    warm_plan = write_plan(
        tmp_path, "warm", learner=learner, inputs={"model": f"file:{fetched.folder / model_file.FILE}"}
    )
    np.testing.assert_allclose(
        train(fed, warm_plan).params.flat, simulate(warm_plan).params.flat, atol=QUANTIZATION_ERROR
    )


def test_module_instance_of_a_notebook_is_exported_with_its_weights(fed, tmp_path):
    torch = pytest.importorskip("torch")
    plan_file = write_plan(tmp_path)
    module = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 3))
    settings = {key: value for key, value in WITHOUT_DP.items() if key != "name"}
    plan = hs.Plan(Fleet(**settings), hs.learners.Torch(model=module), seed=3, data=hs.Plan.load(plan_file).data)
    simulated = hs.simulate(plan, load_data(plan), progress=False, workers=1)

    job = fed.connect().submit(plan, roles={"helper": HELPER})
    Phones(fed, plan_file).report(job.id, 1, 2)
    with warnings.catch_warnings():  # one round from random weights may well be worse than they are
        warnings.filterwarnings("ignore", "apps do not get the model")
        result = job.result(progress=False)

    np.testing.assert_allclose(result.params.flat, simulated.params.flat, atol=QUANTIZATION_ERROR)
    assert result.predict(fed.folder / "test.csv") == simulated.predict(fed.folder / "test.csv")


def test_single_operator_runs_the_helper_on_the_hub(fed, tmp_path):
    aggregation = [{"name": "clip", "clip_norm": 1.0}, {"name": "helper_sum", "independent_helper": False}]
    plan_file = write_plan(tmp_path, aggregation=aggregation)

    run = fed.hansa(SUBMITTER, "submit", plan_file, "--parties", "gateway-1,gateway-2")[0].strip()
    Phones(fed, plan_file, helper_key=fed.federation_key).report(run, 1, 2)
    fed.wait(run)

    fetched = hs.read_run(fed.fetch(run))
    assert fetched.table("deployment")["hosts"]["helper"] == "hub"
    np.testing.assert_allclose(fetched.params.flat, simulate(plan_file).params.flat, atol=QUANTIZATION_ERROR)


@pytest.mark.parametrize(
    ("roles", "remedy"),
    [
        ({}, r"share the hub with the server.*helper = \{ nodes"),
        ({"helper": ["gateway-1"], "gateway": ["gateway-1"]}, "share the node gateway-1 with the gateway"),
        ({"helper": [HELPER], "gateway": ["hub"]}, "start it with: hansa gateway"),
        ({"helper": [HELPER], "server": ["gateway-1"]}, "cannot run on gateway-1"),
    ],
)
def test_invalid_placement_names_its_remedy(fed, tmp_path, roles, remedy):
    plan_file = write_plan(tmp_path, deployment={"roles": {role: {"nodes": nodes} for role, nodes in roles.items()}})

    with pytest.raises(CommandFailed, match=remedy):
        fed.hansa(SUBMITTER, "submit", plan_file)


def test_hub_rejects_a_model_without_graphs(fed, tmp_path):
    from hansa.deployment import client
    from hansa.deployment.wire import api

    request = api.Submit(write_plan(tmp_path).read_text(), roles={"helper": api.RolePlacement((HELPER,))})

    with pytest.raises(hs.errors.ConfigError, match="must be exported"):
        client.submit(client.credentials_at(fed.folder / SUBMITTER), request, {})


def test_test_set_with_other_columns_fails_the_run_before_it_starts(fed, tmp_path):
    view = fed.wait(fed.submit(write_plan(tmp_path), "--data", "unfit"), "failed")

    assert "does not fit the model" in view["cause"]
    assert view["round"] is None


@pytest.mark.parametrize(
    ("policy", "protocol", "options", "refusal"),
    [
        ({"min_parties": 5}, PROTOCOL, (), "min_parties = 5 does not allow an aggregate of 4"),
        ({"max_epsilon": {POPULATION: 8.0}}, WITHOUT_DP, (), "requires a privacy budget"),
        ({"max_epsilon": {POPULATION: 2.0}}, PROTOCOL, ("--data", "other"), "max_epsilon = 2 does not allow"),
        ({"data": ["other"]}, PROTOCOL, ("--data", "other"), "data does not allow 'phones'"),
        ({"learners": ["torch"]}, PROTOCOL, (), "does not allow softmax"),
    ],
)
def test_helpers_owner_sets_floors(fed, tmp_path, set_helper_policy, policy, protocol, options, refusal):
    set_helper_policy(**policy)

    view = fed.wait(fed.submit(write_plan(tmp_path, protocol=protocol), *options), "failed")

    assert refusal in view["cause"]
    assert view["party"] == "helper"


def test_helpers_owner_approves_a_run_within_the_floors(fed, tmp_path, set_helper_policy):
    set_helper_policy(approval="manual", data=[POPULATION], min_parties=4, max_epsilon={POPULATION: 8.0})
    plan_file = write_plan(tmp_path, protocol=PROTOCOL)

    run = fed.submit(plan_file)
    until(lambda: run in fed.hansa(HELPER, "pending", "--json")[0], "the run waits for approval")
    review = " ".join("".join(fed.hansa(HELPER, "pending", run)).split())
    fed.hansa(HELPER, "approve", run)
    Phones(fed, plan_file).report(run, 1, 2)
    fed.wait(run)

    assert "for each device" in review
    assert "'phones'" in review
    assert "Together, the helper and a gateway can read every report" in review
    assert "this site's data" not in review and "this dataset" not in review
    fed.hansa(HELPER, "audit", "verify")
    assert HELPER in fed.hansa("hub", "status")[0]
