"""What the submitter learns when approved code fails at a site, and what stays there."""

import asyncio
import io
import json
from dataclasses import replace

import pytest

import hansa as hs
from hansa.cli.federation.release import release
from hansa.config.bundles.format import Bundle
from hansa.core.untrusted_folder import UntrustedFolder
from hansa.deployment.guard.release.owner_messages import AnswerLog, ShowLog
from hansa.deployment.node import owner_socket
from hansa.deployment.node.owner_handlers import handle_owner_request
from hansa.errors import ConfigError, RunError
from hansa.learners.script.bundle_code import Launch
from tests.config.project_files import write
from tests.deployment.bundles.projects import CONFINED_IF_POSSIBLE, PLAN, review, start, submit
from tests.deployment.federation import ANYTHING, drive
from tests.deployment.guard.approvers import BOTH, INES, JAN, sign

MODEL = "import numpy as np\ndef build():\n    return {'w': np.zeros(1, np.float32)}\n"
HELPERS = """import json
class Smith(LookupError): pass
def own(): raise Smith("Smith")
def library(): json.loads("Smith")
def wrapped():
    try: {}["Smith"]
    except KeyError: raise SystemExit(1)
"""
SCRIPT = "import sys, helpers\nfrom hansa import client\ntask = client.receive()\n{}\n"
ONE_SITE = PLAN.replace("cohort = 2", "cohort = 1").replace(', node-1 = { path = "/3" }', "")


def write_project(tmp_path, statement, plan=PLAN):
    files = {"model.py": MODEL, "helpers.py": HELPERS, "broken.py": "\nif\n", "train.py": SCRIPT.format(statement)}
    return write(tmp_path / "project", {**files, "plan.toml": plan})


def simulate_failure(project, *launcher):
    programs = {"any": {"command": [*(launcher or ["{python}"]), "{entry}"], "retries": 0}}
    run = hs.simulate(hs.Plan.load(project / "plan.toml"), programs=programs)
    with pytest.raises(RunError):
        run.raise_if_failed()
    return run.summary()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("helpers.own()", "raised LookupError in helpers.py, line 3"),
        ("helpers.library()", "raised ValueError in helpers.py, line 4"),
        ("helpers.wrapped()", "raised KeyError in helpers.py, line 6"),
        ("import broken", "raised SyntaxError in broken.py, line 2"),
        ("import scanreader", "raised ModuleNotFoundError in train.py, line 4"),
        ("sys.exit('Smith')", "raised SystemExit in train.py, line 4"),
        ("sys.exit(0)", "ended before it answered"),
    ],
)
def test_failure_names_the_built_in_class_and_the_line(tmp_path, statement, expected):
    assert expected in simulate_failure(write_project(tmp_path, statement, ONE_SITE))


@pytest.mark.slow
def test_failure_of_another_rank_is_reported(tmp_path):
    pytest.importorskip("torch")
    statement = "import os, time\nif os.environ['RANK'] == '1': helpers.own()\ntime.sleep(3600)"
    torchrun = ("{python}", "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
    summary = simulate_failure(write_project(tmp_path, statement, ONE_SITE), *torchrun)
    assert "raised LookupError in helpers.py, line 3" in summary


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (["KeyError", "train.py", 2], "raised KeyError in train.py, line 2"),
        (["KeyError", "train.py", 19670412], "raised KeyError outside the bundle's code"),
        (["KeyError", "train.py", -1], "raised KeyError outside the bundle's code"),
        (["KeyError", "Smith.py", 1], "raised KeyError outside the bundle's code"),
        (["Smith", "train.py", 1], ""),
        (["print", "train.py", 1], ""),
        (["dict", "train.py", 1], ""),
        (["KeyError", "train.py", 1.25], ""),
        (["KeyError", "train.py", 1, "Smith"], ""),
        (["KeyError", "Smith" * 1000, 1], ""),
    ],
)
def test_forged_report_carries_no_text_of_its_own(tmp_path, report, expected):
    bundle = Bundle({"train.py": "a = 1\nb = 2\n"})
    folder = UntrustedFolder(write(tmp_path / "exchange", {"failure": json.dumps(report)}))
    assert Launch(bundle.digest, bundle.encoded, "train.py").read_failure(folder) == expected
    folder.delete()


