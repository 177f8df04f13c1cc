"""A gateway's HTTP server in a thread of the test, which plays both the devices and the run's program."""

import asyncio
import contextlib
import http.client
import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

from hansa.core.party.intake import OpenRound
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.process.address import Address
from hansa.deployment.process.listeners import bound
from hansa.deployment.process.logs import Log
from hansa.fleet.gateway.server import serve_devices
from hansa.fleet.gateway.tokens import issue_token
from hansa.fleet.intake.folder import IntakeFolder
from hansa.fleet.intake.program_side import DiskIntake
from tests.fleet.intake.rounds import POPULATION, make_model, make_round, make_vector, release

SECRET = b"0123456789abcdef" * 4
RUN = "run-1"


class Answer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def outcome(self) -> tuple[int, str]:
        """The status, with the error's code, the reason for waiting, or the body's status."""
        return self.status, self.json.get("code") or self.json.get("reason") or self.json["status"]


def authorize(subject: str, population: str = POPULATION) -> dict[str, str]:
    return {"Authorization": f"Bearer {issue_token(SECRET, population, subject, 600)}"}


def make_body(index: int) -> bytes:
    return bytes([index]) * 80 + make_vector(index).tobytes()


def make_id(index: int) -> bytes:
    return bytes([index]) * 16


def get_report_path(opened: OpenRound, index: int) -> str:
    return f"/v1/tasks/{sha256(opened.task).hexdigest()}/reports/{make_id(index).hex()}"


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@dataclass
class Gateway:
    home: Path
    port: int
    folder: IntakeFolder
    intake: DiskIntake

    def request(self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None) -> Answer:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            connection.request(method, path, body, dict(headers or {}))
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read())

    def check_in(self, subject: str, eligible_from: Mapping[str, int] | None = None) -> Answer:
        body = json.dumps({"sdk": "test/1", "eligible_from": eligible_from or {}})
        return self.request("POST", f"/v1/populations/{POPULATION}/check-in", body, authorize(subject))

    def upload(self, opened: OpenRound, index: int, body: Any = None, subject: str = "") -> Answer:
        body = make_body(index) if body is None else body
        return self.request("PUT", get_report_path(opened, index), body, authorize(subject or f"device-{index}"))

    def open_round(self, round: int = 1, **changes: object) -> OpenRound:
        """Publish a model and open a round, and wait until the server knows both. The probe counts as a rejected report."""
        model, parameters = make_model(round - 1)
        release(self.folder, RUN, model, [parameters])
        opened = make_round(round, **changes)
        self.intake.open_round(opened)
        wait_until(lambda: self.request("PUT", get_report_path(opened, 0)).status == 401)
        return opened


@contextlib.contextmanager
def run_gateway(home: Path, **settings: Any) -> Iterator[Gateway]:
    (home / "token-secret").write_bytes(SECRET)
    listener = bound(Address("127.0.0.1", 0))
    port = listener.getsockname()[1]
    started: Future[Callable[[], object]] = Future()

    async def serve() -> None:
        loop = asyncio.get_running_loop()
        stop = asyncio.Event()
        try:
            async with serve_devices(home, GatewaySettings(**settings), listener, Log("gateway")):
                started.set_result(lambda: loop.call_soon_threadsafe(stop.set))
                await stop.wait()
        except Exception as error:
            started.set_exception(error)

    thread = threading.Thread(target=lambda: uvloop.run(serve()))
    thread.start()
    stop_server = started.result(30)
    try:
        with contextlib.closing(IntakeFolder(home)) as folder:
            yield Gateway(home, port, folder, DiskIntake(folder, RUN, 1))
    finally:
        stop_server()
        thread.join()
