"""A stopped run resumes with other parties, or says why it cannot."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from hansa.core.message import decode
from hansa.deployment.wire import api, events
from hansa.deployment.wire.reasons import PartiesFixed, TooFewToResume
from hansa.errors import ConfigError
from hansa.horizontal.engine.party_state import PartyState
from hansa.horizontal.engine.round import RoundState
from tests.deployment.federation import MEAN, PLAN, Federation, drive, federation

pytestmark = pytest.mark.slow
FIRST = ("node-0", "node-1", "node-2")


async def stop_and_revoke(fed: Federation, plan: str) -> str:
    """Start a run on the first three nodes, stop it after two rounds, and revoke node-0."""
    run = await fed.submit(plan, parties=FIRST)
    await fed.until(lambda: (fed.hub.runs.run_events.get(run).round or 0) >= 2)
    fed.hub.runs.stop(run, "the test")
    await fed.stop_node("node-0")
    await fed.caller.ask(api.Revoke("node-0"), api.Done)
    return run


def make_plan(name: str, settings: str) -> str:
    return PLAN.format(name=name).replace("rounds = 3\ncohort = 4", f"rounds = 20\n{settings}")


@pytest.mark.parametrize(("name", "settings"), [("fedavg", "cohort = 3"), ("cyclic", ""), ("d_psgd", "")])
def test_revoked_node_is_dropped(tmp_path: Path, name: str, settings: str) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            aggregation = MEAN if name == "fedavg" else ""  # a secure sum of three sites cannot go on with two
            run = await stop_and_revoke(fed, make_plan(name, settings) + aggregation)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            view = await fed.end(run)
            assert view.status == "completed", view.cause

            (change,) = [event.code for event in await fed.events(run) if isinstance(event.code, events.PartiesChanged)]
            assert (change.left, change.joined) == (("node-0",), ())

    drive(scenario())


def test_scaffold_keeps_its_invariant_when_a_site_is_replaced(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            run = await stop_and_revoke(fed, make_plan("scaffold", "cohort = 3"))
            parties = ("node-1", "node-2", "node-3")
            await fed.caller.ask(api.ResumeWithParties(run, parties), api.Submitted)
            assert (await fed.end(run)).status == "completed"

            server = decode(fed.hub.journal.last_state(run, "server")[1].inline, RoundState, own=True)
            frames = [fed.nodes[name].journal.last_state(run, name)[1].inline for name in parties]
            c_i = [decode(frame, PartyState, own=True).slots["c"].array for frame in frames]
            np.testing.assert_allclose(server.slots["c"].array, np.mean(c_i, axis=0), atol=1e-4)

            await fed.caller.fetch(run, tmp_path)
            assert "node-0 left, and node-3 joined" in (tmp_path / "report.html").read_text()

    drive(scenario())


@pytest.mark.parametrize(
    ("name", "settings", "code"),
    [
        ("fedavg", "cohort = 3\nquorum = 1.0", TooFewToResume),
        (
            "fedavg",
            'cohort = 2\n[privacy]\nepsilon = 8.0\ndelta = 1e-5\npopulation = 3\n[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "mean"',
            TooFewToResume,
        ),
        ("fedavg", "cohort = 2\nevaluation = { held_out_clients = 1 }", PartiesFixed),
        ("gradient_tracking", "", PartiesFixed),
    ],
)
def test_plan_that_needs_its_parties_is_refused(tmp_path: Path, name: str, settings: str, code: type) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            run = await stop_and_revoke(fed, make_plan(name, settings))
            with pytest.raises(ConfigError) as caught:
                await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            assert isinstance(caught.value.code, code)
            assert (await fed.view(run)).status == "stopped"

    drive(scenario())