async def fail(fed, project, *overrides):
    """Approve a run whose scripts fail, and return it with all that the hub has recorded about it."""
    run = await submit(fed, project, *overrides)
    await review(fed, run)
    for node in fed.nodes.values():
        node.offers.approve(run)

    view = await fed.end(run)
    return run, f"{view} {await fed.events(run)}"


DP = ("privacy={epsilon=4.0, delta=1e-5}",)
PRIVATE = {"max_epsilon": {"*": 8.0}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "overrides", "is_reported"),
    [({"profile": "checked"}, (), True), ({"release": "manual"}, (), False), (PRIVATE, DP, False)],
    ids=["checked", "manual release", "dp"],
)
def test_site_reports_the_line_where_its_policy_allows_and_never_the_message(tmp_path, policy, overrides, is_reported):
    project = write_project(tmp_path, "helpers.own()")
    bundles = CONFINED_IF_POSSIBLE

    async def scenario():
        async with start(tmp_path, bundles) as fed:
            for node in fed.nodes.values():
                node.settings = replace(node.settings, policy=replace(ANYTHING, **policy))
            run, seen = await fail(fed, project, *overrides)

            assert "Smith: Smith" in (tmp_path / f"homes/node-0/logs/{run}/party-node-0.log").read_text()
            assert "Smith" not in seen
            assert ("LookupError in helpers.py, line 3" in seen) == is_reported
            assert ("helpers.py" in seen) == is_reported

    drive(scenario())


@pytest.mark.slow
def test_log_reaches_the_submitter_alone_and_only_as_the_owner_saw_it(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO())
    project = write_project(tmp_path, "print('\\x1b[2J'); helpers.own()")

    async def scenario():
        async with start(tmp_path) as fed, fed.person("eve", "observer") as observer:
            run, _ = await fail(fed, project)
            node = fed.nodes["node-0"]
            outdated = await handle_owner_request(node, ShowLog(run[:6]))
            with (tmp_path / f"homes/node-0/logs/{run}/party-node-0.log").open("a") as file:
                file.write("later\n")
            with pytest.raises(ConfigError):
                await handle_owner_request(node, AnswerLog(run, outdated.release.result.digest))
            assert "Smith" not in str(await fed.events(run))

            log = await handle_owner_request(node, ShowLog(run))
            digest = log.release.result.digest
            assert "Smith: Smith" in log.text and "\x1b" not in log.text and "launching" not in log.text

            home = tmp_path / "homes/node-0"
            async with owner_socket.listening(home, node, node.log):
                await asyncio.to_thread(release, run[:6], log=True, home=home)
                assert "Smith: Smith" in capsys.readouterr().out and "Smith" not in str(await fed.events(run))
                await asyncio.to_thread(release, run[:6], log=True, yes=True, home=home)

            released = [(event.party, event.code.text) for event in await fed.events(run) if event.kind == "log"]
            assert released == [("node-0", log.text)]
            assert "Smith" not in str([event async for event in observer.events(run, follow=False)])
            for machine in ("node-0", "hub"):
                records = map(json.loads, (tmp_path / "homes" / machine / "audit.log").read_text().splitlines())
                assert [record["fields"]["sha256"] for record in records if record.get("kind") == "log-released"] == [
                    digest
                ]

            # With approvers, a release needs all their signatures.
            node = fed.nodes["node-1"]
            node.settings = replace(node.settings, policy=BOTH)
            pending = (await handle_owner_request(node, ShowLog(run))).release
            with pytest.raises(ConfigError):
                await handle_owner_request(node, AnswerLog(run, pending.result.digest))
            for key, missing in ((INES, ("jan",)), (JAN, ())):
                answer = await handle_owner_request(
                    node, AnswerLog(run, pending.result.digest, sign(key, pending.text))
                )
                assert answer.missing == missing
                assert any(event.kind == "log" and event.party == "node-1" for event in await fed.events(run)) != bool(
                    missing
                )

    drive(scenario())
