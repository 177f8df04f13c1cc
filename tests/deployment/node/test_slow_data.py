"""A node that is still loading its data is waited for, until its owner's timeout."""

import asyncio

from hansa.deployment.guard import offers
from hansa.deployment.machine.settings import NodeLimits
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import TWO, drive, federation
from tests.deployment.hub.test_runs import FEDAVG, get_answers, get_record


def delay_loading(monkeypatch):
    loaded, measure = asyncio.Event(), InlineWorkers.measure

    async def measure_later(self, data):
        await loaded.wait()
        return await measure(self, data)

    monkeypatch.setattr(InlineWorkers, "measure", measure_later)
    return loaded


def test_hub_waits_beyond_its_join_window(tmp_path, monkeypatch):
    monkeypatch.setattr(offers, "READING_NOTICE", 0.01)

    async def scenario():
        loaded = delay_loading(monkeypatch)
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(FEDAVG)
            await fed.until(lambda: get_answers(fed, run).count("pending") == 2, "both say that they are loading")
            fed.hub.runs.joining._decide(run)
            assert get_record(fed, run).status == "joining"
            loaded.set()
            assert (await fed.end(run)).status == "completed"

    drive(scenario())


def test_owner_limits_the_time_for_loading(tmp_path, monkeypatch):
    async def scenario():
        delay_loading(monkeypatch)
        async with federation(tmp_path, TWO, limits=NodeLimits(reading=0.01)) as fed:
            assert "cannot be used" in (await fed.end(await fed.submit(FEDAVG))).cause

    drive(scenario())
