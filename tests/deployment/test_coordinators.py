"""Where a driver may run, who must allow its code, and what a run does while its coordinator is offline."""

import contextlib
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.guard.driver_runs import require_valid_coordinator
from hansa.deployment.identity.coordinator_names import is_coordinator_of, make_coordinator_name
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.csr import make_request
from hansa.deployment.identity.keys import SealingKeys, make_tls_key
from hansa.deployment.identity.names import party_name
from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeLimits, NodeSettings, load_node
from hansa.deployment.node.owner_handlers import handle_owner_request
from hansa.deployment.node.owner_messages import ListAsked
from hansa.deployment.node.review.sections import review_run
from hansa.deployment.wire import api
from hansa.errors import ConfigError, IdentityError, MessageRefused, NotAuthorized
from hansa.remote.coordinator.home import create_home, write_settings
from tests.cli.submission import load_submission
from tests.config.project_files import write
from tests.deployment.bundles.projects import ENABLED
from tests.deployment.federation import ANYTHING, DATA, PLAN, TWO, certify, drive, federation, iris
from tests.deployment.guard.limited_queries import QUERY
from tests.deployment.hub.runs import FEDAVG, get_record, wait_for_round

pytestmark = pytest.mark.slow

DRIVEN = """
protocol = { name = "driver", main = "own_loop:main", rounds = 2, config.tracker = "mlflow:server" }
learner = { name = "softmax" }
"""
DRIVER = """
from pathlib import Path

def main(fed):
    model = fed.initial_model()
    for _ in range(fed.rounds):
        model = fed.train(model).model
    Path("notes.txt").write_text("done")
    return model
"""
MANUAL = replace(ANYTHING, approval="manual")


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    return write(tmp_path / "project", {"own_loop.py": DRIVER, "plan.toml": f'code = "."\n{DRIVEN}'})


async def start_standing(fed, policy=ANYTHING, launcher=ENABLED.launcher):
    certify(fed.folder / "hub", fed.hub.members, fed.folder / "institute", "institute", "node")
    bundles = BundleSettings(enabled=True, launcher=launcher)
    return await fed.start_node("institute", NodeSettings(policy=policy, bundles=bundles))


async def submit_and_approve(fed, project, *overrides):
    with tempfile.TemporaryDirectory() as scratch:
        text, _, _, files = load_submission(project / "plan.toml", overrides, scratch=Path(scratch))
        run = (await fed.caller.submit(api.Submit(text, data=DATA, server="institute"), files)).run

    await fed.until(lambda: fed.nodes["institute"].runs.state(run) == "pending", "the bundle waits for its owner")
    fed.nodes["institute"].offers.approve(run)
    return run


@contextlib.asynccontextmanager
async def start_with_ada(folder, **options):
    """Yield a federation, ada's client, and her running coordinator for the plan DRIVEN."""
    async with federation(folder, TWO, **options) as fed, fed.person("ada", "submitter") as ada:
        submitter = replace(Credentials.load(folder / "home of ada", time.time()), addresses=(str(fed.address),))
        home = create_home(submitter, DRIVEN)
        write_settings(submitter, home)

        key = make_tls_key()
        issued = await ada.ask(api.EnrolCoordinator(make_request(home.name, key, submitter.sealing)), api.Certified)
        authority = submitter.authority_pem
        Credentials.save_new(folder / home.name, authority, issued.certificate, key, submitter.sealing, (), time.time())
        yield fed, ada, await fed.start_node(home.name, load_node(home / "node.toml"))


def test_long_names_give_valid_and_distinct_coordinators():
    name = party_name(make_coordinator_name("a" * 63))
    assert is_coordinator_of(name, "operator/" + "a" * 63)
    assert not is_coordinator_of(name, "a" * 62 + "b")


def test_only_a_standing_coordinator_gets_and_approves_a_bundle_with_just_the_driver(tmp_path, project):
    simulated = hs.simulate(hs.Plan.load(project / "plan.toml"), TWO)

    async def scenario():
        async with federation(tmp_path / "homes", TWO) as fed:  # the data nodes allow neither bundles nor imports
            await start_standing(fed)
            unbundled = await fed.end(await fed.submit(DRIVEN, server="institute"))
            assert unbundled.party == "server" and "allowed_imports" in unbundled.cause

            run = await submit_and_approve(fed, project)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            np.testing.assert_allclose(fed.model(run).flat, simulated.params.flat, atol=1e-6)
            assert not fed.nodes["node-0"].runs.offer(run).bundle

            home = fed.folder / "institute"
            await fed.until(lambda: not (home / "state" / run).exists(), "the recorded replies are deleted")
            assert (home / "outputs" / run / "notes.txt").read_text() == "done"

    drive(scenario())


