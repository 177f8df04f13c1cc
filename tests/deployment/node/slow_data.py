"""Delays the loading of a node's data."""

import asyncio

from hansa.deployment.worker.inline import InlineWorkers


def delay_loading(monkeypatch):
    loaded, measure = asyncio.Event(), InlineWorkers.measure

    async def measure_later(self, data):
        await loaded.wait()
        return await measure(self, data)

    monkeypatch.setattr(InlineWorkers, "measure", measure_later)
    return loaded
