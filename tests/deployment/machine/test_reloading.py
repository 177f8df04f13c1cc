"""Live reload of the settings files, and its effect on runs."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

pytest.importorskip("grpc")

from hansa.deployment.audit_log.reader import records
from hansa.deployment.guard.policy import PolicyRule
from hansa.deployment.machine.reloading import Reload, SettingsReloader
from hansa.deployment.machine.settings import load_hub, load_node
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from tests.deployment.federation import ANYTHING, DATA, PLAN, drive, federation

MANUAL = replace(ANYTHING, approval="manual")


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text('[policy]\nsubmitters = ["ada"]\n')
    return path


def save(reloader, file, text):
    file.write_text(text)
    assert reloader.poll() is None, "a file that has just changed may be half written"
    return reloader.poll()


def test_settled_change_applies_once(file):
    reloader = SettingsReloader(file, load_node(file), Log("node"))
    assert reloader.poll() is None
    reload = save(reloader, file, '[data.iris]\nsource = "sklearn:iris"\n[policy]\nsubmitters = ["bob"]\n')
    assert reload.changed == ("data", "policy") and reload.settings == load_node(file)
    assert reloader.poll() is None


@pytest.mark.slow
def test_offer_waits_for_a_file_that_has_just_been_saved(file):
    reloader = SettingsReloader(file, load_node(file), Log("node"))

    async def scenario():
        watching = asyncio.ensure_future(reloader.watch(lambda _: None))
        file.write_text('[policy]\nsubmitters = ["bob"]\n')
        await reloader.settle()
        watching.cancel()
        return reloader.settings.policy.submitters

    assert drive(scenario()) == ("bob",)


@pytest.mark.parametrize("text", ["", "[policy", '[policy]\nprotocols = ["fedavgg"]', None])
def test_invalid_file_keeps_the_settings(file, logged, text):
    settings = load_node(file)
    reloader = SettingsReloader(file, settings, Log("node"))
    file.unlink() if text is None else file.write_text(text)
    assert [reloader.poll() for _ in range(3)] == [None] * 3 and reloader.settings is settings
    assert sum("not reloaded" in record.getMessage() for record in logged) == 1
    assert save(reloader, file, '[policy]\nsubmitters = ["bob"]\n').settings.policy.submitters == ("bob",)


def test_settings_that_need_a_restart_are_kept_and_named(file, logged):
    reloader = SettingsReloader(file, load_node(file), Log("node"))
    attestation = f'require_attestation = {{ platform = "sgx", measurements = ["{"0" * 64}"] }}'
    reload = save(reloader, file, f'[limits]\nthreads = 4\n[policy]\nsubmitters = ["ada"]\n{attestation}\n')
    assert reload.changed == () and reload.settings.limits.threads == 1
    assert any("limits, policy.require_attestation" in str(vars(record)) for record in logged)


def test_hub_keeps_the_addresses_of_its_command_line(tmp_path, logged):
    file = tmp_path / "hub.toml"
    file.write_text("[policy]\n")
    settings = replace(load_hub(file), listen=Address("127.0.0.1", 0))
    reload = save(SettingsReloader(file, settings, Log("hub")), file, '[policy]\nallowed_imports = ["a:b"]\n')
    assert (reload.settings.listen, reload.settings.policy.allowed_imports) == (settings.listen, ("a:b",))
    assert not any("restart" in record.getMessage() for record in logged)


def reload(node, **changes):
    node.reload(Reload(replace(node.settings, **changes), tuple(changes), "0" * 64))


@pytest.mark.slow
def test_waiting_run_is_judged_by_the_new_terms(tmp_path):
    async def scenario():
        async with federation(tmp_path, start=["node-0"], policy=MANUAL) as fed:
            node, plan = fed.nodes["node-0"], PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 1")
            run = await fed.submit(plan, parties=("node-0",))
            await fed.until(node.offers.pending)
            unrelated = PolicyRule(submitters=("bob",), data=(DATA,), protocols=())
            reload(
                node,
                policy=replace(MANUAL, rules=(unrelated,)),
                data={**node.settings.data, "x": Binding("sklearn:iris")},
            )
            assert [offer.run for offer in node.offers.pending()] == [run]
            reload(node, policy=replace(MANUAL, rules=(replace(unrelated, submitters=("*",)),)))
            view = await fed.end(run)
            assert view.status == "failed" and "protocols does not allow" in view.cause

            reload(node, policy=MANUAL)
            run = await fed.submit(plan, parties=("node-0",))
            await fed.until(node.offers.pending)
            reload(
                node, policy=replace(MANUAL, rules=(PolicyRule(submitters=("*",), data=(DATA,), approval="automatic"),))
            )
            assert (await fed.end(run)).status == "completed"
            assert sum(record.kind == "reloaded" for record in records(tmp_path / "node-0" / "audit.log")) == 4

    drive(scenario())


@pytest.mark.slow
def test_node_withdraws_from_a_run_that_is_no_longer_allowed(tmp_path):
    async def scenario():
        async with federation(tmp_path, start=["node-0"]) as fed:
            node = fed.nodes["node-0"]
            plan = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 1").replace("rounds = 3", "rounds = 9000")
            run = await fed.submit(plan, parties=("node-0",))
            await fed.until(lambda: run in node.active)
            reload(node, policy=replace(ANYTHING, min_rows=50))
            assert run in node.active
            reload(node, policy=replace(ANYTHING, submitters=("bob",)))
            assert run not in node.active
            view = await fed.end(run)
            assert view.status == "failed"
            assert any("submitters does not allow" in event.text for event in await fed.events(run))
            reload(node, policy=ANYTHING)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.until(lambda: run in node.active)

    drive(scenario())
