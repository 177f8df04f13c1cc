"""console/page and console/round: rendering a long run, and the overhead of 100 live viewers."""

from __future__ import annotations

import asyncio
import http.client
import json
import os
import random
import selectors
import socket
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median
from typing import Any, Final

import msgspec

from bench.federation import Process, federation
from bench.figure import Figure, Size

SMALL: Final = 250
"""Model size in float32 values."""


def measure_page(size: Size) -> Iterator[Figure]:
    """Measure the CPU time and size of a long run's first page."""
    from hansa.artifacts.saved_run import IncrementalReader
    from hansa.console.feed import Feed
    from hansa.console.runs.run_page import render_run

    rounds = size.of(10_000, 50)
    parties = size.of(1_000, 10)
    with tempfile.TemporaryDirectory() as directory:
        folder = _write_run(
            Path(directory), (_make_record(number, parties if number % 500 == 0 else 0) for number in range(rounds))
        )
        start = time.process_time()
        for line in (folder / "metrics.jsonl").read_bytes().splitlines():
            msgspec.json.decode(line)

        bare = time.process_time() - start
        start = time.process_time()
        snapshot = Feed(IncrementalReader(folder), time.monotonic).refresh()
        content = render_run("", snapshot, "").encode()
        seconds = time.process_time() - start

    yield Figure("console/page", seconds, "s", "parsing the records", bare)
    yield Figure("console/page/size", len(content) / 1e3, "kB", "target", 300.0)


def measure_viewers(size: Size) -> Iterator[Figure]:
    """Measure a federation's round time with live viewers, and the console's CPU use."""
    count = size.of(100, 3)
    nodes = size.of(10, 2)
    rounds = size.of(120, 10)
    warm = size.of(40, 2)

    async def run() -> tuple[dict[bool, list[float]], dict[bool, list[float]]]:
        seconds: dict[bool, list[float]] = {True: [], False: []}
        cores: dict[bool, list[float]] = {True: [], False: []}
        with tempfile.TemporaryDirectory(prefix="hansa-bench-", ignore_cleanup_errors=True) as directory:
            async with federation(Path(directory)) as deployed:
                await deployed.start_nodes(nodes)
                console = Process(deployed.folder, "console", str(deployed.folder), deployed.address)
                deployed.processes.append(console)

                browsers = Browsers((await console.read_json())["link"])
                for _ in range(size.of(4, 1)):
                    for viewing in (True, False):
                        start = time.monotonic()
                        before = 0.0

                        def open_pages(name: str, viewing: bool = viewing) -> None:
                            nonlocal start, before
                            browsers.follow(name, count if viewing else 0)
                            start, before = time.monotonic(), _cpu_seconds(console.pid)

                        seconds[viewing] += (await deployed.time_rounds(SMALL, rounds, nodes, open_pages))[warm:]
                        cores[viewing].append((_cpu_seconds(console.pid) - before) / (time.monotonic() - start))
                        browsers.close()

        return seconds, cores

    seconds, cores = asyncio.run(run())
    with_viewers, without = (median(seconds[viewing]) * 1e3 for viewing in (True, False))
    yield Figure("console/round", with_viewers, "ms", "no viewer", without)
    yield Figure("console/round/viewers", median(cores[True]), "cores", "3 % of two cores", 0.06)


class Browsers:
    """Simulated browsers that consume a run's event stream.

    Args:
        link: a login link.
    """

    def __init__(self, link: str) -> None:
        address, _, secret = link.partition("/login#")
        self._host = address.removeprefix("http://")
        connection = http.client.HTTPConnection(self._host, timeout=60)
        connection.request("POST", "/login", secret, {"Origin": address})
        answer = connection.getresponse()
        answer.read()
        connection.close()
        self._cookie = (answer.getheader("Set-Cookie") or "").partition(";")[0]
        self._opened: list[socket.socket] = []
        self._reading = threading.Thread()

    def follow(self, run: str, count: int) -> None:
        """Open ``count`` event streams for a run."""
        host, _, port = self._host.rpartition(":")
        request = f"GET /runs/{run}/events HTTP/1.1\r\nHost: {self._host}\r\nCookie: {self._cookie}\r\n\r\n".encode()
        for _ in range(count):
            self._opened.append(socket.create_connection((host, int(port)), timeout=60))
            self._opened[-1].sendall(request)

        self._reading = threading.Thread(target=self._read, args=(list(self._opened),))
        self._reading.start()

    def close(self) -> None:
        """Close all streams."""
        for stream in self._opened:
            stream.shutdown(socket.SHUT_RDWR)

        self._reading.join()
        for stream in self._opened:
            stream.close()

        self._opened = []

    @staticmethod
    def _read(streams: list[socket.socket]) -> None:
        with selectors.DefaultSelector() as ready:
            for stream in streams:
                ready.register(stream, selectors.EVENT_READ)
            while ready.get_map():
                for key, _ in ready.select():
                    if not key.fileobj.recv(1 << 20):  # type: ignore[union-attr]
                        ready.unregister(key.fileobj)


def _cpu_seconds(process: int) -> float:
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _make_record(number: int, parties: int) -> dict[str, Any]:
    rng = random.Random(number)
    party_metrics = {f"party-{index}": {"accuracy": rng.random(), "examples": 50.0} for index in range(parties)}
    invited = {f"party-{rng.randrange(1000)}": "" for _ in range(100)}
    metrics = {name: rng.random() for name in ("test_accuracy", "test_loss", "train_loss", "contributors")}

    return {
        "round": number,
        "metrics": metrics,
        "parties": party_metrics,
        "note": "",
        "time": 0.0,
        "seconds": 0.1,
        "pace": {
            "phases": {"fit": rng.random(), "evaluate": 0.01},
            "answers": {f"party-{index}": 0.1 for index in range(10)},
        },
        "invited": invited,
        "verdicts": {},
        "credits": {},
    }


def _write_run(directory: Path, records: Any) -> Path:
    folder = directory / "run"
    folder.mkdir()
    status: Mapping[str, Any] = {"status": "running", "name": "long", "rounds": None}
    (folder / "status.json").write_text(json.dumps(status))
    with (folder / "metrics.jsonl").open("w") as file:
        file.writelines(json.dumps(record) + "\n" for record in records)

    return folder