def test_timeouts_stand_still_while_the_coordinator_is_offline_until_the_hub_stops_the_run(tmp_path, project):
    async def scenario():
        async with federation(tmp_path / "homes", iris(3)) as fed:
            await start_standing(fed)
            run = await submit_and_approve(fed, project, "protocol.rounds=9999", "protocol.visibility=sums")

            async def wait_for_next_round():
                reached = fed.hub.runs.table.get(run).round or 0
                await fed.until(lambda: (fed.hub.runs.table.get(run).round or 0) > reached, "a round ends")

            await wait_for_next_round()
            programs = [program for node in fed.nodes.values() for program in node.supervisor._programs.values()]
            parties = {program.party: program.worker._party for program in programs}

            await fed.cut("institute")
            await fed.until(lambda: all(party._party_clock.is_paused for party in parties.values()), "all pause")
            await fed.until(lambda: parties["server"]._wait, "the server waits for a reply")
            assert [party._timer for party in parties.values()] == [None] * 4

            await fed.dial("institute")
            await fed.until(lambda: not any(party._party_clock.is_paused for party in parties.values()), "all go on")
            await wait_for_next_round()

            fed.hub.runs.reload(replace(fed.hub_settings, limits=HubLimits(coordinator_timeout=0.01)))
            await fed.cut("institute")
            assert (await fed.end(run)).status == "stopped"

            await fed.dial("institute")
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await wait_for_next_round()
            await wait_for_next_round()

    drive(scenario())


@pytest.mark.parametrize(("hub_slots", "node_slots", "waits_first"), [(4, 1, True), (4, 1, False), (1, 4, True)])
def test_paused_run_gives_up_its_slot_only_to_a_run_that_needs_it(
    tmp_path, project, hub_slots, node_slots, waits_first
):
    hub = HubSettings(limits=HubLimits(max_concurrent_runs=hub_slots, offline_timeout=0.2))
    limits = NodeLimits(max_concurrent_runs=node_slots)
    sites = ("node-0", "node-1", "node-2")

    async def scenario():
        async with federation(tmp_path / "homes", iris(3), hub=hub, limits=limits) as fed:
            await start_standing(fed)
            paused = await submit_and_approve(fed, project, "protocol.rounds=9999")
            await wait_for_round(fed, paused, 1)

            if waits_first:
                training = await fed.submit(FEDAVG, parties=sites)
                await fed.cut("institute")
            else:
                await fed.cut("institute")
                await fed.until(fed.hub.runs.running.absentees.list_paused)
                assert (await fed.end(await fed.submit(QUERY, parties=sites))).status == "completed"
                assert get_record(fed, paused).status == "running"
                training = await fed.submit(FEDAVG, parties=sites)

            assert (await fed.end(training)).status == "completed"
            suspended = await fed.view(paused)
            assert suspended.status == "running"

            await fed.dial("institute")
            await wait_for_round(fed, paused, suspended.round + 2)

    drive(scenario())


def test_coordinator_serves_only_its_submitters_plan_and_is_revoked_with_her(tmp_path):
    async def scenario():
        async with start_with_ada(tmp_path, policy=MANUAL) as (fed, ada, coordinator):
            name = coordinator.name
            fedavg = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
            for plan, by, placement, reason in (
                (DRIVEN, ada, {}, "no submitted code"),
                (DRIVEN, None, {"server": name}, "unknown node"),
                (DRIVEN, ada, {"server": name, "parties": ("node-0", name)}, "only a driver"),
                (fedavg, ada, {"server": name}, "only a driver"),
            ):
                with pytest.raises(ConfigError, match=reason):
                    await fed.submit(plan, by, **placement)

            ordinary = await fed.view(await fed.submit(fedavg, ada))
            assert {participant.host for participant in ordinary.participants} == {"hub", *fed.names}
            assert name not in {member.name for member in fed.hub.members.all()}

            other_plan = await fed.end(await fed.submit(DRIVEN.replace("own_loop", "other"), ada, server=name))
            assert other_plan.party == "server" and "plan_digests" in other_plan.cause

            await fed.caller.ask(api.Revoke("ada"), api.Done)
            assert not fed.hub.connected(name)
            assert not fed.hub.members.is_valid(coordinator.credentials.certificate.serial)

    drive(scenario())


