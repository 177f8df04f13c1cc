"""The tutorial "Run a multi-centre study" runs as written, and its plan runs on real nodes as the page says."""

import asyncio
import re
import sys
from pathlib import Path

import pandas as pd
import pytest

import hansa as hs
from docs.tools.replay.reader import open_page
from docs.tools.replay.steps import read_steps
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.query_checks import count_queries
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.node.review.sections import review_run
from hansa.deployment.worker.data import binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import drive, federation, rename_parties
from tests.docs.multi_centre_study import META_ANALYSIS, PAGE, SITES

pytestmark = [pytest.mark.slow, pytest.mark.essential]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Return a folder with the page's tables, and its plan with one more analysis, which needs output per site."""
    make_tables, plan, *_ = read_steps(PAGE.read_text(encoding="utf-8"))
    monkeypatch.chdir(tmp_path)
    exec(make_tables.code, {})
    Path(plan.name).write_text(plan.text + META_ANALYSIS, encoding="utf-8")
    return tmp_path


def add_federation(page):
    """Return the page followed by the set-up to which it links, and by its own commands for the nodes."""
    tutorial = (PAGE.parents[1] / "start" / "first-model.md").read_text(encoding="utf-8")
    set_up = tutorial.split("## 4. Start a hub and three nodes")[1].split("\n## ")[0]

    submit, approve = re.findall(r"```sh\n(.*)\n```", page)
    commands = [f"$ {submit}", *(f"{site}$ {approve}" for site in SITES)]
    return "\n".join([page, set_up.replace("sites/", "hospitals/"), "```console", *commands, "```"])


@pytest.mark.skipif(sys.platform == "win32", reason="the commands need a POSIX shell")
def test_page_runs_and_new_nodes_give_the_tables_of_the_rehearsal(tmp_path):
    page = tmp_path / PAGE.name
    page.write_text(add_federation(PAGE.read_text(encoding="utf-8")), encoding="utf-8")

    with open_page(page, tmp_path) as reader:
        reader.follow(through="ModelVariable")
        assert not reader.describe_differences()
        reader.follow()

    rehearsed = reader.folder / "rehearsal" / "answer"
    fetched = reader.folder / "runs" / "readmission-1" / "answer"
    for name in ("tables.xlsx", "tables.tex", "notes.csv", "figure.svg", "adjusted.svg", "methods.txt"):
        assert (rehearsed / name).exists() and (fetched / name).exists()
    for name in ("baseline.csv", "crude.csv", "adjusted.csv"):
        pd.testing.assert_frame_equal(pd.read_csv(fetched / name), pd.read_csv(rehearsed / name), rtol=1e-7)


def make_settings(folder, site, per_site_output):
    rows = binding.resolve_paths(binding.read({"source": f"csv:hospitals/{site}.csv"}), folder)

    allowed = {"submitters": ("*",), "data": ("rows",), "protocols": ("analysis",)}
    policy = Policy(**allowed, per_site_output=per_site_output, approval="manual")
    return NodeSettings({"rows": rows}, policy)


def test_one_owner_can_withhold_the_meta_analysis(folder, monkeypatch):
    monkeypatch.setenv("HANSA_HOME", str(folder / "homes" / "hub"))
    plan = hs.Plan.load("study.toml")

    async def scenario():
        parties = rename_parties(hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3), SITES)
        async with federation(folder / "homes", parties, start=[]) as fed:
            (fed.folder / "hub" / "address").write_text(str(fed.address))
            for site in SITES:
                fed.workers[site] = InlineWorkers(load_serialized)
                await fed.start_node(site, make_settings(folder, site, per_site_output=site != "west"))

            job = await asyncio.to_thread(lambda: hs.connect().submit(plan, "rows"))
            await fed.until(lambda: all(fed.nodes[site].runs.review(job.id) for site in SITES))
            reviews = {site: repr(review_run(fed.nodes[site].offers.pending()[0])) for site in SITES}
            for site in SITES:
                fed.nodes[site].offers.approve(job.id)

            result = await asyncio.to_thread(job.result, timeout=500, progress=False)
            return result.answer, reviews, fed.nodes["west"].budgets.ledger.queries.about("rows")

    answer, reviews, history = drive(scenario(), 600)
    simulated = hs.simulate(plan, progress=False).results["server"]

    assert all(f"{name} (" in reviews["west"] for name in plan.protocol.query.analyses)
    assert "gets none" in reviews["west"] and "this site's share on its own" in reviews["north"]
    assert count_queries(history) == len(plan.protocol.query.analyses)

    assert answer.tables["sites"].kind == "withheld"
    assert "at 1 of 3 sites, the policy's per_site_output" in answer.sentences[0]
    for analysis, column in (("baseline", "all"), ("crude", "odds_ratio"), ("adjusted", "odds_ratio")):
        assert answer.tables[analysis][column] == pytest.approx(simulated.tables[analysis][column], rel=1e-7)
