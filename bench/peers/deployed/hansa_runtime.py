"""Hansa's hub and nodes, as the commands ``hansa hub`` and ``hansa node`` with their default settings."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
from safetensors.numpy import save_file

import hansa as hs
from bench.peers.deployed.job import APP, Job, Submit
from bench.peers.deployed.services import TIMEOUT, Services, open_services
from hansa.config.bundles.folder import collect_bundle
from hansa.deployment import client
from hansa.deployment.wire import api
from hansa.remote import Federation

_TENSOR: Final = "numpy_key"
_NODE_SETTINGS: Final = """\
[data.rows]
source = "site:"

[policy]
submitters = ["*"]
data = ["rows"]
protocols = ["fedavg"]
learners = ["script"]
allowed_models = ["sha256:*"]
min_parties = {sites}
allow_open_sums = {allow_open_sums}
approval = "automatic"

[bundles]
enabled = true
allow = ["{digest}"]
launcher = {{ command = ["python", "{{entry}}"] }}
"""
_PLAN: Final = """\
name = "deployed"

[protocol]
name = "fedavg"
rounds = {job.rounds}
cohort = {job.sites}
quorum = 1.0
evaluation = {{ every = 0, parties = 0 }}

[learner]
name = "script"
program = "client.py"
args = ["{folder}"]
nvflare = true
"""
_OPEN_SUM: Final = """
[[aggregation]]
name = "mean"
"""


@contextmanager
def start(sites: int, *, is_secure: bool = False) -> Iterator[Submit]:
    """Run :func:`start_machines` in a new folder."""
    with open_services({}) as services:
        yield start_machines(services, sites, is_secure=is_secure)


def start_machines(services: Services, sites: int, *, is_secure: bool) -> Submit:
    """Start ``hub``, and the nodes ``site-0`` and so on, whose owners have approved the job's code.

    With ``is_secure``, the plan names no aggregation, and so gets the default secure sum. Otherwise the hub sees each update.
    """
    # The app's other files are Flower's, whose requirements each node would check although the job does not use them.
    code = services.folder / "code"
    code.mkdir()
    for file in ("client.py", "training.py"):
        shutil.copy(APP / file, code)
    node_settings = _NODE_SETTINGS.format(
        sites=sites, digest=collect_bundle(code).digest, allow_open_sums="false" if is_secure else "true"
    )

    start_daemon(services, "hub", "hub", "--federation", "bench", "--listen", "127.0.0.1:0")
    operator = client.credentials_at(services.folder / "hub")

    for site in range(sites):
        name = f"site-{site}"
        invitation = client.ask(operator, api.Invite(name), api.Invited)
        client.join(services.folder / name, invitation.token)
        (services.folder / name / "node.toml").write_text(node_settings, encoding="utf-8")
        start_daemon(services, name, "node")

    plan = _PLAN if is_secure else _PLAN + _OPEN_SUM
    return partial(_submit, hs.connect(services.folder / "hub"), code, plan)


def start_daemon(services: Services, name: str, *arguments: str) -> None:
    """Start a hub or a node in the home ``name``, and wait until it is ready."""
    ready_file = services.folder / f"{name}.ready"
    services.start(name, sys.executable, "-m", "hansa", *arguments, "--home", name, "--ready-file", ready_file)
    services.wait_until(name, ready_file.exists)


def _submit(federation: Federation, code: Path, plan: str, job: Job, folder: Path) -> float:
    plan_file = folder / "plan.toml"
    plan_file.write_text(plan.format(job=job, folder=folder), encoding="utf-8")
    model_file = folder / "initial.safetensors"
    save_file({_TENSOR: np.load(folder / "initial.npy")}, model_file)

    start = time.perf_counter()
    submitted = federation.submit(plan_file, "rows", code=code, inputs={"model": model_file})
    params = submitted.result(timeout=TIMEOUT, progress=False).params
    seconds = time.perf_counter() - start

    assert params is not None
    np.save(folder / "final.npy", params[_TENSOR])
    return seconds
