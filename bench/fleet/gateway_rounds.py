"""fleet/rounds: the CPU time and the memory of a gateway and its helper, under 100,000 virtual devices.

A hub, a helper and a gateway run as the ordinary commands, on a plan with the default DP. Virtual devices check in over HTTP,
with a new connection for each request, and upload masked zeros. Each reports once, so that rounds of 1,000 reports of 100,000
parameters go on until all devices have been seen. They download no model, which is a CDN's work.

The CPU time is that of all processes of both nodes, from the end of the first round. The baseline does only what no design
can avoid: the same HTTP server reads as many uploads and discards them, and a loop opens the accepted reports' seeds and expands
their masks. The uploads include the late ones that over-selection causes, but the baseline has no check-ins. Its senders compute
each report as the devices do, because a server takes less time per request if the requests arrive faster.

``fleet/proofs`` runs the same rounds with and without ``verify_norms``, on fewer devices, because these compute real proofs.

All times are per accepted report.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np

from bench.figure import Disagreement, Figure, Figures, Size
from bench.memory import children, read_cpu_time, read_memory, require_proc

if TYPE_CHECKING:
    from hansa.device.envelopes import Trust
    from hansa.fleet.virtual_devices.devices import VirtualApp
    from hansa.fleet.virtual_devices.fleet import VirtualFleet

_POPULATION: Final = "bench"
_CONCURRENCY: Final = 250
_SAMPLE_SECONDS: Final = 0.1
_PLAN: Final = """
name = "bench"

[protocol]
name = "fleet"
population = "{population}"
rounds = {rounds}
min_separation = {rounds}
cohort = {cohort}
verify_norms = {verify_norms}

[learner]
name = "linear"

[data]
source = "npz:{data}"
partition = "iid"
parties = 2

[deployment.roles]
helper = {{ nodes = ["university"] }}
"""
_POLICY: Final = """
[policy]
approval = "automatic"
submitters = ["*"]
data = ["*"]
protocols = ["fleet"]
learners = ["*"]
allowed_models = ["sha256:*"]
aggregators = ["*"]
published_constructions_only = false
"""


class _Deployment(NamedTuple):
    """A running federation: what devices and the submitter need, and the process ID of each node by its role."""

    url: str
    trust: Trust
    token_secret: bytes
    submitter_home: Path
    nodes: dict[str, int]


class _Sample(NamedTuple):
    """The devices' totals so far, each node's CPU time so far, and the nodes' anonymous memory in bytes."""

    check_ins: int
    uploads: int
    reports: int
    cpu_seconds: dict[str, float]
    memory: int


