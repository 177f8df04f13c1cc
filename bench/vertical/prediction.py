"""deployment/prediction: request latency of a vertical prediction service between two nodes.

Latency is measured at the guest's owner. The baseline, interleaved with it, is a gRPC echo between two processes
without TLS, identities, disk or model.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from pathlib import Path
from statistics import median
from typing import Any, Final

import grpc
import numpy as np

import hansa as hs
from bench.federation import DATA, ROOT, Federation, federation
from bench.figure import Figure, Figures, Size, Unavailable
from hansa.deployment import predict
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.vertical import PredictionService, SecureBoost

_ECHO: Final = "/bench.Echo/Call"
_BYTES: Final = 96
"""The size of a request and of a response for one row."""


def measure(size: Size) -> Figures:
    """Time requests for one row and for 100."""
    return asyncio.run(_measure_service(size.of(2000, 100), size.of(300, 5)))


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
            path.write_text("\n".join([f"customer,y,{header}", *lines]))
            sources.append(f"csv:{path}?ids=customer&" + ("drop=y" if index else "target=y"))

        async with federation(folder) as deployed:
            await deployed.start_nodes(2, sources)
            run = await _start_service(deployed, requests)
            with _echo() as echo:
                return await asyncio.to_thread(_time_requests, folder / "node-0", run, requests, echo)


async def _start_service(deployed: Federation, requests: int) -> str:
    """Train 30 trees, start their prediction service, and return its run ID."""
    trees = hs.learners.GradientBoosting(rounds=30, max_depth=3)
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


def _time_requests(home: Path, run: str, requests: int, echo: Callable[[], Any]) -> Figures:
    """Time requests, interleaved with the baseline."""

    def request(count: int) -> None:
        answer = predict(home, run, [str(row) for row in range(count)])
        if answer.problem:
            raise Unavailable(answer.problem)

    calls: dict[str, Callable[[], Any]] = {"one": lambda: request(1), "hundred": lambda: request(100), "echo": echo}
    seconds: dict[str, list[float]] = {name: [] for name in calls}
    for number in range(requests + 5):
        for name, call in calls.items():
            start = time.perf_counter()
            call()
            if number >= 5:
                seconds[name].append(time.perf_counter() - start)

    bare = median(seconds["echo"]) * 1e3
    name = "deployment/prediction"

    return [
        Figure(name, median(seconds["one"]) * 1e3, "ms", "bare gRPC round trip", bare),
        Figure(f"{name}/hundred", median(seconds["hundred"]) * 1e3, "ms", "bare gRPC round trip", bare),
    ]


@contextlib.contextmanager
def _echo() -> Iterator[Callable[[], Any]]:
    """Start an echo process, and yield a function that calls it."""
    command = [sys.executable, "-m", "bench.vertical.prediction"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT) as process:
        try:
            assert process.stdout is not None
            with grpc.insecure_channel(f"127.0.0.1:{int(process.stdout.readline())}") as channel:
                call: Any = channel.unary_unary(_ECHO)
                yield lambda: call(bytes(_BYTES))
        finally:
            process.kill()


def _serve_echo() -> None:
    """Serve gRPC echo until killed."""
    server = grpc.server(futures.ThreadPoolExecutor(1))
    method: Any = grpc.unary_unary_rpc_method_handler(lambda request, _: request)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bench.Echo", {"Call": method}),))
    print(server.add_insecure_port("127.0.0.1:0"), flush=True)
    server.start()
    server.wait_for_termination()


if __name__ == "__main__":
    _serve_echo()
