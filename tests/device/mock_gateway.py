"""A gateway on the loopback interface whose answers a test controls, and which opens the reports that it gets."""

import contextlib
import json
import threading
from collections import defaultdict
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from hansa.device import Backoff, Device
from hansa.device.graph_files import GraphFiles
from hansa.device.report import SEALED_SEED_BYTES, decode_sum, open_seed, sum_masks
from hansa.device.statistics import Mean
from hansa.device.task import Blob, Envelope, LocalTraining, Model, Work
from tests.device.documents import POPULATION, REPORT_KEY, RUN, TRUST, make_task, sign_model, sign_task
from tests.device.linear_model import X, Y, make_graphs

RETRY_AFTER = 7.0
CLIP_NORM = 10.0
LOSS = Mean("loss", 0.0, 100.0, "model")


class Request(NamedTuple):
    kind: str
    path: str
    headers: dict[str, str]
    body: bytes


class Answer(NamedTuple):
    """``missing`` bytes are announced, but never sent."""

    status: int
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()
    missing: int = 0


def make_error(status: int, code: str, retry_after: str = "") -> Answer:
    headers = (("Retry-After", retry_after),) if retry_after else ()
    return Answer(status, json.dumps({"code": code, "message": "as the test wishes"}).encode(), headers)


class MockGateway:
    def __init__(self) -> None:
        self.url = ""
        self.task: Envelope | None = None
        self.model: Envelope | None = None
        self.blobs: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.faults = defaultdict[str, list[Answer]](list)  # the next answers, by the kind of request
        self.retry_after = RETRY_AFTER

    def publish(
        self, round: int = 0, parameters: Any = (0, 0), run: str = RUN, graphs: GraphFiles | None = None, **changes: Any
    ) -> Model:
        graphs = graphs or make_graphs()
        contents = [np.array(parameters, "<f4").tobytes(), graphs.training, graphs.inference]
        self.blobs |= {Blob.of(content).sha256: content for content in contents}

        model = Model(POPULATION, round, Blob.of(contents[0]), graphs.describe(), LocalTraining("sgd", (0.1,)))
        model = msgspec.structs.replace(model, **changes)
        self.model = sign_model(model, run)
        return model

    def offer(self, round: int = 1, work: Work | None = None, run: str = RUN, **changes: Any) -> None:
        work = work or Work(self.publish(round - 1, run=run), CLIP_NORM, (LOSS,), 0.5)
        self.task = sign_task(make_task(work, round=round, **changes), run)

    def list_requests(self, kind: str) -> list[Request]:
        return [request for request in self.requests if request.kind == kind]

    def open_last_report(self) -> np.ndarray:
        return self.open_report(self.list_requests("tasks")[-1])

    def open_report(self, upload: Request) -> np.ndarray:
        """Return the vector of an upload, as the helper and the server together would find it."""
        *_, digest, _, report_id = upload.path.split("/")
        seed = open_seed(REPORT_KEY, bytes.fromhex(digest), bytes.fromhex(report_id), upload.body[:SEALED_SEED_BYTES])
        masked = np.frombuffer(upload.body[SEALED_SEED_BYTES:], "<u4")
        return decode_sum(masked - sum_masks([seed], masked.size), summands=150)

    def make_device(self, state: Path, **changes: Any) -> Device:
        arguments = {
            "gateway": self.url,
            "population": POPULATION,
            "federation_key": TRUST.federation_key.hex(),
            "helper_key": TRUST.helper_key.hex(),
            "token": lambda: "a-token",
            "state": state,
            "examples": lambda interface: (X, Y),
            "backoff": Backoff(attempts=3, first_seconds=1e-4),
        }
        return Device(**arguments | changes)

    def answer(self, request: Request) -> Answer:
        self.requests.append(request)
        if self.faults[request.kind]:
            return self.faults[request.kind].pop(0)

        if request.kind == "check-in":
            content = {"status": "task", "task": self.task} if self.task else {"status": "wait", "reason": "no_round"}
            return Answer(200, msgspec.json.encode({**content, "retry_after": self.retry_after}))
        if request.kind == "model":
            return Answer(200, msgspec.json.encode(self.model)) if self.model else make_error(404, "no_model")
        if request.kind == "blobs":
            start = int(request.headers.get("Range", "bytes=0-")[len("bytes=") : -1])
            return Answer(206 if start else 200, self.blobs[request.path.rpartition("/")[2]][start:])
        return Answer(200, b'{"status": "accepted"}')


@contextlib.contextmanager
def serve(tls: Any = None) -> Iterator[MockGateway]:
    gateway = MockGateway()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            parts = self.path.partition("?")[0].split("/")
            kind = parts[4] if parts[2] == "populations" else parts[2]
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            answer = gateway.answer(Request(kind, self.path, dict(self.headers), body))

            self.send_response(answer.status)
            for name, value in (*answer.headers, ("Content-Length", str(len(answer.body) + answer.missing))):
                self.send_header(name, value)
            self.end_headers()
            with contextlib.suppress(ConnectionError):
                self.wfile.write(answer.body)

        do_POST = do_PUT = do_GET  # noqa: N815

        def log_message(self, *arguments: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        gateway.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"

        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.005})
        thread.start()
        try:
            yield gateway
        finally:
            server.shutdown()
            thread.join()
