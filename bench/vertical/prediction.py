"""deployment/prediction: request latency of a vertical prediction service between two nodes.

Latency is measured at the guest's owner. The baseline, interleaved with it, is an HTTPS POST between two processes,
without a client certificate, a disk or a model. Like a request to the service, each call opens a connection. One figure
compares with a connection that stays open.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import http.server
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.deployment.rawtls import make_context, write_identity
from bench.federation import DATA, ROOT, Federation, federation
from bench.figure import Figure, Figures, Size, Unavailable
from hansa.deployment import predict
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.vertical import PredictionService, SecureBoost

_BYTES: Final = 96
"""The size of a request and of a response for one row."""


def measure(size: Size) -> Figures:
    """Time requests for one row and for 100 of the guest's table, and for an applicant whom it lacks."""
    return asyncio.run(_measure_service(size.of(2000, 101), size.of(100, 5)))


async def _measure_service(rows: int, requests: int) -> Figures:
    with tempfile.TemporaryDirectory(prefix="hansa-bench-", ignore_cleanup_errors=True) as home:
        folder = Path(home)
        sources = []
        x = np.random.default_rng(0).normal(size=(rows, 20))
        for index, features in enumerate((x[:, :10], x[:, 10:])):
            header = ",".join(f"c{column}" for column in range(10))
            path = folder / f"table-{index}.csv"
            lines = [
                f"{row},{int(x[row].sum() > 0)},{','.join(map('{:.4f}'.format, values))}"
                for row, values in enumerate(features)
            ]
            if not index:  # the guest does not know the last customer
                lines.pop()
            path.write_text("\n".join([f"customer,y,{header}", *lines]))
            sources.append(f"csv:{path}?ids=customer&" + ("drop=y" if index else "target=y"))

        async with federation(folder) as deployed:
            await deployed.start_nodes(2, sources)
            run = await _start_service(deployed, requests)
            with _echo(folder) as baselines:
                return await asyncio.to_thread(_time_requests, folder / "node-0", run, requests, rows - 1, baselines)


async def _start_service(deployed: Federation, requests: int) -> str:
    """Train 30 trees, start their prediction service, and return its run ID."""
    trees = hs.learners.GradientBoosting(rounds=30, max_depth=3, max_bins=64, validation_fraction=0.0)
    model = hs.Plan(SecureBoost(trees=trees, scheme="okamoto-uchiyama", security_level="toy"), name="model")
    service = hs.Plan(PredictionService(max_rows_per_day=1_000_000), inputs={"model": "run:model"})
    roles = {role: api.RolePlacement((f"node-{index}",)) for index, role in enumerate(("guest", "host"))}
    async with hub_client.calling(deployed.credentials) as operator:
        for plan in (model, service):
            submission = api.Submit(plan.to_toml(), data=DATA, seconds=600.0, roles=roles)
            run = (await operator.ask(submission, api.Submitted)).run
            async for event in operator.events(run):
                if plan is service and event.kind == "round":  # PSI has finished
                    return run
            (view,) = (await operator.ask(api.ListRuns(begins=run), api.RunList)).runs
            if view.status != "completed":
                raise Unavailable(f"the run {view.status}: {view.cause}")

    raise Unavailable("the service ended by itself")


def _time_requests(
    home: Path, run: str, requests: int, applicant: int, baselines: dict[str, Callable[[], Any]]
) -> Figures:
    """Time requests, interleaved with the baselines."""

    def request(ids: Iterable[int], rows: list[dict[str, float]] | None = None) -> None:
        answer = predict(home, run, list(map(str, ids)), rows=rows)
        if answer.problem:
            raise Unavailable(answer.problem)

    row = {f"c{column}": 0.1 * column for column in range(10)}
    calls: dict[str, Callable[[], Any]] = {
        "one": lambda: request([0]),
        "hundred": lambda: request(range(100)),
        "applicant": lambda: request([applicant], [row]),
        **baselines,
    }
    seconds: dict[str, list[float]] = {name: [] for name in calls}
    for number in range(requests + 5):
        for name, call in calls.items():
            start = time.perf_counter()
            call()
            if number >= 5:
                seconds[name].append(time.perf_counter() - start)

    ms = {name: median(times) * 1e3 for name, times in seconds.items()}
    name = "deployment/prediction"
    return [
        Figure(name, ms["one"], "ms", "HTTPS call", ms["new"]),
        Figure(f"{name}/hundred", ms["hundred"], "ms", "HTTPS call", ms["new"]),
        Figure(f"{name}/applicant", ms["applicant"], "ms", "HTTPS call", ms["new"]),
        Figure(f"{name}/applicant_open", ms["applicant"], "ms", "HTTPS call on an open connection", ms["open"]),
    ]


@contextlib.contextmanager
def _echo(folder: Path) -> Iterator[dict[str, Callable[[], Any]]]:
    """Start an HTTPS echo process, and yield the functions that call it on a ``new`` and on an ``open`` connection."""
    write_identity(folder)
    context = make_context(folder, ssl.PROTOCOL_TLS_CLIENT)
    command = [sys.executable, "-m", "bench.vertical.prediction", str(folder)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT) as process:
        try:
            assert process.stdout is not None
            port = int(process.stdout.readline())

            def connect() -> contextlib.closing[http.client.HTTPSConnection]:
                return contextlib.closing(http.client.HTTPSConnection("localhost", port, context=context))

            def call_anew() -> None:
                with connect() as connection:
                    _post(connection)

            with connect() as kept:
                yield {"new": call_anew, "open": lambda: _post(kept)}
        finally:
            process.kill()


def _post(connection: http.client.HTTPSConnection) -> None:
    connection.request("POST", "/", bytes(_BYTES))
    connection.getresponse().read()


class _EchoHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(_BYTES)
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def _serve_echo(folder: Path) -> None:
    """Serve HTTPS echo until killed."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _EchoHandler)

    # Connections inherit this, so that not even their handshake waits for a delayed acknowledgement.
    server.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    context = make_context(folder, ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_NONE  # a client certificate would make the baseline slower than a plain call
    server.socket = context.wrap_socket(server.socket, server_side=True)
    print(server.server_port, flush=True)
    server.serve_forever()


if __name__ == "__main__":
    _serve_echo(Path(sys.argv[1]))
