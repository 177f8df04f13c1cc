"""A private setup on nodes: what leaves, what is charged, and that a run keeps its codebook."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from msgspec import UNSET, structs

import hansa as hs
from hansa.deployment.guard.egress import NodeEgress
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Answer
from hansa.deployment.worker.data.binding import Binding
from tests.deployment.federation import ANYTHING, DATA, drive
from tests.deployment.table_sites import fetch_run, start_sites
from tests.privacy.setup.tables import PLANTED, SITES, make_plan, make_visits, write_sites

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]  # a node logs them for its owner

BUDGETED = replace(ANYTHING, max_epsilon={DATA: 3.0})


def bind_sites(folder, **settings):
    return {site: Binding(f"csv:{folder}/{site}.csv", **settings) for site in SITES}


@pytest.fixture
def acceptances(monkeypatch):
    sent = []
    send = NodeEgress.send_to_hub

    def record(self, message):
        if isinstance(message, Answer) and message.verdict == "accepted":
            sent.append(message)
        send(self, message)

    monkeypatch.setattr(NodeEgress, "send_to_hub", record)
    return sent


@pytest.mark.parametrize(
    ("learner", "target", "person", "planted"),
    [
        ("boosted_trees", "outcome", "", PLANTED),
        ("boosted_trees", "stay", "patient", PLANTED | {"born": 1e300, "stay": -1e300}),
        ("linear", "stay", "", PLANTED | {"ward": "x" * 5000, "stay": 3e38}),
        ("mlp", "outcome", "patient", PLANTED | {"outcome": "died", "born": 1e300}),
        ("linear", "outcome", "patient", PLANTED | {"crp": "not taken", "ward": ""}),
        ("boosted_trees", "outcome", "", PLANTED | {"ward": 7, "outcome": 1, "born": "1950-01-01"}),
        ("linear", "stay", "", PLANTED | {"stay": "unknown", "crp": "12,5"}),
    ],
)
def test_one_person_changes_no_name_shape_or_status(tmp_path, acceptances, learner, target, person, planted):
    sites = write_sites(tmp_path / "sites", planted_rows=60, planted=planted)

    async def scenario():
        async with start_sites(tmp_path, bind_sites(sites, person=person), policy=BUDGETED) as fed:
            run = await fed.submit(make_plan(sites, learner, target, rounds=3).to_toml())
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert not await fed.events(run, "trouble")
            assert fed.nodes["north"].offers.spent()[0].epsilon == 3.0
            await fetch_run(fed, run, tmp_path / "fetched")

    drive(scenario())

    # Only the first site has that person.
    described = [(sent.shape, structs.replace(sent.schema, survey=UNSET)) for sent in acceptances]
    assert described == [described[0]] * 2 * len(SITES)
    levels = [sent.schema.survey.levels for sent in acceptances if sent.schema.survey]
    assert levels == [levels[0]] * len(SITES)

    fetched = hs.read_run(tmp_path / "fetched")
    assert fetched.signature.features == ["born", "crp", "ward=day", "ward=icu", "ward=surgery"]
    assert len(fetched.predict(sites / "south.csv")) == 800
    assert "surgery" in (tmp_path / "fetched/codebook.toml").read_text()


def test_a_survey_leaves_once_despite_standby_and_resuming(tmp_path, acceptances):
    sites = write_sites(tmp_path / "sites")
    policy = replace(BUDGETED, approval="manual")

    async def scenario():
        async with start_sites(tmp_path, bind_sites(sites), policy=policy, test_set=bind_sites(sites)["west"]) as fed:
            run = await fed.submit(make_plan(sites, rounds=60).to_toml())
            for number, node in enumerate(fed.nodes.values(), start=1):
                await fed.until(node.offers.pending)
                node.offers.approve(run)
                await fed.until(lambda number=number: len(acceptances) >= number)

            events = fed.hub.runs.run_events
            await fed.until(lambda: (events.get(run).round or 0) >= 2)
            assert all(report.schema.survey for report in events.data_versions.list_reports(run).values())
            codebook = events.data_versions.get_schema(run).codebook

            fed.hub.runs.stop(run, "the test")
            await fed.caller.ask(api.ResumeWithParties(run, SITES), api.Submitted)
            for node in fed.nodes.values():
                await fed.until(node.offers.pending)
                node.offers.approve(run)

            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert events.data_versions.get_schema(run).codebook == codebook

    drive(scenario())
    assert len(acceptances) > 2 * len(SITES)
    assert sum(bool(sent.schema.survey) for sent in acceptances) == len(SITES)


def test_the_starter_takes_untidy_tables(tmp_path):
    """Codes mix numbers with words, one site lacks two columns, and another writes its header in capitals."""
    for seed, site in enumerate(SITES):
        table = make_visits(seed).drop(columns="stay")
        table["code"] = np.resize(["428", "428", "250", "V45"], len(table))
        table["seen"] = pd.Timestamp("2020-01-01") + pd.to_timedelta(table.born * 7 % 900, "D")
        if site == "south":
            table = table.drop(columns=["ward", "crp"])
        if site == "west":
            table = table.rename(columns=str.upper).iloc[:, ::-1]
        table.to_csv(tmp_path / f"{site}.csv", index=False)

    starter = hs.starter_plan(f"{tmp_path}/*.csv", "outcome", private=True)
    plan = replace(starter, protocol=replace(starter.protocol, rounds=3)).for_parties(len(SITES))

    async def scenario():
        async with start_sites(tmp_path, bind_sites(tmp_path)) as fed:
            view = await fed.end(await fed.submit(plan.to_toml()))
            assert view.status == "completed", view.cause
            await fetch_run(fed, view.run, tmp_path / "fetched")

    drive(scenario())
    fetched = hs.read_run(tmp_path / "fetched")
    assert {"code=428", "code=V45", "ward=icu", "ward=missing", "seen"} <= set(fetched.signature.features)
    assert fetched.signature.features == hs.simulate(plan).signature.features
    assert len(fetched.predict(tmp_path / "south.csv")) == 800


def test_a_failed_setup_costs_only_its_share(tmp_path):
    sites = write_sites(tmp_path / "sites", people=12)

    async def scenario():
        async with start_sites(tmp_path, bind_sites(sites), policy=BUDGETED) as fed:
            plan = make_plan(sites).to_toml()
            assert "too small to learn the classes" in (await fed.end(await fed.submit(plan))).cause
            await fed.until(lambda: fed.nodes["north"].offers.spent()[0].epsilon < 3)
            assert fed.nodes["north"].offers.spent()[0].epsilon == pytest.approx(1.0, abs=0.05)
            assert "max_epsilon" in (await fed.end(await fed.submit(plan))).cause

    drive(scenario())


def test_a_site_that_shares_no_categories_sends_no_survey(tmp_path, acceptances):
    sites = write_sites(tmp_path / "sites")

    async def scenario():
        async with start_sites(tmp_path, bind_sites(sites, share=("columns", "classes")), policy=BUDGETED) as fed:
            assert (await fed.end(await fed.submit(make_plan(sites).to_toml()))).status == "failed"
            assert fed.nodes["north"].offers.spent()[0].epsilon == 0

    drive(scenario())
    assert not acceptances
