"""The homes of a hub and two nodes that have been in use, and what their users do with them.

The machines run in this process, with the settings of the files in their homes. Only their addresses are the test's own,
so that no damaged file can make them contact anything else.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from hansa.deployment import daemon
from hansa.deployment.client import ADDRESS, credentials_at
from hansa.deployment.guard.policy.query_checks import count_queries
from hansa.deployment.identity.files import write_private
from hansa.deployment.machine import supervisor
from hansa.deployment.machine.settings import HubSettings, NodeLimits
from hansa.deployment.node import owner_socket, witness
from hansa.deployment.operations import doctor
from hansa.deployment.operations.backup_record import mark_backup
from hansa.deployment.outputs.download import download
from hansa.deployment.wire import api
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import ConfigError, HansaError
from tests.cli.submission import load_submission
from tests.config.project_files import write
from tests.deployment.federation import ANYTHING, DATA, TWO, Federation, drive, federation

HUB = "hub"
NODE = "node-0"
"""The node whose home is damaged. It also hosts the server of one run, so that it stores results."""

HUB_SETTINGS = 'listen = "127.0.0.1:0"\n'
NODE_SETTINGS = """
[data.iris]
source = "sklearn:iris"

[data.folder]
source = "site:/1"

[bundles]
enabled = true
launcher = { command = ["{python}", "{entry}"] }

[policy]
approval = "automatic"
protocols = ["*"]
learners = ["*"]
submitters = ["*"]
data = ["*"]
aggregators = ["*"]
min_parties = 1
"""

TRAINING = """
seed = 7
protocol = { name = "fedavg", rounds = 2, cohort = 2, quorum = 1.0 }
learner = { name = "softmax", batch_size = 32 }
"""
PRIVATE_TRAINING = f"""{TRAINING}
aggregation = [
    {{ name = "clip", clip_norm = 1.0 }},
    {{ name = "mean", weights = "uniform" }},
    {{ name = "gaussian", noise_multiplier = 4.0 }},
]
privacy = {{ epsilon = 2.0 }}
"""
QUERY = """
aggregation = [{ name = "mean" }]

[protocol]
name = "analysis"
query = { name = "histogram", column = "target", edges = [0.5, 1.5] }
record_level_dp = { epsilon = 1.0 }
"""
PROJECT = {
    "plan.toml": """
code = "."
protocol = { name = "fedavg", rounds = 1, cohort = 2, quorum = 1.0 }
learner = { name = "script", program = "train.py", initial = "model:build" }
""",
    "model.py": """
import numpy as np
def build():
    return {"w": np.zeros(1, np.float32)}
""",
    "train.py": """
from hansa import client
while task := client.receive():
    client.send({"w": task.tensors["w"] + 1}, examples=1)
