"""The plugin package in ``examples/third_party`` installs, and its components work by name."""

from __future__ import annotations

import importlib.metadata
import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.examples.readme import EXAMPLES

pytestmark = pytest.mark.slow

ROOT = EXAMPLES.parent


def run(command: list[str], folder: Path, variables: Mapping[str, str] | None = None) -> str:
    environment = {**os.environ, **(variables or {})}
    process = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


PLUGIN_SCRIPT = """
import json, sys
from hansa import simulate
from hansa.config import registry
from hansa.errors import PlanError
from hansa.plan import Plan, parse
from hansa.simulation import Simulation
from hansa.simulation.plan_data import load_data
from hansa.testing import laws

path = sys.argv[1]
plan = Plan.load(path)
names = {group: sorted(n for n, place in registry.names(group).items() if place.startswith("hansa_extras"))
         for group in registry.GROUPS}
again, _ = parse(plan.to_toml(), {})
text = open(path).read()
mistakes = []
for old, new in [("half_life = 2.0", "half_lives = 2.0"), ("pull = 0.5", "pull = 1.5"), ('"grid"', '"grit"'),
                 ("offset = 1", 'offset = "one"')]:
    try:
        parse(text.replace(old, new), {})
    except PlanError as error:
        mistakes.append(str(error))
run = simulate(path).raise_if_failed()
for law in (laws.resumes_identically, laws.survives_state_loss, laws.runs_over_a_network):
    law(plan, load_data(plan))
print(json.dumps({
    "names": names, "same": again == plan and again.digest == plan.digest, "mistakes": mistakes,
    "toml": plan.to_toml(), "status": run.status, "accuracy": run.curve("test_accuracy"),
    "hansa_modules": type(plan.protocol).__module__,
}))
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the example plugin into a temporary folder with pip, offline."""
    # Check metadata only: locating the pip module warns once another test has loaded distutils.
    if not {"pip", "hatchling"} <= {package.name for package in importlib.metadata.distributions()}:
        pytest.skip("pip and hatchling are needed to install the example package")
    target = tmp_path_factory.mktemp("target")
    command = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-index",
        "--no-deps",
    ]
    command += ["--no-build-isolation", "--target", str(target), str(EXAMPLES / "third_party")]
    run(command, target)
    return target


def test_plugin_extends_every_registry_group_and_passes_conformance(installed: Path, tmp_path: Path) -> None:
    plan = EXAMPLES / "third_party" / "plan.toml"
    result = json.loads(run([sys.executable, "-c", PLUGIN_SCRIPT, str(plan)], tmp_path, {"PYTHONPATH": str(installed)}))
    assert result["status"] == "completed" and result["accuracy"][-1][1] > 0.9 > result["accuracy"][0][1]
    names = {group: names for group, names in result["names"].items() if names}
    assert names == {
        "protocols": ["cooled", "fedproto"],
        "learners": ["centroids"],
        "stages": ["grid"],
        "partitioners": ["every_nth"],
        "sources": ["rings"],
    }
    assert result["same"]
    for name in ("cooled", "centroids", "grid", "every_nth", "rings:300"):
        assert f'"{name}"' in result["toml"]
    patterns = [
        r"line 9: \[protocol.half_lives\].*did you mean 'half_life'",
        r"line 11: \[learner\] Centroids: pull must be above 0",
        r"no stage is named 'grit'; did you mean 'grid'",
        r"line 28: \[data.partition.offset\] expected 'int'",
    ]
    for error, pattern in zip(result["mistakes"], patterns, strict=True):
        assert re.search(pattern, error), error
    assert "hansa_extras" not in "".join(path.read_text() for path in (ROOT / "src").rglob("*.py"))


FEDPROTO_SCRIPT = """
import sys
from dataclasses import replace
import hansa as hs
from hansa.testing import laws

plan = hs.Plan.load(sys.argv[1])
plan = replace(plan, protocol=replace(plan.protocol, rounds=3, cohort=3))
data = hs.data.load("sklearn:digits").partition(hs.data.LabelLimited(6), parties=3, seed=0, test=0.9)
print(laws.runs_over_a_network(plan, data).metrics["party_accuracy"])
"""


def test_fedproto_plan_runs_over_a_hub_as_in_simulation(installed: Path, tmp_path: Path) -> None:
    pytest.importorskip("torch")
    plan = EXAMPLES / "third_party" / "plans" / "fedproto.toml"
    output = run([sys.executable, "-c", FEDPROTO_SCRIPT, str(plan)], tmp_path, {"PYTHONPATH": str(installed)})
    assert float(output) > 0.7


def test_plugin_names_are_unknown_until_installed(tmp_path: Path) -> None:
    script = "import sys; from hansa.plan import Plan; Plan.load(sys.argv[1])"
    process = subprocess.run(
        [sys.executable, "-c", script, str(EXAMPLES / "third_party" / "plan.toml")],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert process.returncode == 1
    for name in ("cooled", "centroids", "grid", "every_nth"):
        assert f"'{name}'" in process.stderr.splitlines()[-1] or f"is named '{name}'" in process.stderr


@pytest.mark.parametrize("plan", ["plan.toml", "plans/fedproto.toml"])
def test_simulation_names_what_new_nodes_refuse(installed: Path, plan: str) -> None:
    command = [sys.executable, "-m", "tests.examples.admission", str(EXAMPLES / "third_party" / plan)]
    assert run(command, EXAMPLES.parent, {"PYTHONPATH": str(installed)}).strip()
