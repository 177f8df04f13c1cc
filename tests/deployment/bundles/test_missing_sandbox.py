"""A node that cannot make a sandbox refuses submitted code, unless its owner names a launcher without one."""

import re
from dataclasses import replace

import pytest

from hansa.config import sandbox
from hansa.config.programs import Program
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.guard.offer_checks import list_offer_obstacles
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.node.refusals.handlers import list_refused
from tests.deployment.bundles.projects import ENABLED, finish, review, start, submit, write_project
from tests.deployment.federation import drive

DEFAULT = BundleSettings(enabled=True)
CONFINED = BundleSettings(enabled=True, launcher=Program(("{python}", "{entry}"), sandbox=sandbox.Sandbox()))


@pytest.fixture
def programs(tmp_path, monkeypatch):
    """The only folder on PATH, which is empty."""
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", str(folder))
    sandbox._try_sandbox.cache_clear()
    yield folder
    sandbox._try_sandbox.cache_clear()


def install_bubblewrap(programs, script):
    (programs / "bwrap").write_text(f"#!/bin/sh\n{script}\n")
    (programs / "bwrap").chmod(0o755)


@pytest.mark.parametrize("bundles", [DEFAULT, CONFINED], ids=["default", "confined"])
@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        ("bare", "not installed; its owner can install it with `sudo apt install bubblewrap`"),
        ("restricted", "Failed RTM_NEWADDR; its owner can allow user namespaces"),
        ("macOS", "needs Linux; its owner can run the node on Linux"),
    ],
)
def test_refusal_has_cause_remedy_and_a_valid_launcher(programs, tmp_path, monkeypatch, bundles, machine, expected):
    if machine == "restricted":
        install_bubblewrap(programs, "echo 'bwrap: loopback: Failed RTM_NEWADDR' >&2; exit 1")
    monkeypatch.setattr(sandbox, "MACOS", machine == "macOS")

    reason = bundles.explain_missing_sandbox()

    assert expected in reason and bundles.choose_launcher().sandbox is not None
    line = re.search(r"launcher = .*", reason).group()
    edited = parse(NodeSettings, f"[bundles]\nenabled = true\n{line}", tmp_path / "node.toml")
    assert edited.bundles.explain_missing_sandbox() == ""


@pytest.mark.slow
@pytest.mark.parametrize("bundles", [BundleSettings(), DEFAULT], ids=["disabled", "enabled"])
def test_offer_is_refused_until_bubblewrap_is_installed(programs, tmp_path, bundles):
    async def scenario():
        async with start(tmp_path, bundles) as fed:
            node = fed.nodes["node-0"]
            run = await submit(fed, write_project(tmp_path))
            await fed.until(lambda: node.runs.get_refusal(run), "the node refuses")

            assert (await fed.end(run)).status == "failed"
            assert "sudo apt install bubblewrap" in str(await fed.events(run))
            (refused,) = (await list_refused(node)).runs
            assert "sudo apt install bubblewrap" in refused.reasons[0] and refused.change is None

            # A rehearsal speaks for other machines, which may have a sandbox.
            offer, plan = node.runs.offer(run), node.runs.described(run)
            assert "sandbox" not in str(list_offer_obstacles(node.settings, offer, plan, node.name, is_rehearsal=True))

            install_bubblewrap(programs, "exit 0")
            assert "sandbox" not in str([each.reasons for each in (await list_refused(node)).runs])

    drive(scenario())
    assert "node-" not in (tmp_path / "marker").read_text()


@pytest.mark.slow
def test_code_runs_unconfined_only_while_the_owner_names_a_launcher(programs, tmp_path):
    async def scenario():
        async with start(tmp_path, ENABLED) as fed:
            run = await submit(fed, write_project(tmp_path))
            await review(fed, run)
            assert (await finish(fed, run)).flat.tolist() == [4.0]

            # The bundle is approved by now, but that does not stand in for the sandbox.
            for node in fed.nodes.values():
                node.settings = replace(node.settings, bundles=DEFAULT)
            run = await submit(fed, write_project(tmp_path))
            assert (await fed.end(run)).status == "failed"
            assert "only in a sandbox" in str(await fed.events(run))

    drive(scenario())
