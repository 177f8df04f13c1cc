"""Before the approval, the submitter and the owner learn what the launcher's own Python lacks."""

import sys
from dataclasses import replace

import pytest

from hansa.config.programs import Program
from hansa.config.sandbox import Sandbox, find_sandbox_problem
from hansa.console.approval.code_review import render_code
from hansa.deployment.bundles.review import CheckRequirements, ShowBundle
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.hub import runs as hub_runs
from hansa.deployment.machine import hardware
from hansa.deployment.machine.settings import HubPolicy, HubSettings
from hansa.deployment.node.owner_handlers import handle_owner_request
from hansa.errors import ConfigError
from tests.config.project_files import write
from tests.deployment.bundles.projects import review, start, submit, write_project
from tests.deployment.federation import ANYTHING, TWO, drive, federation

pytestmark = pytest.mark.slow


async def list_answers(fed, run):
    def read():
        return {event.party: event.text for event in fed.hub.runs.table.events(run, 0) if event.kind == "answer"}

    await fed.until(lambda: len(read()) == len(fed.names), "all nodes have answered")
    return read()


def install_scanreader(folder):
    write(folder, {"scanreader-2.1.dist-info/METADATA": "Name: scanreader\nVersion: 2.1\n"})


@pytest.mark.parametrize(
    "declaration",
    [
        {"requirements.txt": "numpy\nscanreader>=2\n"},
        {"pyproject.toml": '[project]\ndependencies = ["numpy", "scanreader>=2"]\n'},
    ],
    ids=["requirements", "pyproject"],
)
def test_each_site_names_what_its_launcher_lacks_until_it_is_installed(tmp_path, monkeypatch, declaration):
    monkeypatch.setattr(hardware, "TIMEOUT", 600.0)
    project = write(write_project(tmp_path), declaration)
    (tmp_path / "packages-0").mkdir()
    install_scanreader(tmp_path / "packages-1")

    async def scenario():
        async with start(tmp_path) as fed:
            for number, node in enumerate(fed.nodes.values()):
                packages = str(tmp_path / f"packages-{number}")
                sandbox = None if find_sandbox_problem() else Sandbox(read=(packages,))
                launcher = Program(("{python}", "{entry}"), environment={"PYTHONPATH": packages}, sandbox=sandbox)
                node.settings = replace(node.settings, bundles=BundleSettings(enabled=True, launcher=launcher))

            run = await submit(fed, project)
            (tmp_path / "marker").unlink()
            await review(fed, run)
            answers = await list_answers(fed, run)
            assert "lacks scanreader>=2)" in answers["node-0"] and "warning" not in answers["node-1"]
            assert not (tmp_path / "marker").exists()

            node = fed.nodes["node-0"]
            warning = await handle_owner_request(node, CheckRequirements(run))
            assert "lacks scanreader&gt;=2" in render_code(
                await handle_owner_request(node, ShowBundle(run)), warning.text
            )

            install_scanreader(tmp_path / "packages-0")
            assert not (await handle_owner_request(node, CheckRequirements(run))).text

    drive(scenario())


@pytest.mark.parametrize(
    ("command", "timeout", "expected"),
    [
        (("false", "{entry}"), 600.0, "the launcher failed"),
        (("sh", "-c", "sleep 3600", "{entry}"), 1.0, "did not answer"),
    ],
)
def test_launcher_that_gives_no_list_does_not_block_the_request(tmp_path, monkeypatch, command, timeout, expected):
    monkeypatch.setattr(hardware, "TIMEOUT", timeout)
    project = write(write_project(tmp_path), {"requirements.txt": "numpy\n"})

    async def scenario():
        async with start(tmp_path, BundleSettings(enabled=True, launcher=Program(command))) as fed:
            run = await submit(fed, project)
            await review(fed, run)
            assert all(expected in answer for answer in (await list_answers(fed, run)).values())

    drive(scenario())


LORA = """
protocol = { name = "fedavg", rounds = 1, cohort = 2 }
learner = { name = "torch", model = { name = "lora", base = "hf:/models/base", classes = 3 } }
checkpoints = {}  # the policies admit the model by its path, so it needs no digest
"""


def test_machine_without_peft_says_so_before_any_approval(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setitem(sys.modules, "peft", None)
    allowing = replace(ANYTHING, allowed_imports=("hf:/models/base",), approval="manual")

    async def scenario():
        async with federation(
            tmp_path, TWO, hub=HubSettings(policy=HubPolicy(allowed_imports=allowing.allowed_imports))
        ) as fed:
            with pytest.raises(ConfigError, match="'lora' extra, which the hub lacks"):
                await fed.submit(LORA)

            monkeypatch.setattr(hub_runs, "require_model_libraries", lambda *_: None)
            for node in fed.nodes.values():
                node.settings = replace(node.settings, policy=allowing)
            assert "'lora' extra, which node-" in (await fed.end(await fed.submit(LORA))).cause

    drive(scenario())
