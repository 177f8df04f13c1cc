"""Whole Flower apps give what they give on Flower's own classes, joined by a grid that only copies messages."""

import contextlib
import copy
import json
import sys
import warnings
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from tests.driver.flower.direct_grid import DirectGrid
from tests.driver.flower.scripts import hansa

pytestmark = pytest.mark.slow
CONFIG = {"strategy": "FedAvg", "lr": 0.1, "failing": ""}
CLIENTS = {
    "impatient": "client",
    "phases": "client",
    "actions": "client",
    "counting": "counting_client",
    "legacy_counting": "legacy_counting_client",
    "legacy": "legacy_client",
    "secagg": "secagg_client",
}


@pytest.fixture(autouse=True)
def flwr():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        pytest.importorskip("flwr")
        yield


def run_on_flower(folder, server, **config):
    from flwr.app import Context, Error, Message, RecordDict
    from flwr.supercore.task_identity import TaskIdentity

    from tests.driver.flower import apps

    TaskIdentity.run_id = TaskIdentity.task_id = TaskIdentity.node_id = 1
    config = CONFIG | config
    nodes = {10 + index: Context(1, 10 + index, {"partition-id": index}, RecordDict(), config) for index in range(4)}

    def answer(message):
        try:
            return getattr(apps, CLIENTS[server])(copy.deepcopy(message), nodes[message.metadata.dst_node_id])
        except OSError as error:
            return Message(Error(2, str(error)), reply_to=message)

    grid = DirectGrid(nodes, answer, SimpleNamespace(run_id=1))
    (folder / "flower").mkdir()
    with contextlib.chdir(folder / "flower"):
        copy.copy(getattr(apps, server))(grid, Context(1, 1, {}, RecordDict(), config))
    return read_result(folder / "flower")


def run_on_hansa(folder, server, *options, status=0, **config):
    (folder / "apps.py").write_text(Path(__file__).with_name("apps.py").read_text())
    (folder / "pyproject.toml").write_text(
        f'[project]\nname = "app"\n[tool.flwr.app.components]\nserverapp = "apps:{server}"\n'
        f'clientapp = "apps:{CLIENTS[server]}"\n[tool.flwr.app.config]\n'
        + "".join(f"{key} = {value!r}\n" for key, value in CONFIG.items())
    )
    pairs = " ".join(f"{key}={value!r}" for key, value in config.items())

    code, output = hansa(folder.parent, "flower", "run", folder.name, "--parties", "4", "--run-config", pairs, *options)
    assert code == status, output
    return output


def read_result(folder):
    return json.loads((folder / "result.json").read_text())


def test_printed_path_of_the_report_can_be_followed_from_outside_the_project(tmp_path):
    output = run_on_hansa(tmp_path, "legacy")

    folder = output.partition("working in ")[2].partition(";")[0]
    report = output.rpartition("Wrote ")[2].split()[0]
    assert (tmp_path.parent / folder / report).is_file()


@pytest.mark.parametrize(
    ("server", "config"),
    [
        ("phases", {"strategy": "Projected", "lr": 0.3, "failing": "1@2"}),
        ("phases", {"strategy": "Krum"}),
        ("phases", {"strategy": "Clipping"}),
        ("phases", {"strategy": "Sampling"}),
        ("actions", {}),
        ("legacy", {}),
        ("legacy", {"strategy": "FedMedian"}),
        ("secagg", {}),
    ],
    ids=str,
)
def test_unchanged_app_equals_flower(server, config, tmp_path):
    run_on_hansa(tmp_path, server, **config)

    expected = run_on_flower(tmp_path, server, **config)
    tolerance = 1e-4 if server == "secagg" else 1e-12  # SecAgg+ rounds at random
    np.testing.assert_allclose(read_result(tmp_path), expected, atol=tolerance, rtol=0)

    if server != "actions":
        run = hs.read_run(tmp_path / "runs/app-1")
        assert [record.round for record in run.records] == [0, 1, 2, 3]
        np.testing.assert_allclose(run.params.flat, expected[:2], atol=tolerance)


def test_timeout_of_a_strategy_limits_the_wait_for_replies(monkeypatch):
    from flwr.app import ArrayRecord
    from flwr.serverapp.strategy import FedAvg, strategy

    from hansa.client.driver.flower.grid import HansaGrid, forward_strategy_timeouts
    from hansa.client.driver.flower.server import make_context

    timeouts = []

    def send(messages, timeout):
        timeouts.append(timeout)
        return []

    monkeypatch.setattr(strategy, "send_and_receive", strategy.send_and_receive)  # restores it after the test
    forward_strategy_timeouts()
    make_context(1, {})
    grid = HansaGrid(1, [10, 11], SimpleNamespace(send=send), before_send=lambda: None)

    FedAvg().start(grid, ArrayRecord([np.zeros(2)]), num_rounds=1, timeout=7.0)

    assert timeouts == [7.0, 7.0]


