"""One approval for several runs of a bundle, on nodes that otherwise ask about every run."""

import asyncio
import contextlib
import json
import re
import time
from dataclasses import replace

import pytest

from hansa.cli.app import application
from hansa.console.member import Member
from hansa.deployment.bundles.review import ShowBundle
from hansa.deployment.guard.standing.owner_messages import ApproveStanding, RevokeStanding
from hansa.deployment.node import owner_socket
from hansa.deployment.node.owner_handlers import handle_owner_request
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from hansa.errors import ConfigError
from tests.config.project_files import write
from tests.console.asgi_client import log_in
from tests.deployment.bundles.projects import FEDAVG, start, submit
from tests.deployment.federation import ANYTHING, DATA, drive
from tests.deployment.hub.lifecycle.waiting_runs import stands_by

pytestmark = pytest.mark.slow

MANUAL = replace(ANYTHING, approval="manual")
PLAN = f"""{FEDAVG}inputs = {{ model = "file:initial.safetensors" }}
learner = {{ name = "script", program = "train.py", args = ["--lr", "1"], config = {{ rate = 1, steps = 1 }} }}
"""
TRAIN = """
import sys
from hansa import client
while task := client.receive():
    client.send({"w": task.tensors["w"] + float(sys.argv[2]) * task.config["rate"]}, examples=1)
"""


@pytest.fixture
def project(tmp_path):
    import numpy as np
    from safetensors.numpy import save_file

    folder = write(tmp_path / "project", {"train.py": TRAIN, "plan.toml": PLAN})
    save_file({"w": np.zeros(1, np.float32)}, folder / "initial.safetensors")
    save_file({"w": np.ones(1, np.float32)}, folder / "other.safetensors")
    return folder


def with_lr(value):
    return f"learner.args=['--lr', '{value}']"


async def wait_for_owners(fed, run):
    def is_reviewed(node):
        return node.runs.state(run) == "pending" and node.runs.review(run) is not None

    await fed.until(lambda: all(map(is_reviewed, fed.nodes.values())), "the run is pending")


async def grant(fed, run, **terms):
    await wait_for_owners(fed, run)
    for node in fed.nodes.values():
        await handle_owner_request(node, ApproveStanding(run, **terms))


async def complete(fed, run):
    view = await fed.end(run)
    assert view.status == "completed", view.cause
    return fed.model(run)["w"].item()


async def explain_request(fed, run):
    """Return why a run waits for the owners, and stop it."""
    await wait_for_owners(fed, run)
    pending = await handle_owner_request(fed.nodes["node-0"], ShowBundle(run))
    fed.hub.runs.stop(run, "the test")
    return pending.reason


def read_audit(fed):
    return (fed.folder / "node-0" / "audit.log").read_text()


def test_only_the_free_settings_may_differ(tmp_path, project):
    async def scenario():
        async with start(tmp_path, policy=MANUAL) as fed:
            first = await submit(fed, project)
            await wait_for_owners(fed, first)
            for terms, error in (
                ({"vary": ("lr",)}, "number of runs, of days"),
                ({"runs": 0}, "between 1"),
                ({"days": float("nan")}, "above 0"),
                ({"runs": 2, "vary": ("quorum",)}, "cannot vary"),
            ):
                with pytest.raises(ConfigError, match=error):
                    await grant(fed, first, **terms)

            await grant(fed, first, runs=9, vary=("lr", "rate"))
            assert await complete(fed, first) == 2
            second = await submit(fed, project, with_lr(0.5), "learner.config.rate=3", "name=again")
            assert await complete(fed, second) == 3

            for override, difference in (
                ("learner.config.steps=2", "learner.config.steps"),
                ("learner.config.extra=2", "learner.config.extra"),
                ("learner.config.rate='../keys'", "learner.config.rate"),
                (with_lr("--eval"), "learner.args"),
                ("protocol.quorum=0.9", "protocol.quorum"),
                ("inputs.model='file:other.safetensors'", "the initial model"),
            ):
                assert f"differs in {difference}" in await explain_request(fed, await submit(fed, project, override))

            async with fed.person("ada", "submitter") as ada:
                assert "for this submitter" in await explain_request(fed, await submit(fed, project, by=ada))

            write(project, {"train.py": TRAIN + "# edited\n"})
            assert "differs in code" in await explain_request(fed, await submit(fed, project))
            write(project, {"train.py": TRAIN})

            for node in fed.nodes.values():
                node.settings = replace(node.settings, data={DATA: Binding("site:/other")})
            assert "the data has changed" in await explain_request(fed, await submit(fed, project))

            (approval,) = fed.nodes["node-0"].offers.standing.list_current()
            assert approval.used == (first, second)

    drive(scenario())


@pytest.mark.parametrize("policy", [MANUAL, ANYTHING], ids=["manual", "automatic"])
def test_concurrent_runs_cannot_exceed_the_count(tmp_path, project, policy):
    async def scenario():
        async with start(tmp_path, policy=policy) as fed:
            runs = [await submit(fed, project, with_lr(rate)) for rate in (1, 2, 3, 4)]
            for run in runs:
                await wait_for_owners(fed, run)

            # The other owner stays silent, so that no run starts.
            node = fed.nodes["node-0"]
            await handle_owner_request(node, ApproveStanding(runs[0], runs=2, vary=("lr",)))

            def is_settled():
                (approval,) = node.offers.standing.list_current()
                return all(run in approval.used or node.runs.state(run) == "pending" for run in runs)

            await fed.until(is_settled, "each run is counted or pending again")

            (approval,) = node.offers.standing.list_current()
            assert len(approval.used) == 2
            assert {run for run in runs if node.runs.state(run) == "pending"} == set(runs) - set(approval.used)

    drive(scenario())


