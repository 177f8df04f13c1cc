"""A failed role that a run cannot do without ends the run under its own name and cause, long before any deadline."""

import itertools
from dataclasses import replace

import pytest

from hansa.deployment.wire import api
from hansa.errors import ConfigError
from tests.deployment.federation import ANYTHING, DATA, PLAN, TWO, drive, federation
from tests.deployment.hub.lifecycle.failing_roles import CASES, EDGES, PATIENCE, deploy, sabotage
from tests.deployment.hub.runs import FEDAVG, get_record

slow = pytest.mark.slow
FAST = {("guest", "raises"), ("client", "raises")}
WAYS = ("raises", "is killed", "is revoked")
FAILURES = list(itertools.product(CASES, WAYS))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "how"),
    [pytest.param(case, how, marks=() if (case, how) in FAST else slow) for case, how in FAILURES],
)
def test_failed_role_ends_the_run_with_its_own_cause(case, how, tmp_path, monkeypatch):
    plan, roles, party, node = CASES[case]
    sabotage(monkeypatch, party, how)

    async def scenario():
        async with deploy(tmp_path, "guest" in roles) as fed:
            run = await fed.submit(plan, roles={role: api.RolePlacement(nodes) for role, nodes in roles.items()})
            if how == "is revoked":
                await fed.until(lambda: get_record(fed, run).status == "running", "it runs")
                await fed.stop_node(node)
                await fed.caller.ask(api.Revoke(node), api.Done)
            view = await fed.end(run)
            cause = {"raises": "its disk caught fire", "is killed": "SIGKILL", "is revoked": f"{node} was revoked"}[how]
            assert (view.status, view.party) == ("failed", party) and cause in view.cause, view
            others = [other for name, other in fed.nodes.items() if name != node]
            await fed.until(lambda: not any(other.active for other in others), "all are free")

    drive(scenario(), PATIENCE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "party"),
    [
        (PLAN.format(name="fedavg"), "node-1"),
        pytest.param(EDGES, "edge-1", marks=slow),
        pytest.param(PLAN.format(name="d_psgd").replace("cohort = 4", ""), "node-1", marks=slow),
    ],
    ids=["client", "edge", "peer"],
)
@pytest.mark.parametrize("server", ["hub", pytest.param("node-3", marks=slow)])
def test_run_continues_at_once_without_a_dispensable_party(plan, party, server, tmp_path, monkeypatch):
    sabotage(monkeypatch, party, "is killed")

    async def scenario():
        async with federation(tmp_path) as fed:
            roles = {"edge-1": api.RolePlacement(("node-2",)), "client": api.RolePlacement(tuple(fed.names))}
            view = await fed.end(await fed.submit(plan, server=server, roles=roles if party == "edge-1" else {}))
            assert view.status == "completed", view.cause

    drive(scenario(), PATIENCE)


@pytest.mark.slow
def test_refusal_by_all_names_no_single_party_and_advises_the_data_option(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            await fed.start_node("node-1", fed.settings("node-1", replace(ANYTHING, data=(DATA,))))
            view = await fed.end(await fed.submit(FEDAVG, data="flowers"))
            assert view.party == "" and view.cause.startswith("0 of 2 sites accepted")
            assert "name those with --parties" in view.remedy
            for node in fed.names:  # one does not bind it, and the policy of the other does not list it
                view = await fed.end(
                    await fed.submit(FEDAVG.replace("t = 2", "t = 1"), data="flowers", parties=(node,))
                )
                assert view.party == node and "'flowers'" in view.remedy and "--data NAME" in view.remedy

    drive(scenario())


def test_vertical_run_names_the_nodes_that_did_not_answer(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:
            roles = {"guest": api.RolePlacement(("node-0",))}
            view = await fed.end(await fed.submit('[protocol]\nname = "psi"', roles=roles, seconds=0.01))
            assert (
                view.cause == "a vertical run needs all its sites: node-0 (guest) did not answer; node-1 did not answer"
            )

    drive(scenario())


def test_integer_beyond_64_bits_is_rejected_by_name(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:
            with pytest.raises(ConfigError, match=r"\[protocol.rounds\] is too large"):
                await fed.submit(FEDAVG.replace("rounds = 3", f"rounds = {10**30}"))

    drive(scenario())
