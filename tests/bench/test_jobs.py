"""The benchmarks of whole jobs, and the relay that delays their connections."""

import asyncio
import time
from contextlib import closing

import pytest

from bench.__main__ import SUITES
from bench.figure import LABELS, Size, Unavailable
from bench.jobs import trees
from bench.jobs.relay import start_relay
from bench.public_data import DATA_VARIABLE

pytestmark = pytest.mark.slow


def test_relay_delivers_every_byte_no_sooner_than_the_round_trip():
    payload = bytes(range(256)) * 1000

    async def echo(reader, writer):
        with closing(writer):
            writer.write(await reader.readexactly(len(payload)))

    def get_port(server):
        return server.sockets[0].getsockname()[1]

    async def exchange():
        async with (
            await asyncio.start_server(echo, "127.0.0.1", 0) as server,
            await start_relay(0, get_port(server), 0.05) as relay,
        ):
            reader, writer = await asyncio.open_connection("127.0.0.1", get_port(relay))
            with closing(writer):
                start = time.monotonic()
                writer.write(payload)
                return await reader.read(), time.monotonic() - start

    answer, seconds = asyncio.run(exchange())
    assert answer == payload
    assert seconds >= 0.05


def test_trees_are_unavailable_without_their_table(monkeypatch, tmp_path):
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    with pytest.raises(Unavailable, match=DATA_VARIABLE), trees._write_sites():
        pass


# A benchmark gates no release, so only one suite of this folder is fixed.
@pytest.mark.grid(keep=["jobs/sites-2"])
@pytest.mark.parametrize(("suite", "count"), [("jobs/sites", 2), ("jobs/hub", 2), ("jobs/secureboost/rows", 5)])
def test_default_job_gives_labelled_figures(suite, count):
    figures = list(SUITES[suite](Size(quick=True)))
    assert len(figures) == count
    assert all(figure.name in LABELS and figure.ratio > 0 for figure in figures)
