"""Nodes with a new policy embed their images and texts once their owners have approved, and disclose none of them."""

import asyncio
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from hansa.core.embedding_progress import report_progress, watch_progress
from hansa.data.site.binding import Binding
from hansa.deployment.guard import offers
from hansa.deployment.machine.granting import _parse_binding
from hansa.deployment.node import owner_socket
from hansa.deployment.operations import load_process
from hansa.deployment.outputs import own_comparison
from hansa.deployment.outputs.download import download
from hansa.deployment.wire import api, packets
from hansa.deployment.worker import serve
from hansa.deployment.worker.inline import InlineWorkers
from hansa.remote import evaluation_plan
from tests.data.embedded_sites import PRIVACY, SECRET, SITES, install_backbones, list_leaks, make_plan, write_site
from tests.deployment.approved_runs import POLICY
from tests.deployment.federation import drive
from tests.deployment.reviewed_runs import approve, require_completion, submit, wait_for_reviews
from tests.deployment.table_sites import fetch_run, start_sites

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

BOTH = {"source": "sites/*.csv", "embeddings": {"path": "eye", "note": "ear"}}


@pytest.fixture(autouse=True)
def encoder(tmp_path, monkeypatch):
    return install_backbones(tmp_path, monkeypatch)


def bind_sites(suffix="", **sizes):
    for site in SITES:
        write_site(site, **sizes)
    return {site: _parse_binding(f"rows=sites/{site}{suffix}")[1] for site in SITES}


@pytest.mark.grid(cover=["privacy", "suffix"])
@pytest.mark.parametrize("privacy", ["", PRIVACY])
@pytest.mark.parametrize(("suffix", "choices"), [("", {}), (".csv", BOTH)])
def test_training_comparison_and_evaluation(tmp_path, encoder, privacy, suffix, choices):
    bindings = bind_sites(suffix, people=120, images_each=1 if suffix else 2)
    min(Path("sites/north").rglob("*.png")).write_bytes(b"no image")
    plan = make_plan(privacy, f"embed_whole = {str(bool(suffix)).lower()}", **choices)

    async def scenario():
        async with start_sites(tmp_path, bindings, policy=POLICY) as fed:
            north = fed.nodes["north"]
            run = await submit(fed, plan)
            await wait_for_reviews(fed, run)
            assert not encoder.seen
            assert north.runs.review(run).people == (0 if suffix else 120)
            assert "path[" not in repr(north.offers.pending())

            await approve(fed, run)
            await require_completion(fed, run)
            assert f"{SECRET}-000" in " ".join(north.runs.review(run).warnings)
            await fetch_run(fed, run, tmp_path / "fetched")

            home = fed.folder / "north"
            await fed.until(lambda: north.runs.is_completed(run))
            async with owner_socket.listening(home, north, north.log):
                await asyncio.to_thread(download, home, north.credentials, run, tmp_path / "own", print)
                assert await asyncio.to_thread(own_comparison.add_comparison, home, run, tmp_path / "own", print)

            model = evaluation_plan.read_finished_model(tmp_path / "fetched")
            scoring = evaluation_plan.attach_model(evaluation_plan.make_plan(model, rows="all"), model, tmp_path)
            run = await submit(fed, scoring)
            await approve(fed, run)
            await require_completion(fed, run)

    drive(scenario())
    assert list_leaks("homes/hub") + list_leaks("fetched") + list_leaks("own") == []
    assert "path[" not in Path("fetched/report.html").read_text()

    new = write_site("east", root="new")
    fetched = hs.read_model("fetched/model.safetensors")
    assert np.mean(fetched.predict(f"new/east{suffix}") == new.label) >= 0.9
    if not privacy:
        np.testing.assert_allclose(fetched.params.flat, hs.simulate(plan).params.flat, atol=1e-3)


@pytest.mark.parametrize("suffix", ["/", ".csv?drop=note"])
def test_a_changed_image_voids_the_approval_and_a_run_resumes(tmp_path, suffix):
    bindings = bind_sites(suffix)
    plan = make_plan()
    plan = replace(plan, protocol=replace(plan.protocol, rounds=12))
    first, second, *_ = sorted(Path("sites/north").rglob("*.png"))

    async def scenario():
        async with start_sites(tmp_path, bindings, policy=POLICY) as fed:
            north = fed.nodes["north"]
            run = await submit(fed, plan)
            await wait_for_reviews(fed, run)

            first.write_bytes(second.read_bytes())
            await approve(fed, run)
            await fed.until(lambda: north.runs.state(run) == "pending" and north.runs.review(run))
            north.offers.approve(run)

            while len(await fed.events(run, "round")) < 2:  # noqa: ASYNC110 - the hub is polled
                await asyncio.sleep(0.01)
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert (await fed.end(run)).status == "stopped"
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.until(lambda: all(node.runs.state(run) == "pending" for node in fed.nodes.values()))
            await approve(fed, run)
            await require_completion(fed, run)

    drive(scenario())


def test_the_submitter_sees_the_progress_only_after_the_approval(tmp_path, monkeypatch):
    bindings = bind_sites("/")
    measure = InlineWorkers.measure

    async def measure_slowly(self, data):
        percents = []
        with watch_progress(percents.append):
            measured = await measure(self, data)
        for percent in percents:
            report_progress(percent / 100)
            await asyncio.sleep(0.01)
        return measured

    monkeypatch.setattr(InlineWorkers, "measure", measure_slowly)
    monkeypatch.setattr(offers, "READING_NOTICE", 0.001)

    async def scenario():
        async with start_sites(tmp_path, bindings, policy=POLICY) as fed:
            run = await submit(fed, make_plan())
            await wait_for_reviews(fed, run)
            before = [event.text for event in await fed.events(run, "answer")]

            await approve(fed, run)
            await require_completion(fed, run)
            return before, [event.text for event in await fed.events(run, "answer")]

    before, after = drive(scenario())
    assert not any("loading" in text for text in before)
    percents = [int(percent) for percent in re.findall(r"north is busy .*embedding: (\d+)%", "\n".join(after))]
    assert percents and percents == sorted(set(percents) & set(range(0, 100, 10)))


def test_the_doctor_reads_a_bare_folder():
    pytest.importorskip("torch")
    result = load_process._load(bind_sites("/")["north"].plain(), is_node=True)
    assert not result.failed, result.text


def test_other_data_is_refused_before_approval(tmp_path):
    async def scenario():
        async with start_sites(tmp_path, dict.fromkeys(SITES, Binding("sklearn:iris")), policy=POLICY) as fed:
            return await fed.end(await submit(fed, make_plan()))

    assert "need a table or a folder of classes" in drive(scenario()).cause


def test_only_a_worker_that_embeds_holds_off_deadlines_while_it_loads(monkeypatch):
    monkeypatch.setattr(packets, "COMPUTING_INTERVAL", 0.001)
    monkeypatch.setattr(serve.pipe, "write", asyncio.Queue.put_nowait)

    async def scenario():
        reports = asyncio.Queue()
        await serve._report_embedding(SimpleNamespace(plan="seed = 0"), reports)
        assert reports.empty()

        task = asyncio.create_task(serve._report_embedding(SimpleNamespace(plan=make_plan().to_toml()), reports))
        assert [(await reports.get()).seconds for _ in range(2)] == [0.001, 0.002]
        task.cancel()

    drive(scenario())