def test_only_a_run_that_has_started_stays_counted(tmp_path, project):
    async def scenario():
        async with start(tmp_path, policy=MANUAL) as fed:
            node, other = fed.nodes.values()

            async def end_unstarted(run, *, is_rejected):
                await fed.until(lambda: stands_by(node, run) and other.runs.state(run) == "pending")
                if is_rejected:
                    other.offers.refuse(run, "")
                else:
                    fed.hub.runs.stop(run, "the test")
                await fed.until(lambda: node.runs.state(run) == "ended")

            first = await submit(fed, project)
            await wait_for_owners(fed, first)
            await handle_owner_request(node, ApproveStanding(first, runs=1))
            await end_unstarted(first, is_rejected=True)
            assert node.offers.standing.list_current()[0].used == ()
            await end_unstarted(await submit(fed, project), is_rejected=False)

            third = await submit(fed, project)
            await fed.until(lambda: other.runs.state(third) == "pending")
            other.offers.approve(third)
            await fed.until(lambda: node.runs.began(third))
            with contextlib.suppress(ConfigError):  # it may have completed
                fed.hub.runs.stop(third, "the test")
            await fed.until(lambda: node.runs.state(third) == "ended")

            assert "all its runs are used" in await explain_request(fed, await submit(fed, project))

    drive(scenario())


def test_resumption_restart_expiry_and_revocation(tmp_path, project):
    async def scenario():
        async with start(tmp_path, policy=MANUAL) as fed:
            run = await submit(fed, project)
            await wait_for_owners(fed, run)
            await handle_owner_request(fed.nodes["node-0"], ApproveStanding(run, runs=1))
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.until(lambda: all(node.runs.state(run) == "ended" for node in fed.nodes.values()))

            settings = fed.nodes["node-0"].settings
            await fed.stop_node("node-0", crash=True)
            node = await fed.start_node("node-0", settings)

            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.until(lambda: fed.nodes["node-1"].runs.state(run) == "pending")
            fed.nodes["node-1"].offers.approve(run)
            assert await complete(fed, run) == 2

            second = await submit(fed, project)
            await wait_for_owners(fed, second)
            assert "all its runs are used" in node.offers.standing.explain(node.runs.offer(second))

            await grant(fed, second, days=1.0)
            await complete(fed, second)
            await complete(fed, await submit(fed, project))

            for each in fed.nodes.values():
                each.offers.standing._clock = lambda: time.time() + 86_401
            assert "it has expired" in await explain_request(fed, await submit(fed, project))

            for each in fed.nodes.values():
                each.offers.standing._clock = time.time
                await handle_owner_request(each, RevokeStanding(second))
            assert second not in await explain_request(fed, await submit(fed, project))

            audit = read_audit(fed)
            assert (audit.count("standing-approved"), audit.count("standing-revoked")) == (2, 1)
            assert f'"standing":"{second}","use":2' in audit.replace(" ", "")

    drive(scenario())


def test_console_grants_and_revokes(tmp_path, project):
    async def scenario():
        async with start(tmp_path, policy=MANUAL) as fed:
            run = await submit(fed, project)
            await wait_for_owners(fed, run)
            node = fed.nodes["node-0"]
            home = fed.folder / "node-0"
            browser = log_in(Member(home, lambda: node.credentials), home)

            async def ask(*request):
                return await asyncio.to_thread(browser.ask, *request)

            async with owner_socket.listening(home, node, Log("node")):
                _, _, page = await ask("/requests")
                assert 'name="vary:learner.args.lr"' in page and "vary:protocol.quorum" not in page

                for fields in (b"runs=many", b"runs=3&vary:protocol.quorum=on"):
                    assert (await ask(f"/requests/{run}", "POST", b"answer=approve-standing&" + fields))[0] >= 400

                form = b"answer=approve-standing&runs=3&days=&vary:learner.args.lr=on"
                assert (await ask(f"/requests/{run}", "POST", form))[0] == 303
                (approval,) = node.offers.standing.list_current()
                assert (approval.runs, approval.days, approval.free) == (3, None, ("learner.args.lr",))
                _, _, page = await ask("/requests")
                assert "3 runs" in page

                field, token = re.findall(r'type="hidden" name="(\w+)" value="([^"]+)"', page)[0]
                assert (await ask("/bundles/revoke", "POST", f"run={run}&{field}={token}".encode()))[0] == 303
                assert node.offers.standing.list_current() == []

    drive(scenario())


def test_terminal_grants_lists_and_revokes(tmp_path, project, capfd):
    async def scenario():
        async with start(tmp_path, policy=MANUAL) as fed:
            run = await submit(fed, project)
            await wait_for_owners(fed, run)
            home = fed.folder / "node-0"

            async def hansa(*words):
                capfd.readouterr()
                await asyncio.to_thread(application(), [*words, "--home", str(home)], standalone_mode=False)
                return capfd.readouterr().out

            async with owner_socket.listening(home, fed.nodes["node-0"], Log("node")):
                await hansa("approve", run[:6], "--runs", "3", "--vary", "lr,rate", "--vary", "seed")
                assert "learner.args.lr, learner.config.rate, seed" in await hansa("approvals")

                await hansa("approvals", "revoke", run[:6])
                assert json.loads(await hansa("approvals", "--json")) == []

    drive(scenario())