""",
}


@dataclass(frozen=True)
class UsedHomes:
    """The homes of a stopped federation.

    Args:
        folder: contains the homes, each named after its machine.
        runs: the IDs of the completed runs. "private" and "at-node" are stored in spool files, and "small" and
            "small-at-node" in rows of the databases. The others are "query" and "bundle".
    """

    folder: Path
    runs: dict[str, str]

    def copy_to(self, folder: Path) -> UsedHomes:
        """Return a copy that a test may damage."""
        shutil.copytree(self.folder, folder)
        return replace(self, folder=folder)

    def list_files(self, machine: str) -> dict[str, str]:
        """Return the relative path of each file in a home, by a label that has no random part.

        Of the files that every run has under the same name, only that of the first run in :attr:`runs` is listed.
        """
        home = self.folder / machine
        paths = sorted(path.relative_to(home).as_posix() for path in home.rglob("*") if path.is_file())

        spool_paths = [path for path in paths if path.startswith("spool/")]
        files = {f"spool/{number}": path for number, path in enumerate(spool_paths)}
        for run in self.runs.values():
            for path in paths:
                if run in path:
                    files.setdefault(path.replace(run, "RUN"), path)

        for path in paths:
            if path not in spool_paths and not any(run in path for run in self.runs.values()):
                files[path] = path
        return files


def build(folder: Path) -> UsedHomes:
    """Create a federation, complete runs of several kinds in it, and stop it."""
    homes = folder / "homes"
    project = write(folder / "project", PROJECT)

    async def scenario() -> dict[str, str]:
        async with federation(homes, TWO, start=()) as fed:
            write_private(homes / HUB / daemon.HUB_FILE, HUB_SETTINGS.encode())
            for name in fed.names:
                write_private(homes / name / daemon.NODE_FILE, NODE_SETTINGS.encode())

        async with running(homes) as fed:
            runs = await _complete_runs(fed, project)
            await cosign(fed)
            write_private(homes / HUB / ADDRESS, f"{fed.address}\n".encode())
        return runs

    runs = drive(scenario())
    for machine in (HUB, NODE):
        mark_backup(homes / machine)
    return UsedHomes(homes, runs)


async def _complete_runs(fed: Federation, project: Path) -> dict[str, str]:
    runs = {}

    # Without a limit for inline frames, a small model is stored as a large one is.
    with mock.patch.object(supervisor, "INLINE", 0):
        runs["private"] = await complete(fed, PRIVATE_TRAINING)
        runs["at-node"] = await complete(fed, TRAINING, server=NODE)

    runs["small"] = await complete(fed, TRAINING)
    runs["small-at-node"] = await complete(fed, TRAINING, server=NODE)
    runs["query"] = await complete(fed, QUERY)

    with tempfile.TemporaryDirectory() as scratch:
        text, _, _, files = load_submission(project / "plan.toml", (), scratch=Path(scratch))
        submitted = await fed.caller.submit(api.Submit(text, data="folder"), files)
    runs["bundle"] = await _approve_and_complete(fed, submitted.run)
    return runs


@contextlib.asynccontextmanager
async def running(folder: Path) -> AsyncIterator[Federation]:
    """Start the hub and the nodes of the homes in ``folder``, as their daemons would.

    Raises:
        HansaError: a machine does not start.
    """
    fed = Federation(folder, TWO, ANYTHING, NodeLimits(), HubSettings(), None, time.time)
    for name in (HUB, *fed.names):
        fed.workers[name] = InlineWorkers(load_serialized)

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(fed.close)
        await fed.start_hub(daemon.hub_settings(folder / HUB))
        for name in fed.names:
            await fed.start_node(name, daemon.node_settings(folder / name))

        node = fed.nodes[NODE]
        await stack.enter_async_context(owner_socket.listening(folder / NODE, node, node.log))
        yield fed


async def complete(fed: Federation, plan: str, server: str = HUB) -> str:
    """Submit a plan, and return the run's ID once it has completed.

    Raises:
        HansaError: the hub rejects the plan, or the run fails.
    """
    return await _approve_and_complete(fed, await fed.submit(plan, server=server))


async def _approve_and_complete(fed: Federation, run: str) -> str:
    """Approve a run wherever it waits, as an owner would unless the review shows a problem, and wait for its end."""
    ending = asyncio.ensure_future(fed.end(run))
    approved = set()
    try:
        while not ending.done():
            for name, node in fed.nodes.items():
                if name not in approved and node.runs.state(run) == "pending":
                    node.offers.approve(run)
                    approved.add(name)
            await asyncio.wait([ending], timeout=0.01)
    finally:
        ending.cancel()

    view = ending.result()
    if view.status != "completed":
        raise ConfigError(f"the run has {view.status}: {view.cause}")

    await fed.until(
        lambda: all(node.runs.state(run) == "ended" for node in fed.nodes.values()), "the nodes end the run"
    )
    return run


async def warm_start(fed: Federation, run: str, server: str = HUB) -> list[float]:
    """Train on from a run's model, and return the new model. Raises as :func:`complete` does."""
    second = await complete(fed, f'{TRAINING}inputs = {{ model = "run:{run}" }}\n', server)
    return fed.model(second).flat.tolist()


async def cosign(fed: Federation) -> None:
    """Have the node cosign the hub's audit log, as it does every hour.

    Raises:
        HansaError: the node cannot read its last checkpoint.
    """
    node_witness = fed.nodes[NODE].witness
    node_witness.ask()
    await fed.until(lambda: node_witness._requested_size is None, "the hub sends its checkpoint")

    if (fed.folder / NODE / witness.OTHER).exists():
        raise AssertionError("the node accuses an honest hub of having forked its log")
    await fed.until((fed.folder / HUB / "cosigned" / NODE).exists, "the hub stores the cosignature")


async def fetch(fed: Federation, machine: str, run: str) -> dict[str, str]:
    """Do what ``hansa fetch`` does in a machine's home, and return the SHA-256 of each file.

    Raises:
        HansaError: the run, or a part of it, was not fetched.
    """
    home = fed.folder / machine
    credentials = replace(credentials_at(home), addresses=(str(fed.address),))
    notes: list[str] = []

    with tempfile.TemporaryDirectory() as scratch:
        fetched = await asyncio.to_thread(download, home, credentials, run, Path(scratch, "run"), notes.append)
        digests = {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in fetched.files}

    if notes:
        raise HansaError("; ".join(notes))
    return digests


def read_budget(fed: Federation) -> tuple[float, int]:
    """Return the epsilon that the node has spent, and the number of queries that it has answered."""
    budgets = fed.nodes[NODE].budgets
    return budgets.spent(DATA), count_queries(budgets.ledger.queries.about(DATA))


def diagnose(home: Path, *, deep: bool = True) -> list[doctor.Diagnostic]:
    """Return the findings of ``hansa doctor``, without the checks of datasets, the network and the hardware."""
    with contextlib.ExitStack() as stack:
        loaded = SimpleNamespace(failed=False, text="not loaded", findings=())
        stack.enter_context(mock.patch("hansa.deployment.operations.doctor.loading.try_load", return_value=loaded))
        for check in ("check_port", "check_remote_hub", "check_clock_via_hub", "check_hardware"):
            stack.enter_context(mock.patch(f"hansa.deployment.operations.doctor.home.{check}", _skip_check))
        return list(doctor.diagnose(home, deep=deep))


def _skip_check(*_: object, **__: object) -> Iterator[doctor.Diagnostic]:
    return iter(())