def test_app_in_its_own_environment_reports_its_own_metrics(tmp_path):
    run_on_hansa(tmp_path, "phases", "--python", sys.executable, "--node-config", "path='rows.csv'")

    *model, first_error, _, loss, _ = run_on_flower(tmp_path, "phases")
    metrics = hs.read_run(tmp_path / "runs/app-1").records[-1].metrics
    assert metrics["party_errors_0"] == pytest.approx(first_error)
    assert metrics["train_loss"] == pytest.approx(loss)
    assert metrics["test_norm"] == pytest.approx(np.linalg.norm(model))


@pytest.mark.parametrize(
    ("server", "strategy", "options"),
    [
        ("phases", "FedAdam", ()),
        ("phases", "Projected", ()),
        ("legacy", "FedYogi", ()),
    ],
    ids=str,
)
def test_secure_aggregation_leaves_an_averaging_app_unchanged(server, strategy, options, tmp_path):
    run_on_hansa(tmp_path, server, "--secure-aggregation", *options, strategy=strategy)

    np.testing.assert_allclose(read_result(tmp_path), run_on_flower(tmp_path, server, strategy=strategy), atol=1e-5)
    if strategy == "Projected":
        assert (tmp_path / "rounds.txt").read_text() == "1 2 "


@pytest.mark.parametrize("server", ["counting", "legacy_counting"])
def test_secure_aggregation_keeps_counts_and_both_kinds_of_mean(server, tmp_path):
    # The app samples half of the nodes for its evaluation, but a secure sum covers all of them.
    output = run_on_hansa(tmp_path, server, "--secure-aggregation", lr=0.5)

    np.testing.assert_allclose(read_result(tmp_path), run_on_flower(tmp_path, server, lr=1.0), rtol=1e-6)
    assert "is wrong" not in output


# The strategies that need each node's own reply all take the same path.
@pytest.mark.grid(cover=[lambda server, words: (server, "own reply" in words or words)])
@pytest.mark.parametrize(
    ("server", "strategy", "words"),
    [
        ("phases", "Krum", "Krum needs each node's own reply"),
        ("phases", "FedMedian", "FedMedian needs each node's own reply"),
        ("phases", "ByLoss", "ByLoss needs each node's own reply"),
        ("phases", "Clipping", "FixedClipping needs each node's own reply"),
        ("phases", "Unweighted", "weights=uniform"),
        ("legacy", "FedMedian", "FedMedian needs each node's own reply"),
        ("legacy", "FedAvg", "initial_parameters"),
        ("actions", "FedAvg", "cannot be summed"),
    ],
)
def test_app_that_needs_single_replies_is_rejected_under_sums(server, strategy, words, tmp_path):
    assert words in run_on_hansa(tmp_path, server, "--secure-aggregation", status=1, strategy=strategy)


def test_epsilon_adds_noise_and_withholds_the_clients_metrics(tmp_path):
    output = run_on_hansa(tmp_path, "phases", "--epsilon", "4", "--rounds", "3")

    metrics = hs.read_run(tmp_path / "runs/app-1").records[-1].metrics
    assert 3.9 < metrics["epsilon"] <= 4
    assert not [name for name in metrics if name.startswith(("party_", "train_"))]
    assert "no noise covers them" in output


@pytest.mark.parametrize(
    ("server", "config", "options", "words"),
    [
        ("phases", {"failing": "all"}, (), "the file server is down"),
        ("phases", {}, ("--rounds", "3"), "the plan allows 3"),
        ("phases", {"strategy": "Waiting"}, (), "more than the run's 4 nodes"),
        ("legacy", {"strategy": "Waiting"}, (), "more than the run's 4 nodes"),
    ],
    ids=["failing", "rounds", "waiting", "legacy waiting"],
)
def test_app_that_cannot_finish_fails_with_the_cause(server, config, options, words, tmp_path):
    assert words in run_on_hansa(tmp_path, server, *options, status=1, **config)


def test_client_that_misses_the_apps_timeout_is_dropped(tmp_path):
    run_on_hansa(tmp_path, "impatient")
    assert read_result(tmp_path) == [4, 0, 4]  # the first message is not timed


def test_secure_aggregation_in_the_plan_sets_the_visibility():
    parts = hs.driver.FlowerServer(app="apps:phases"), hs.learners.Flower(app="apps:client")
    assert hs.Plan(*parts, hs.clip(1.0) | hs.secure_sum()).protocol.visibility == "sums"
    with pytest.raises(hs.errors.PlanError, match="uses no aggregation"):
        hs.Plan(*parts, hs.median())


def test_crashed_app_is_replayed_to_the_same_result(tmp_path):
    (tmp_path / "crash").touch()
    every_call = ("--set", "simulation.checkpoint_every=1")
    assert "no memory" in run_on_hansa(tmp_path, "phases", *every_call, status=1, strategy="Sampling")

    code, output = hansa(tmp_path, "simulate", "hansa-plan.toml", *every_call, "--resume", "runs/app-1")
    assert code == 0, output
    np.testing.assert_allclose(read_result(tmp_path), run_on_flower(tmp_path, "phases", strategy="Sampling"))
