"""``hansa init --template`` writes projects that run as they are."""

import re
import subprocess
import sys

import pytest

from hansa.cli.local.init import init, list_templates
from hansa.deployment.guard.policy import RunRequest, list_obstacles
from hansa.deployment.machine.settings import load_new_node_policy
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.simulation.settings import TABLES

SCRIPT_TEMPLATES = ("huggingface", "lightning", "pytorch", "sklearn")


@pytest.mark.parametrize("template", list_templates())
def test_plan_loads(template, tmp_path):
    init(tmp_path / "new" / "study.toml", template=template)
    assert Plan.load(tmp_path / "new" / "study.toml", TABLES).name


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"private": True},
        {"private": True, "template": "pytorch"},
        *({"template": name} for name in list_templates()),
    ],
    ids=str,
)
def test_policy_of_three_new_nodes_admits_every_starter(options, tmp_path):
    init(tmp_path / "plan.toml", **options)
    assert "defaults =" not in (tmp_path / "plan.toml").read_text()

    plan = Plan.load(tmp_path / "plan.toml", TABLES).for_parties(3)
    request = RunRequest("run", plan.digest, "ada", "rows", ("north", "south", "west"))
    settings = {obstacle.setting for obstacle in list_obstacles(load_new_node_policy(), plan, request)}
    assert settings == set()


def test_existing_script_is_kept_and_nothing_is_written(tmp_path):
    (tmp_path / "train.py").write_text("mine")
    with pytest.raises(ConfigError, match=r"train\.py already exists"):
        init(tmp_path, template="pytorch")

    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"train.py": "mine"}


def test_invalid_choices_are_rejected(tmp_path):
    with pytest.raises(ConfigError, match="pytorch"):
        init(tmp_path, template="../templates")
    with pytest.raises(ConfigError, match="--private"):
        init(tmp_path, private=True, template="lightning")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")
@pytest.mark.parametrize("template", list_templates())
def test_project_runs_as_generated(template, tmp_path):
    for arguments in (["init", "--template", template], ["simulate", "plan.toml", "-v"]):
        command = [sys.executable, "-m", "hansa", *arguments]
        process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=900, check=False)
        assert process.returncode == 0, process.stdout + process.stderr

    assert "Completed" in process.stdout
    if template in SCRIPT_TEMPLATES:
        assert float(re.search(r"party_accuracy +([\d.]+)", process.stdout)[1]) > 0.9
