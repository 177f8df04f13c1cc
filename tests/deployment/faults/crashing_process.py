"""Run a hub or a node in a process that sends itself SIGKILL at a given crash point.

Usage: ``python -m tests.deployment.faults.crashing_process {hub HOME PORT | node HOME NAME} [POINT NUMBER]``. POINT
is ``before`` or ``after`` (a commit), or ``reads`` or ``writes`` (a link packet). The process prints ``up`` once it
is ready.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TextIO

from hansa.deployment.hub import run_supervision
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.service import serving
from hansa.deployment.node import node as nodes
from hansa.deployment.node.node import Node
from hansa.deployment.process import signals
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log, write_logs
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.store import Database
from hansa.deployment.transport import link as links
from hansa.deployment.worker.process import Workers
from hansa.errors import HansaError
from tests.deployment.faults.homes import Homes


def write_line(text: str, stream: TextIO) -> None:
    stream.write(text + "\n")
    stream.flush()


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def install_crash_point(point: str, number: int) -> None:
    """Patch this process to die at its ``number``-th commit or packet."""
    count = 0

    def due() -> bool:
        nonlocal count
        count += 1
        return count == number

    if point in ("before", "after"):
        commit = Database.commit

        def counting_commit(self: Database) -> None:
            last = self._open and due()
            if last and point == "before":
                die()
            commit(self)
            if last:
                die()

        Database.commit = counting_commit  # type: ignore[method-assign]
    elif point in ("reads", "writes"):
        serve = links.Link.serve

        async def crashing_serve(
            self: links.Link, read: links.Read, write: links.Write, received: Any, **options: int
        ) -> str:
            async def reading() -> bytes | None:
                packet = await read()
                if point == "reads" and due():
                    die()
                return packet

            async def writing(packet: bytes) -> None:
                await write(packet)
                if point == "writes" and due():
                    die()

            return await serve(self, reading, writing, received, **options)

        links.Link.serve = crashing_serve  # type: ignore[method-assign]


async def run_hub(homes: Homes, port: int) -> None:
    pause_timeout = float(os.environ.get("LOST_AFTER", "600"))
    settings = homes.hub_settings(connections_per_minute=100_000, pause_timeout=pause_timeout)
    machine = Hub(homes.hub, settings, Workers(), Log("hub"), Metrics())
    await machine.start()
    try:
        async with serving(machine, Address(homes.address.host, port)):
            write_line("up", sys.stdout)

            async def work() -> None:
                raise await machine.disk_failure()

            await signals.run_until_signal(work, lambda _: machine.drain(), within=5.0, log=machine.log)
    finally:
        await machine.close()


async def run_node(homes: Homes, name: str) -> None:
    clock_offset = float(os.environ.get("CLOCK", "0"))
    machine = Node(
        homes.node(name), homes.node_settings(name), Workers(), Log(name), Metrics(), lambda: time.time() + clock_offset
    )
    await machine.start()

    async def announce() -> None:
        await machine.connected.wait()
        write_line("up", sys.stdout)

    announcer = asyncio.ensure_future(announce())

    async def work() -> None:
        ends: list[Awaitable[Any]] = [machine.run(), machine.disk_failure()]
        tasks = [asyncio.ensure_future(end) for end in ends]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                result = task.result()
                if isinstance(result, HansaError):
                    raise result
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def drain(_: str) -> None:
        return None

    try:
        await signals.run_until_signal(work, drain, within=5.0, log=machine.log)
    finally:
        announcer.cancel()
        await machine.close()


def main(arguments: list[str]) -> int:
    kind, home, which, *fault = arguments
    folder = Path(home)
    homes = Homes(folder, Address(os.environ.get("HOST", "127.0.0.1"), 0), os.environ["NAMES"].split())
    for module, name, value in ((nodes, "MAX_BACKOFF", "0.5"), (run_supervision, "LOST_AFTER", "600")):
        vars(module)[name] = float(os.environ.get(name, value))
    if fault:
        install_crash_point(fault[0], int(fault[1]))
    serve: Callable[[], Any] = (
        (lambda: run_hub(homes, int(which))) if kind == "hub" else (lambda: run_node(homes, which))
    )
    with write_logs(level="info"):
        try:
            asyncio.run(serve())
        except HansaError as error:
            write_line(f"hansa: {error}", sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
