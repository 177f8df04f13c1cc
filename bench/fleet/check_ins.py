"""fleet/check_ins: check-ins per second of one gateway process, against an empty endpoint on the same HTTP server.

wrk sends the same requests to both: each has the next of 20,000 distinct tokens, over 32 persistent connections. The rates
are requests per second of the server's CPU time, so they do not depend on what else the machine does. The empty endpoint is
an aiohttp route that answers ``{}`` without reading the request.

A check-in either gets a task, from a round with a slot for everyone, or is told to wait, by a round with one slot.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from bench.figure import Disagreement, Figure, Figures, Size, Unavailable

_OUTCOMES: Final = {"task": 10**6, "full": 1}
"""The number of slots that leads to each outcome. The populations have these names."""
_SCRIPT: Final = """
local requests, index = {}, 0
function init(arguments)
  for token in io.lines(arguments[1]) do
    local headers = {["Authorization"] = "Bearer " .. token, ["Content-Type"] = "application/json"}
    requests[#requests + 1] = wrk.format("POST", nil, headers, '{"sdk":"typescript/0.9.0","eligible_from":{}}')
  end
end
function request()
  index = index % #requests + 1
  return requests[index]
end
"""


def measure(size: Size) -> Figures:
    """Measure each token algorithm with each outcome, alternating with the empty endpoint."""
    if shutil.which("wrk") is None or sys.platform != "linux":
        raise Unavailable("needs Linux, and the load generator wrk")

    from hansa.fleet.intake.folder import IntakeFolder
    from hansa.fleet.intake.program_side import DiskIntake

    with tempfile.TemporaryDirectory() as directory, contextlib.closing(IntakeFolder(Path(directory))) as folder:
        home = Path(directory)
        (home / "requests.lua").write_text(_SCRIPT)
        token_files = _issue_tokens(home, count=size.of(20_000, 50))

        programs = {outcome: DiskIntake(folder, outcome, 1) for outcome in _OUTCOMES}
        for outcome, slots in _OUTCOMES.items():
            programs[outcome].open_round(_make_round(outcome, slots))

        with _start_server("gateway", home) as gateway, _start_server("empty", home) as empty:
            for algorithm, tokens in token_files.items():
                for outcome, program in programs.items():
                    pairs = []
                    for _ in range(size.of(5, 1)):
                        program.wait_for_reports(1, 0, 1)  # renews the round's lease
                        pairs.append((_load(gateway, outcome, tokens), _load(empty, outcome, tokens)))

                    # The machine's speed drifts, so the figure is the pair with the median ratio.
                    pairs.sort(key=lambda pair: pair[0] / pair[1])
                    rate, reference = pairs[len(pairs) // 2]
                    name = f"fleet/check_ins/{algorithm.lower()}/{outcome}"
                    yield Figure(name, rate, "check-ins/s", "an empty endpoint", reference)

        for outcome in _OUTCOMES:
            counts = folder.read_counters(outcome)
            if counts.get(f"check_in:{outcome}", 0) < 0.9 * sum(counts.values()):
                raise Disagreement(f"the check-ins should have had the outcome {outcome!r}: {counts}")


def _issue_tokens(home: Path, count: int) -> dict[str, Path]:
    """Write the gateway's keys, and return a file of tokens for each algorithm."""
    from joserfc import jwt
    from joserfc.jwk import ECKey, OctKey, OKPKey

    secret = os.urandom(32).hex().encode()
    (home / "token-secret").write_bytes(secret)
    keys: dict[str, Any] = {"Ed25519": OKPKey.generate_key("Ed25519"), "ES256": ECKey.generate_key("P-256")}
    for algorithm, key in keys.items():
        (home / f"{algorithm}.pem").write_bytes(key.as_pem(private=False))

    files = {}
    for algorithm, key in {"HS256": OctKey.import_key(secret), **keys}.items():
        tokens = []
        for _ in range(count):
            claims = {"aud": list(_OUTCOMES), "sub": os.urandom(16).hex(), "exp": int(time.time()) + 3600}
            tokens.append(jwt.encode({"alg": algorithm}, claims, key, algorithms=[algorithm]))

        files[algorithm] = home / f"{algorithm}.tokens"
        files[algorithm].write_text("\n".join(tokens))
    return files


def _make_round(population: str, slots: int) -> Any:
    """Return a round whose task has the size of a real one."""
    import msgspec

    from hansa.core.party.intake import OpenRound
    from hansa.device import task as documents

    blob = documents.Blob("0" * 64, 400_000)
    tensor = documents.ExampleTensor("int64", (16,))
    graphs = documents.Graphs(blob, blob, documents.GraphInterface(32, tensor, tensor))
    model = documents.Model(population, 0, blob, graphs, documents.LocalTraining("sgd", (0.1,)))
    privacy = documents.Privacy(8.0, 1e-8, 10, 2, 800, has_independent_helper=True)
    task = documents.Task(1, population, 1, 3600.0, privacy, 2000, bytes(32), documents.Work(model, 1.0, (), 0.0))

    return OpenRound(
        population=population,
        round=1,
        task=msgspec.json.encode(task),
        signatures={"server": bytes(64), "helper": bytes(64)},
        size=model.size,
        seconds=3600.0,
        slots=slots,
        refill_seconds=3600.0,
        max_pending=1300,
    )


@contextlib.contextmanager
def _start_server(kind: str, home: Path) -> Iterator[tuple[int, int]]:
    """Yield the process ID and the port of a server that has started."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "bench.fleet.check_ins", kind, str(home), str(listener.fileno())]
        with subprocess.Popen(command, pass_fds=[listener.fileno()], stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout is not None
                if not process.stdout.readline():
                    raise Disagreement(f"the {kind} server has not started")
                yield process.pid, listener.getsockname()[1]
            finally:
                process.kill()


def _load(server: tuple[int, int], population: str, tokens: Path) -> float:
    """Send check-ins for a second, and return their number per second of the server's CPU time."""
    pid, port = server
    url = f"http://127.0.0.1:{port}/v1/populations/{population}/check-in"
    command = ["wrk", "-t1", "-c32", "-d1s", "-s", str(tokens.with_name("requests.lua")), url, "--", str(tokens)]

    before = _read_cpu_seconds(pid)
    output = subprocess.check_output(command, text=True)
    cpu_seconds = _read_cpu_seconds(pid) - before

    total = re.search(r"(\d+) requests in", output)
    if total is None or "Non-2xx" in output:
        raise Disagreement(f"some check-ins have failed: {output}")
    return int(total[1]) / cpu_seconds


def _read_cpu_seconds(pid: int) -> float:
    _, _, fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")
    user_ticks, system_ticks = fields.split()[11:13]
    return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")


async def _serve(kind: str, home: Path, listener: socket.socket) -> None:
    from aiohttp import web

    from hansa.deployment.machine.gateway_settings import GatewaySettings
    from hansa.deployment.process.logs import Log
    from hansa.fleet.gateway.server import serve_application, serve_devices

    async def answer(request: web.Request) -> web.Response:
        return web.Response(body=b"{}", content_type="application/json")

    settings = GatewaySettings(token_public_key_files=("Ed25519.pem", "ES256.pem"), requests_per_minute=10**6)
    application = web.Application()
    application.router.add_post("/v1/populations/{population}/check-in", answer)

    async with contextlib.AsyncExitStack() as stack:
        if kind == "gateway":
            await stack.enter_async_context(serve_devices(home, settings, listener, Log("gateway")))
        else:
            await stack.enter_async_context(serve_application(application, settings, listener))

        print("started", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    import uvloop

    uvloop.run(_serve(sys.argv[1], Path(sys.argv[2]), socket.socket(fileno=int(sys.argv[3]))))