def measure(size: Size) -> Figures:
    """Run the rounds, and the baseline before and after them."""
    require_proc()
    n_devices = size.of(100_000, 200)
    cohort = size.of(1000, 20)
    n_parameters = size.of(100_000, 1000)

    with tempfile.TemporaryDirectory(prefix="hansa-bench-") as directory:
        baselines = [_measure_baseline(size.of(3000, 100), n_parameters)]
        with _deploy(Path(directory)) as deployment:
            samples, body_bytes = _run_rounds(deployment, Path(directory), n_devices, cohort, n_parameters)
        baselines.append(_measure_baseline(size.of(3000, 100), n_parameters))

    first, last, milliseconds = _divide_cpu_time(samples, cohort)
    n_reports = last.reports - first.reports
    uploads = (last.uploads - first.uploads) / n_reports
    receiving_one, unmasking = np.mean(baselines, axis=0).tolist()
    receiving = uploads * receiving_one

    early_memory = max(sample.memory for sample in samples if sample.check_ins <= n_devices // 10)
    memory = max(sample.memory for sample in samples)
    check_ins = (last.check_ins - first.check_ins) / n_reports
    traffic = f"{check_ins:.2f} check-ins and {uploads:.2f} uploads"
    print(f"fleet/rounds: {last.reports:,} accepted reports, with {traffic} for each", file=sys.stderr)

    return [
        Figure("fleet/rounds", sum(milliseconds.values()), "ms", "receiving and unmasking", receiving + unmasking),
        Figure("fleet/rounds/gateway", milliseconds["gateway"], "ms", "receiving", receiving),
        Figure("fleet/rounds/helper", milliseconds["helper"], "ms", "unmasking", unmasking),
        Figure("fleet/rounds/memory", memory / 1e6, "MB", "with 10,000 devices", early_memory / 1e6),
        Figure("fleet/rounds/upload", body_bytes, "bytes", "the float32 model", 4 * n_parameters),
    ]


def measure_proofs(size: Size) -> Figures:
    """Run rounds without proofs, and then as many with them."""
    require_proc()
    cohort = size.of(500, 20)
    n_parameters = size.of(100_000, 1000)

    costs = []
    for verify_norms in (False, True):
        with tempfile.TemporaryDirectory(prefix="hansa-bench-") as directory, _deploy(Path(directory)) as deployment:
            samples, body_bytes = _run_rounds(
                deployment, Path(directory), 4 * cohort, cohort, n_parameters, verify_norms
            )
        costs.append(_divide_cpu_time(samples, cohort)[2])

    plain, proven = costs
    return [
        Figure("fleet/proofs", sum(proven.values()), "ms", "without proofs", sum(plain.values())),
        Figure("fleet/proofs/gateway", proven["gateway"], "ms", "without proofs", plain["gateway"]),
        Figure("fleet/proofs/helper", proven["helper"], "ms", "without proofs", plain["helper"]),
        Figure("fleet/proofs/upload", body_bytes, "bytes", "the float32 model", 4 * n_parameters),
    ]


def _divide_cpu_time(samples: list[_Sample], cohort: int) -> tuple[_Sample, _Sample, dict[str, float]]:
    """Return the samples after the first round and at the end, and each node's milliseconds per report in between."""
    first = next(sample for sample in samples if sample.reports >= cohort)
    last = samples[-1]
    n_reports = last.reports - first.reports
    seconds = {name: last.cpu_seconds[name] - first.cpu_seconds[name] for name in last.cpu_seconds}
    return first, last, {name: 1e3 * value / n_reports for name, value in seconds.items()}


@contextlib.contextmanager
def _deploy(folder: Path) -> Iterator[_Deployment]:
    """Start a hub, a helper and a gateway, with their homes in ``folder``."""
    from hansa.cli.demo.processes import start, wait_for_line
    from hansa.deployment import client, daemon
    from hansa.deployment.identity import Credentials
    from hansa.deployment.machine.gateway_settings import TOKEN_SECRET_FILE
    from hansa.deployment.wire import api
    from hansa.device.envelopes import Trust

    hub, helper, gateway, submitter = (folder / name for name in ("hub", "university", "edge", "submitter"))
    daemon.found_federation(hub, "bench", "ada", daemon.hub_settings(hub, "127.0.0.1:0"))

    with contextlib.ExitStack() as processes:
        wait_for_line(start(processes, hub, "hub", "--home", str(hub)), "listens at")
        operator = client.credentials_at(hub)
        client.join(submitter, client.ask(operator, api.Invite(submitter.name, "submitter"), api.Invited).token)
        for home in (helper, gateway):
            client.join(home, client.ask(operator, api.Invite(home.name), api.Invited).token)

        (helper / daemon.NODE_FILE).write_text(_POLICY)
        (gateway / daemon.NODE_FILE).write_text(f'{_POLICY}\n[gateway]\nlisten = "127.0.0.1:0"\n')
        helper_process = start(processes, helper, "node", "--home", str(helper))
        gateway_process = start(processes, gateway, "gateway", "--home", str(gateway))
        wait_for_line(helper_process, "is connected")
        url = wait_for_line(gateway_process, "devices connect at").split()[-1]

        keys = [Credentials.load(home, time.time()).sealing.public.sign for home in (hub, helper)]
        secret = (gateway / TOKEN_SECRET_FILE).read_bytes().strip()
        nodes = {"helper": helper_process.pid, "gateway": gateway_process.pid}
        yield _Deployment(url, Trust(_POPULATION, *keys), secret, submitter, nodes)


def _run_rounds(
    deployment: _Deployment, folder: Path, n_devices: int, cohort: int, n_parameters: int, verify_norms: bool = False
) -> tuple[list[_Sample], int]:
    """Run rounds until every device has checked in. Return the samples, and the length of an upload.

    Raises:
        Disagreement: the run has ended early, or a report was not delivered.
    """
    import hansa as hs
    from hansa.device import Policy
    from hansa.fleet.virtual_devices.devices import VirtualApp
    from hansa.fleet.virtual_devices.fleet import VirtualFleet

    np.savez(folder / "data.npz", x=np.zeros((10, n_parameters - 1), np.float32), y=np.linspace(0, 1, 10))
    rounds = n_devices // cohort + 10  # the run must outlast the devices
    plan = folder / "plan.toml"
    settings = {"rounds": rounds, "cohort": cohort, "verify_norms": str(verify_norms).lower()}
    plan.write_text(_PLAN.format(population=_POPULATION, data=folder / "data.npz", **settings))
    job = hs.connect(deployment.submitter_home).submit(plan)

    app = VirtualApp(
        gateway=deployment.url,
        trust=deployment.trust,
        token_secret=deployment.token_secret,
        get_data=None,
        policy=Policy(min_reports=2),
    )
    body_bytes = _report_once(app)

    # New devices check in before any returns, so the first n_devices check-ins come from different ones.
    samples: list[_Sample] = []
    with VirtualFleet(app, n_devices, concurrency=min(_CONCURRENCY, cohort // 4)) as fleet:
        while not samples or samples[-1].check_ins < n_devices or samples[-1].reports < 3 * cohort:
            samples.append(_take_sample(deployment, fleet))
            if fleet.wait(_SAMPLE_SECONDS) or fleet.idle_seconds > 60:
                raise Disagreement(f"the rounds have stopped: {job.status()}")

    for count in fleet.list_counts():
        if count.kind not in ("reported", "waiting") and count.code not in ("late", "round_closed"):
            raise Disagreement(f"{count.times} devices had the outcome {count.kind} ({count.code}): {count.message}")
    return samples, body_bytes


def _report_once(app: VirtualApp) -> int:
    """Wait for the first round, send it one report, and return the length of that upload."""
    from hansa.fleet.virtual_devices.devices import VirtualDevices

    uploads: list[Any] = []
    device = VirtualDevices(app, 1, threading.Event(), uploads.append)
    deadline = time.monotonic() + 300
    while (outcome := device.check_in(0)).kind != "reported":
        if time.monotonic() > deadline:
            raise Disagreement(f"no round has opened; the last check-in was {outcome}")
        time.sleep(0.3)
    return len(uploads[0].body)


def _take_sample(deployment: _Deployment, fleet: VirtualFleet) -> _Sample:
    counts = fleet.list_counts()
    trees = {name: list(_walk_processes(pid)) for name, pid in deployment.nodes.items()}
    return _Sample(
        check_ins=sum(count.times for count in counts),
        uploads=sum(count.times for count in counts if count.kind in ("reported", "rejected")),
        reports=sum(count.times for count in counts if count.kind == "reported"),
        cpu_seconds={name: sum(map(_read_cpu_time_with_children, tree)) for name, tree in trees.items()},
        memory=sum(read_memory(pid)[0] for tree in trees.values() for pid in tree),
    )


def _walk_processes(pid: int) -> Iterator[int]:
    """Yield a process and all its descendants."""
    yield pid
    with contextlib.suppress(OSError):  # a thread or the process has ended meanwhile
        for child in children(pid):
            yield from _walk_processes(child)


def _read_cpu_time_with_children(pid: int) -> float:
    """Return the CPU time of a process and of its children that have ended, which its parent has once it has ended too."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def _measure_baseline(n_reports: int, n_parameters: int) -> tuple[float, float]:
    """Return the milliseconds of CPU time per report for receiving it, and for opening its seed and expanding its mask."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    from hansa.crypto.primitives.prg import iterate_words
    from hansa.device import Backoff
    from hansa.device.gateway_client import GatewayClient
    from hansa.device.report import make_report, open_seed
    from hansa.device.task import Privacy, Task, Work

    key = X25519PrivateKey.generate()
    privacy = Privacy(8.0, 1e-8, 1, 1, 2, has_independent_helper=True)
    task = Task(1, _POPULATION, 1, 60.0, privacy, 1000, key.public_key().public_bytes_raw(), Work(None, None, (), 0.0))
    digest = bytes(32)
    vector = np.zeros(n_parameters)

    with _start_discarding_server() as (pid, url), ThreadPoolExecutor(_CONCURRENCY) as pool:
        client = GatewayClient(url, _POPULATION, Backoff(attempts=1), wait=lambda _: True)

        def send(_: int) -> tuple[bytes, bytes]:
            report = make_report(task, digest, vector, secrets.token_bytes(32))
            client.upload(lambda: "token", digest, report.id, report.body)
            return report.id, report.sealed_seed

        before = read_cpu_time(pid)
        sent = list(pool.map(send, range(n_reports)))
        receiving = read_cpu_time(pid) - before

    start = time.process_time()
    for report_id, sealed_seed in sent:
        next(iterate_words(open_seed(key, digest, report_id, sealed_seed), n_parameters))
    unmasking = time.process_time() - start

    return 1e3 * receiving / n_reports, 1e3 * unmasking / n_reports


@contextlib.contextmanager
def _start_discarding_server() -> Iterator[tuple[int, str]]:
    """Yield the process ID and the URL of the baseline's server, once it has started."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "bench.fleet.gateway_rounds", str(listener.fileno())]
        with subprocess.Popen(command, pass_fds=[listener.fileno()], stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout is not None
                if not process.stdout.readline():
                    raise Disagreement("the baseline's server has not started")
                yield process.pid, f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                process.kill()


async def _discard_uploads(listener: socket.socket) -> None:
    from aiohttp import web

    from hansa.deployment.machine.gateway_settings import GatewaySettings
    from hansa.fleet.gateway.server import serve_application

    async def discard(request: web.Request) -> web.Response:
        while await request.content.readany():
            pass
        return web.Response(body=b'{"status":"accepted"}', content_type="application/json")

    application = web.Application()
    application.router.add_put("/v1/tasks/{task}/reports/{report}", discard)
    async with serve_application(application, GatewaySettings(), listener):
        print("started", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    import uvloop

    from hansa.deployment.process.malloc_tuning import tune_for_packets

    tune_for_packets()  # as the gateway's server does
    uvloop.run(_discard_uploads(socket.socket(fileno=int(sys.argv[1]))))
