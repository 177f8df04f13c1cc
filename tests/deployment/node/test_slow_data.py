"""A node that is still loading its data is waited for, until its owner's timeout."""

import pytest

from hansa.deployment.guard import offers
from hansa.deployment.machine.settings import NodeLimits
from tests.deployment.federation import TWO, drive, federation
from tests.deployment.hub.runs import FEDAVG, get_answers, get_record
from tests.deployment.node.slow_data import delay_loading


@pytest.mark.slow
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
        async with federation(tmp_path, TWO, limits=NodeLimits(data_load_timeout=0.01)) as fed:
            assert "cannot be used" in (await fed.end(await fed.submit(FEDAVG))).cause

    drive(scenario())