def test_only_a_submitter_enrols_its_coordinators_and_the_hub_forgets_unused_ones(tmp_path):
    async def enrol(caller, name, sealing):
        await caller.ask(api.EnrolCoordinator(make_request(name, make_tls_key(), sealing)), api.Certified)

    async def scenario():
        async with start_with_ada(tmp_path, start=()) as (fed, ada, coordinator):
            keys = coordinator.credentials.sealing
            unused = make_coordinator_name("ada")
            for name, sealing in (("node-0", keys), (make_coordinator_name("bob"), keys), (unused, SealingKeys.make())):
                with pytest.raises(IdentityError):
                    await enrol(ada, name, sealing)
            with pytest.raises(IdentityError, match="reserved"):
                await fed.caller.ask(api.Invite(unused), api.Invited)
            async with fed.person("olga", "observer") as olga:
                with pytest.raises(NotAuthorized):
                    await enrol(olga, make_coordinator_name("olga"), keys)

            await enrol(ada, unused, keys)
            await fed.caller.ask(api.Revoke(unused), api.Done)
            with pytest.raises(IdentityError, match="revoked"):
                await enrol(ada, unused, keys)

            await fed.submit(DRIVEN, ada, server=coordinator.name)
            newest = make_coordinator_name("ada")
            certificate = Credentials.load(tmp_path / "home of ada", time.time()).certificate
            fed.hub.clock = lambda: time.time() + 8 * 86400
            fed.hub.enrol_coordinator(certificate, api.EnrolCoordinator(make_request(newest, make_tls_key(), keys)))
            assert {member.name for member in fed.hub.members.list_coordinators()} == {coordinator.name, newest}

    drive(scenario())


def test_data_owner_decides_on_the_submitters_coordinator(tmp_path):
    async def scenario():
        async with start_with_ada(tmp_path, policy=MANUAL) as (fed, ada, coordinator):
            node = fed.nodes["node-0"]
            fingerprint = coordinator.credentials.certificate.sealing.fingerprint

            for settings, reason in (
                ({"aggregators": ("hub", "ada", "coordinator/bob")}, '"coordinator/ada"'),
                ({"peers": {"ada": fingerprint}}, '"coordinator/ada"'),
                ({"peers": {"coordinator/ada": "0" * 32}}, "another key"),
                ({"release": "manual"}, "driver"),
            ):
                node.settings = fed.settings("node-0", replace(MANUAL, **settings))
                view = await fed.end(await fed.submit(DRIVEN, ada, server=coordinator.name))
                assert f"[policy] {next(iter(settings))}" in view.cause and reason in view.cause

            policy = replace(MANUAL, aggregators=("coordinator/*",), peers={"coordinator/ada": fingerprint})
            node.settings = fed.settings("node-0", policy)
            run = await fed.submit(DRIVEN, ada, server=coordinator.name)
            await fed.until(lambda: node.runs.state(run) == "pending", "the owner is asked")

            (pending,) = (await handle_owner_request(node, ListAsked())).runs
            (item,) = [item for item in review_run(pending)[0].items if item.label == "Coordinator"]
            assert "ada's own machine" in item.text and fingerprint in item.text

            # The node does not rely on the hub's placement.
            offer = node.runs.offer(run)
            for moved in (
                {"server": "hub"},
                {"server": make_coordinator_name("bob")},
                {coordinator.name: coordinator.name},
            ):
                with pytest.raises(MessageRefused):
                    require_valid_coordinator(
                        structs.replace(offer, hosts=offer.hosts | moved), node.runs.described(run)
                    )

    drive(scenario())


@pytest.mark.slow
def test_node_without_a_sandbox_refuses_a_bundled_driver(project, tmp_path, monkeypatch):
    monkeypatch.setattr("hansa.deployment.bundles.settings.find_sandbox_problem", lambda: "bubblewrap is not installed")

    async def scenario():
        async with federation(tmp_path / "homes", TWO) as fed:
            await start_standing(fed, launcher=None)
            text, _, _, files = load_submission(project / "plan.toml", (), scratch=tmp_path)
            run = (await fed.caller.submit(api.Submit(text, data=DATA, server="institute"), files)).run

            assert (await fed.end(run)).status == "failed"
            assert "sudo apt install bubblewrap" in str(await fed.events(run))

            # The sites run none of the bundle, so they need no sandbox.
            assert not any(fed.nodes[name].runs.get_refusal(run) for name in fed.names)

    drive(scenario())
