"""Machines refuse any other version of the wire protocol than their own, and an upgrade ends the attempts under way."""

from dataclasses import replace

import pytest

pytest.importorskip("grpc")

from hansa.deployment.wire import api, events
from hansa.deployment.wire.packets import PROTOCOL, SOFTWARE
from hansa.deployment.wire.versions import require_same_protocol
from hansa.errors import VersionMismatch
from tests.deployment.adversarial.helpers import connect_as
from tests.deployment.federation import drive, federation

FEDAVG = '[protocol]\nname = "fedavg"\nrounds = 40\ncohort = 3\nquorum = 1.0\n[learner]\nname = "softmax"\n'


def make_greeting(software, protocol):
    return api.Greeting("trial", software, protocol, 1, 0.0, "ada", "submitter")


@pytest.mark.parametrize(
    ("software", "protocol", "remedy"),
    [
        ("0.8.0", PROTOCOL - 1, f"upgrade the hub to Hansa {SOFTWARE}"),
        ("77.0.0", PROTOCOL + 1, "upgrade this machine to Hansa 77.0.0"),
    ],
)
def test_refusal_names_both_versions_and_the_machine_to_upgrade(software, protocol, remedy):
    with pytest.raises(VersionMismatch) as refusal:
        require_same_protocol(make_greeting(software, protocol), sender="the hub", receiver="this machine")

    message = str(refusal.value)
    assert f"the hub runs Hansa {software}" in message and f"this machine runs Hansa {SOFTWARE}" in message
    assert message.endswith(remedy)


def test_only_the_protocol_version_decides():
    require_same_protocol(make_greeting("77.0.0", PROTOCOL), sender="the hub", receiver="this machine")


def test_announced_version_cannot_flood_the_message():
    with pytest.raises(VersionMismatch) as refusal:
        require_same_protocol(make_greeting("\x1b" + "x" * 10_000, 99), sender="the hub", receiver="this machine")

    assert len(str(refusal.value)) < 400 and "\x1b" not in str(refusal.value)


def test_operator_sees_the_version_of_a_refused_node(tmp_path):
    async def scenario():
        async with federation(tmp_path, start=()) as fed:
            with pytest.raises(VersionMismatch, match="upgrade node 'node-0'"):
                async with connect_as(fed, "node-0", protocol=7, oldest=1, software="0.8.0"):
                    pass
            return (await fed.caller.ask(api.ListMembers(), api.MemberList)).members

    (refused,) = [member for member in drive(scenario()) if member.name == "node-0"]
    assert (refused.state, refused.software) == ("away", "0.8.0")


def test_node_ends_a_waiting_offer_that_it_examined_before_an_upgrade(tmp_path):
    async def scenario():
        async with federation(tmp_path) as fed:
            manual = fed.settings("node-0", replace(fed.policy, approval="manual"))
            await fed.stop_node("node-0")
            await fed.start_node("node-0", manual)
            run = await fed.submit(FEDAVG)
            await fed.until(fed.nodes["node-0"].offers.pending, "the run is pending")

            database = fed.nodes["node-0"].database
            database.write("UPDATE hub_protocol SET version = ?", PROTOCOL - 1)
            database.commit()
            await fed.stop_node("node-0")
            await fed.start_node("node-0", manual)

            node = fed.nodes["node-0"]
            assert node.runs.state(run) == "ended" and not node.offers.pending()

    drive(scenario())


def test_run_continues_in_a_new_attempt_after_an_upgrade(tmp_path):
    async def scenario():
        async with federation(tmp_path) as fed:
            run = await fed.submit(FEDAVG)
            await fed.until(lambda: (fed.hub.runs.table.get(run).round or 0) >= 2, "it has a checkpoint")

            nodes = list(fed.nodes)
            for machine in (fed.hub, *fed.nodes.values()):
                machine.database.write("UPDATE hub_protocol SET version = ?", PROTOCOL - 1)
                machine.database.commit()
            await fed.stop_hub()
            for name in nodes:
                await fed.stop_node(name)

            await fed.start_hub()
            for name in nodes:
                await fed.start_node(name)

            assert (await fed.end(run)).status == "completed"
            assert fed.hub.runs.table.get(run).attempt == 2
            return [event.code async for event in fed.caller.events(run, follow=False)]

    stopped, completed = [code for code in drive(scenario()) if isinstance(code, events.Ended)]
    assert "the hub was upgraded" in stopped.cause and completed.status == "completed"
