"""learners/own_loop: a node's round with ``TorchLoop`` against an epoch of the plain program, for ResNet-18 on folders.

The node's CPU time includes its daemon and the transfer of the model. The first round and the first epoch are excluded.
Memory is the peak resident size of the process that trains.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
from PIL import Image

from bench.federation import DATA, ROOT, federation
from bench.figure import Figure, Figures, Size, Unavailable
from bench.learners.image_program import read_peak_memory
from bench.memory import children, read_cpu_time, require_proc
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api

_PLAN = """
[protocol]
name = "fedavg"
rounds = {rounds}
cohort = 1
evaluation = {{ every = 0, parties = 0 }}
[learner]
name = "torch_loop"
model = "bench.learners.image_program:make_model"
train = "bench.learners.image_program:train"
"""


def measure(size: Size) -> Figures:
    """Measure rounds of 320 images of 128 x 128 pixels."""
    require_proc()
    epochs = 2
    side = size.of(128, 32)
    with tempfile.TemporaryDirectory() as folder:
        images = Path(folder, "images")
        rng = np.random.default_rng(0)
        for index in range(size.of(320, 4)):
            (images / str(index % 10)).mkdir(parents=True, exist_ok=True)
            Image.fromarray(rng.integers(0, 256, (side, side, 3), np.uint8)).save(images / f"{index % 10}/{index}.jpg")

        command = [sys.executable, "-m", "bench.learners.image_program", str(images), str(epochs)]

        # Both run at once, so that they meet the same load.
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as program:
            node = asyncio.run(_sample_node(Path(folder), images, epochs))
            plain = [json.loads(line) for line in program.communicate()[0].splitlines()]

    seconds, plain_seconds = ((samples[-1][0] - samples[0][0]) / (epochs - 1) for samples in (node, plain))
    return [
        Figure("learners/own_loop", seconds, "s", "plain program", plain_seconds),
        Figure("learners/own_loop/memory", node[-1][1] / 1e6, "MB", "plain program", plain[-1][1] / 1e6),
    ]


async def _sample_node(folder: Path, images: Path, rounds: int) -> list[tuple[float, int]]:
    """Return the node's CPU time and its worker's peak memory after each round."""
    samples = []
    async with federation(folder) as deployed:
        await deployed.start_nodes(1, [f"loader:bench.learners.image_program:loader?root={images}"])
        daemon = deployed.processes[-1].pid
        async with hub_client.calling(deployed.credentials) as operator:
            # One more round keeps the worker alive for the last sample.
            submission = api.Submit(_PLAN.format(rounds=rounds + 1), data=DATA, seconds=300.0)
            async for event in operator.events((await operator.ask(submission, api.Submitted)).run):
                if event.kind == "round" and event.round:
                    workers = children(daemon)
                    samples.append((sum(map(read_cpu_time, [daemon, *workers])), max(map(read_peak_memory, workers))))
                if len(samples) == rounds:
                    return samples

    raise Unavailable("the run ended before its last round")
