"""The model of a script with a privacy budget is scored: by a simulation, and by an evaluation that the owners approve."""

import sys

import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.deployment.guard.policy import RunRequest, list_obstacles
from hansa.deployment.machine.settings import load_new_node_policy
from hansa.privacy.budget import PrivacyBudget
from hansa.privacy.lineage import load_lineage
from hansa.privacy.statement import statement
from hansa.remote.code_evaluation_plan import make_code_evaluation_plan
from hansa.simulation.initial_model import save_bundle_model

pytestmark = [
    pytest.mark.slow,
    pytest.mark.essential,
    pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX"),
]

SIZES = {"a": 20, "b": 60, "c": 120}
SCRIPT = f"""
import numpy as np
from hansa import client

size = {SIZES}.get(client.get_site_name(), 1)
model = {{"w": np.zeros(1)}}
for task in client.rounds(model, evaluate=lambda: (size, {{"level": float(model["w"][0]) + size}})):
    model["w"] += 0.5
    client.send(model, examples=size)
"""
MEAN_SIZE = sum(size * size for size in SIZES.values()) / sum(SIZES.values())


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("private")
    (folder / "code").mkdir()
    (folder / "code" / "train.py").write_text(SCRIPT)
    plan = hs.Plan(
        hs.FedAvg(rounds=2),
        hs.learners.Script(program="train.py"),
        hs.clip(1.0) | hs.mean(),
        privacy=PrivacyBudget(epsilon=3.0, unit="client"),
        code=folder / "code",
    )
    return hs.simulate(plan, make_sites(), folder=folder / "run")


def make_sites():
    return hs.data.local({site: {} for site in SIZES})


def test_simulation_scores_the_final_model_outside_epsilon(run):
    assert run.privacy_cost.scores == pytest.approx({"level": run.params.flat[0] + MEAN_SIZE})
    assert not any(name.startswith("party_") for name in run.metrics)

    summary = run.summary()
    assert "epsilon does not cover them" in summary
    assert "no model was evaluated" not in summary
    assert "no end was reported" not in summary
    assert "Score of the private model" in (run.folder / "report.html").read_text()


@pytest.mark.parametrize("sites", [["a", "b", "c"], ["b"]])
def test_evaluation_runs_the_script_on_the_finished_model(run, sites):
    plan = make_code_evaluation_plan(hs.read_run(run.folder, trust_code=True), sites, best=False)
    evaluation = hs.simulate(plan, make_sites())

    offset = MEAN_SIZE if len(sites) > 1 else SIZES["b"]
    assert evaluation.metrics["party_level"] == pytest.approx(run.params.flat[0] + offset)
    assert plan.aggregation.is_secure == (len(sites) > 1)

    request = RunRequest("run", plan.digest, "ada", "rows", tuple(sites))
    assert not list(list_obstacles(load_new_node_policy(), plan.for_parties(len(sites)), request))


def test_evaluation_needs_the_user_to_trust_the_code(run):
    with pytest.raises(hs.errors.ConfigError, match="--trust-code"):
        make_code_evaluation_plan(hs.read_run(run.folder), list(SIZES), best=False)


def test_fresh_initial_weights_are_no_earlier_run(run, tmp_path):
    path = tmp_path / "initial.safetensors"
    save_bundle_model(run.plan, hs.Simulation(), path)
    with path.open("rb") as file:
        fresh = load_lineage(model_file.read_lineage(file), "sha256:0")

    alone = statement(run.plan, len(SIZES))
    assert alone.with_lineage(fresh, ()).guarantee == alone.guarantee
    assert "not covered" in alone.with_lineage(load_lineage("", "sha256:0"), ()).guarantee
