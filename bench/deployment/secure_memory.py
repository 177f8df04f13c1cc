"""deployment/secure_memory: the copies of a 500 MB model that a hub and a node hold in a round of ``clip | secure_sum``.

A hub and three nodes run one round of FedAvg over the loopback, with the no-op learner, whose update is clipped. A figure
is the peak anonymous memory (``RssAnon``) of a machine's owner process and worker, sampled every 10 ms, minus that of
the same run with a model of 1 kB. A node's figure includes the learner's update, which is one copy. Spool files are
memory-mapped and not counted, because the kernel can evict their pages without swapping.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from pathlib import Path

from bench.federation import DATA, Federation, federation
from bench.figure import Figure, Figures, Size, Unavailable
from bench.memory import children, read_memory, require_proc
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api

NODES = 3
PARAMETERS = 125_000_000
FEW_PARAMETERS = 250
_MB = 1e6
_SAMPLE_SECONDS = 0.01
_PLAN = """
name = "bench"
seed = 1
protocol = {{ name = "fedavg", rounds = 1, cohort = {nodes}, evaluation = {{ every = 0, parties = 0 }} }}
learner = {{ name = "resting", parameters = {parameters} }}
aggregation = [{{ name = "clip", clip_norm = 0.01 }}, {{ name = "secure_sum" }}]
"""


def measure(size: Size, parameters: int = PARAMETERS) -> Figures:
    """Measure the hub, and the node with the highest peak."""
    require_proc()
    parameters = size.of(parameters, 5_000_000)  # a smaller model would vanish in the noise of the baseline

    async def run() -> list[float]:
        with tempfile.TemporaryDirectory(prefix="hansa-bench-", ignore_cleanup_errors=True) as folder:
            async with federation(Path(folder)) as deployed:
                await deployed.start_nodes(NODES)
                small, large = [await _sample_round(deployed, count) for count in (FEW_PARAMETERS, parameters)]
        return [(peak - base) / _MB for base, peak in zip(small, large, strict=True)]

    hub, *nodes = asyncio.run(run())
    name = "deployment/secure_memory"
    model = 4 * parameters / _MB
    return [Figure(name, hub, "MB", "model size", model), Figure(f"{name}/node", max(nodes), "MB", "model size", model)]


async def _sample_round(deployed: Federation, parameters: int) -> list[int]:
    """Run one round, and return the peak anonymous memory of each machine in bytes, the hub's first.

    Raises:
        Unavailable: the run failed.
    """
    plan = _PLAN.format(nodes=NODES, parameters=parameters)
    peaks = [0] * len(deployed.processes)

    async def sample() -> None:
        while True:
            peaks[:] = map(
                max, peaks, (_read_machine_memory(process.pid) for process in deployed.processes), strict=True
            )
            await asyncio.sleep(_SAMPLE_SECONDS)

    async with hub_client.calling(deployed.credentials) as operator, asyncio.TaskGroup() as tasks:
        sampling = tasks.create_task(sample())
        run = (await operator.ask(api.Submit(plan, data=DATA, seconds=60.0), api.Submitted)).run
        async for _ in operator.events(run):
            pass
        sampling.cancel()
        (view,) = [view for view in (await operator.ask(api.ListRuns(), api.RunList)).runs if view.run == run]

    if view.status != "completed":
        raise Unavailable(f"the run {view.status}: {view.cause}")
    return peaks


def _read_machine_memory(owner: int) -> int:
    """Return the anonymous memory of an owner process and its largest child: the worker, as the others are spares."""
    with contextlib.suppress(OSError):  # a thread may exit while its children are listed
        return read_memory(owner)[0] + max((read_memory(child)[0] for child in children(owner)), default=0)
    return 0
