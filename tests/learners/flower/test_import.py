"""Imported Flower projects, against Flower's own strategies."""

import json
import os
import sys

import numpy as np
import pytest

import hansa as hs
from hansa.cli import main
from hansa.errors import ConfigError
from hansa.learners.flower.project import import_project
from tests.learners.flower.projects import run_with_flower, write_project

pytestmark = pytest.mark.slow
SECAGG_MAIN = """
from flwr.server import LegacyContext
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

app = ServerApp()

@app.main()
def main(grid, context):
    workflow = DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2, max_weight=30))
    workflow(grid, LegacyContext(context, ServerConfig(3), make_strategy()))
"""


def run_command(capsys, *words):
    with pytest.raises(SystemExit) as ended:
        main([*map(str, words)])
    out, err = capsys.readouterr()
    return ended.value.code or 0, out + err


def assert_close(arrays, expected):
    for ours, theirs in zip(arrays, expected, strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("strategy", "parties", "legacy"),
    [
        ("FedAvg()", 3, False),
        ("FedAvgM(server_learning_rate=0.7, server_momentum=0.5)", 3, False),
        ("FedAdam(tau=0.05)", 3, False),
        ("FedYogi(eta=0.1, tau=0.05)", 3, False),
        ("FedAdagrad(tau=0.05)", 3, False),
        ("FedProx(proximal_mu=0.8)", 3, False),
        ("QFedAvg(client_learning_rate=0.2, q=0.5)", 3, False),
        ("FedMedian()", 4, False),
        ("FedTrimmedAvg(beta=0.3)", 6, False),
        ("Krum(num_malicious_nodes=1)", 6, False),
        ("FedAvg(on_fit_config_fn=configure)", 3, True),  # the initial model comes from a client
        ("FedProx(proximal_mu=0.8, **common)", 3, True),
        ("FedAdam(tau=0.05, **common)", 3, True),
    ],
)
def test_imported_strategy_equals_flower(tmp_path, strategy, parties, legacy):
    plan = hs.learners.Flower.from_project(write_project(tmp_path, strategy, parties=parties, legacy=legacy))
    run = hs.simulate(plan, progress=False)
    assert_close(run.model().values(), run_with_flower(parties, legacy))
    assert [array.dtype for array in run.model().values()] == [np.float32, np.float64]


@pytest.mark.parametrize("own_environment", [False, True])
def test_command_writes_plan_that_simulates(tmp_path, capsys, own_environment):
    folder = write_project(tmp_path / "app", parties=5)
    flags = ["--parties", 3, *(["--python", sys.executable] if own_environment else [])]
    code, output = run_command(capsys, "import", "flower", folder, *flags, "--json")
    assert not code, output
    assert json.loads(output)["plan"] == str(folder / "plan.toml")
    code, output = run_command(capsys, "simulate", folder / "plan.toml", "--out", tmp_path / "run")
    assert not code, output
    assert ("tiny_app" in sys.modules) != own_environment
    assert_close(hs.read_run(tmp_path / "run").model().values(), run_with_flower())
    assert "already exists" in run_command(capsys, "import", "flower", folder)[1]


def test_fractions_and_overrides_reach_plan(tmp_path):
    folder = write_project(
        tmp_path, "FedAvg(fraction_train=0.35, fraction_evaluate=0.1, weighted_by_key='n')", parties=10
    )
    plan = hs.learners.Flower.from_project(folder, run_config={"rounds": 7, "sgd": {"scale": 0.5}})
    assert (plan.protocol.rounds, plan.protocol.cohort, plan.protocol.evaluation.parties) == (7, 3, 2)
    assert (plan.learner.run_config, plan.learner.weight_key) == ({"rounds": 7, "sgd.scale": 0.5}, "n")
    with pytest.raises(ConfigError, match="no 'round' to override; did you mean 'rounds'"):
        hs.learners.Flower.from_project(folder, run_config={"round": 7})


@pytest.mark.parametrize(
    ("strategy", "clip"),
    [
        ("DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.8, 2.0, 40)", hs.clip(2.0)),
        ("DifferentialPrivacyClientSideAdaptiveClipping(FedAvg(), 0.8, 40, 0.3)", hs.adaptive_clip(initial_bound=0.3)),
    ],
)
def test_dp_wrapper_becomes_stages(tmp_path, strategy, clip):
    plan = hs.learners.Flower.from_project(write_project(tmp_path, strategy, parties=40))
    expected = hs.Plan(plan.protocol, plan.learner, clip | hs.mean("uniform") | hs.gaussian(0.8))
    assert plan.aggregation == expected.aggregation


def test_app_with_clipping_mod_is_clipped_once_by_plan(tmp_path):
    folder = write_project(tmp_path, "DifferentialPrivacyClientSideFixedClipping(FedAvg(), 0.0, 0.1, 3)")
    app = folder / "tiny_app.py"
    mods = "from flwr.clientapp.mod import fixedclipping_mod\napp = ClientApp(mods=[fixedclipping_mod, count_calls])"
    app.write_text(app.read_text().replace("app = ClientApp(mods=[count_calls])", mods))
    run = hs.simulate(hs.learners.Flower.from_project(folder), progress=False)
    moved = np.hstack(list(run.model().values())) - np.hstack(list(sys.modules["tiny_app"].make_model().values()))
    assert 0.1 < np.linalg.norm(moved) <= 0.3 + 1e-6


def test_secagg_workflow_becomes_secure_sum(tmp_path):
    folder = write_project(tmp_path, "FedAvg(**common)", legacy=True)
    with (folder / "tiny_server.py").open("a") as server:
        server.write(SECAGG_MAIN)
    plan = hs.learners.Flower.from_project(folder)
    assert plan.aggregation.is_secure
    assert_close(hs.simulate(plan, progress=False).model().values(), run_with_flower(legacy=True))


def test_unknown_default_federation_is_rejected(tmp_path):
    pyproject = write_project(tmp_path) / "pyproject.toml"
    pyproject.write_text(pyproject.read_text().replace('default = "local"', 'default = "Local"'), encoding="utf-8-sig")
    with pytest.raises(ConfigError, match="no federation 'Local'"):
        import_project(tmp_path, None, {})


@pytest.mark.parametrize(
    ("strategy", "stage", "note"),
    [
        ("Bulyan(num_malicious_nodes=1)", "bulyan", "iterated Krum"),
        ("MultiKrum(num_malicious_nodes=1, num_nodes_to_select=4)", "multi_krum", "n - f = 6"),
    ],
)
def test_different_formula_is_noted(tmp_path, strategy, stage, note):
    project = import_project(write_project(tmp_path, strategy, parties=7), None, {})
    assert project.tables["aggregation"] == [{"name": stage, "byzantine": 1}]
    assert note in project.notes[0]


def test_custom_strategy_is_rejected_with_advice(tmp_path):
    prelude = """
        class Decaying(FedAvg):
            def configure_train(self, *arguments):
                return super().configure_train(*arguments)
    """
    folder = write_project(tmp_path, "Decaying()", prelude=prelude)
    with pytest.raises(
        ConfigError, match=r"(?s)Decaying is custom.*--ignore-overrides.*configure_train: set train_schedule"
    ):
        import_project(folder, None, {})
    assert "without its configure_train" in import_project(folder, None, {}, ignore_overrides=True).notes[0]


@pytest.mark.parametrize(("strategy", "role"), [("FedAvg()", "frozen"), ("FedAdam()", "trainable")])
def test_roles_come_from_module_that_server_app_builds(tmp_path, strategy, role):
    prelude = """
        from torch import nn
        net = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.BatchNorm1d(2))
    """
    folder = write_project(tmp_path, strategy, prelude=prelude, arrays="ArrayRecord(net.to_numpy())")
    server = folder / "tiny_server.py"
    server.write_text(server.read_text().replace("net.to_numpy()", "[v.numpy() for v in net.state_dict().values()]"))
    specs = hs.learners.Flower(program="app").list_tensors(import_project(folder, None, {}).params)
    assert [spec.role for spec in specs] == [*[role] * 2, *["trainable"] * 2, *["statistic"] * 2, "counter"]


def test_import_needs_no_safetensors_in_the_environment_of_the_app(tmp_path, monkeypatch):
    (tmp_path / "safetensors.py").write_text("raise ModuleNotFoundError('safetensors')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    project = import_project(write_project(tmp_path / "app"), None, {}, python=sys.executable)
    assert project.params.flat.size == 5


def test_simulation_fails_if_every_client_does(tmp_path, capsys):
    folder = write_project(tmp_path / "app")
    app = folder / "tiny_app.py"
    app.write_text(app.read_text() + "\ndef read_rows(context): raise OSError('the table is missing')\n")
    run_command(capsys, "import", "flower", folder)

    code, output = run_command(capsys, "simulate", folder / "plan.toml", "--out", tmp_path / "run")
    assert code == 1
    assert "untrained" in output and "the table is missing" in output
    assert "--resume" not in output
