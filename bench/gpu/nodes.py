"""gpu/nodes: what a round of a ResNet-50 script costs beyond its training, on three new nodes that share the GPU.

The plan has the secure sum that ``hansa init`` writes. Each owner only binds data, enables bundles and approves the run.
A round lasts from the start of one training to that of the next, and the figure is that time less the longest training
of a site. There is no peer, so the reference is a target of one second.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
from safetensors.torch import save_file

import hansa as hs
from bench.figure import Figure, Size, Unavailable
from bench.gpu.clock import find_device
from bench.gpu.resnet import resnet50
from bench.gpu.runner import Runner, on_card
from hansa.config.sandbox import find_sandbox_problem

CASE: Final = "gpu/nodes"
ROUNDS: Final = 5
_SITES: Final = ("north", "south", "west")
_TARGET_MILLISECONDS: Final = 1000.0
_START_TIMEOUT: Final = 60.0
_RUN_TIMEOUT: Final = 180.0
_TRAINING_LINE: Final = re.compile(r"trained on (\w+) from ([\d.]+) to ([\d.]+)")
_SECURE_SUM: Final = '[{ name = "clip", clip_norm = 1000.0 }, { name = "secure_sum" }]'
_MEAN: Final = '[{ name = "mean" }]'
_PLAN: Final = """\
name = "resnet"
code = "."
protocol = {{ name = "fedavg", rounds = {rounds} }}
learner = {{ name = "script", program = "site_script.py", args = ["{width}", "{images}", "{pixels}"] }}
aggregation = {aggregation}
"""


def time_nodes(size: Size, rounds: int = ROUNDS, secure: bool = True) -> list[float]:
    """Return the seconds of each round beyond its training, with a secure sum or with the plain mean.

    The last round has no figure, because no training follows it.

    Raises:
        Unavailable: the run failed, or a site did not train on this machine's device.
    """
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, ExitStack() as processes:
        folder = Path(name)
        try:
            _start_federation(folder, processes)
            _run_script(folder, size, rounds, secure)
            trainings = np.array([_read_trainings(folder / site) for site in _SITES])
        except Exception:
            _print_logs(folder)
            raise

    starts = trainings[:, :, 0]
    ends = trainings[:, :, 1]
    round_seconds = np.diff(starts.max(axis=0))
    training_seconds = (ends - starts).max(axis=0)

    durations = " ".join(f"{1000 * seconds:.0f}" for seconds in training_seconds)
    print(f"{CASE}: the longest training of each round took {durations} ms", file=sys.stderr, flush=True)
    return (round_seconds - training_seconds[:-1]).tolist()


def _start_federation(folder: Path, processes: ExitStack) -> None:
    """Start a hub and the nodes with the commands of the manual; they end when ``processes`` closes."""
    from hansa.deployment import client
    from hansa.deployment.wire import api

    def start(home: str, *arguments: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "hansa", *arguments, "--home", home]
        with (folder / f"{home}.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        processes.enter_context(process)
        processes.callback(process.kill)  # its workers end with it
        return process

    hub_options = ("--federation", "bench", "--operator", "ada", "--listen", "127.0.0.1:0")
    hub = start("hub", "hub", *hub_options, "--ready-file", "hub.ready")
    _wait_until_ready(hub, folder / "hub.ready")

    operator = client.credentials_at(folder / "hub")
    joins = {}
    for site in _SITES:
        invitation = client.ask(operator, api.Invite(site), api.Invited)
        joins[site] = start(site, "join", invitation.token)

    nodes = {}
    for site, join in joins.items():
        if join.wait(_START_TIMEOUT) != 0:
            raise Unavailable(f"{site} could not join")
        with (folder / site / "node.toml").open("a", encoding="utf-8") as settings:
            settings.write("\n[bundles]\nenabled = true\n")
            if find_sandbox_problem():  # rented GPUs are often in containers, where a node would refuse the script
                settings.write('launcher = { command = ["{python}", "{entry}"] }\n')
        nodes[site] = start(site, "node", "--data", "images=site:", "--allow", "ada", "--ready-file", f"{site}.ready")

    for site, node in nodes.items():
        _wait_until_ready(node, folder / f"{site}.ready")


def _wait_until_ready(process: subprocess.Popen[bytes], ready_file: Path) -> None:
    deadline = time.monotonic() + _START_TIMEOUT
    while not ready_file.exists():
        if process.poll() is not None or time.monotonic() > deadline:
            raise Unavailable(f"{ready_file.stem} did not start")
        time.sleep(0.05)


def _print_logs(folder: Path) -> None:
    """Print the end of the hub's log, and of the first site's logs."""
    site = _SITES[0]
    for log in (folder / "hub.log", *folder.glob(f"{site}.log"), *(folder / site).rglob("*.log")):
        end = log.read_text(encoding="utf-8", errors="replace")[-1200:]
        print(f"--- {log.relative_to(folder)}\n{end}", file=sys.stderr, flush=True)


def _run_script(folder: Path, size: Size, rounds: int, secure: bool) -> None:
    """Submit the script, approve it at each node, and wait until the run has completed."""
    from hansa.deployment.node import owner_socket
    from hansa.deployment.node.owner_messages import Approve, Approved
    from hansa.deployment.wire import api, events

    code = folder / "code"
    code.mkdir()
    for file in ("site_script.py", "resnet.py"):
        shutil.copy(Path(__file__).with_name(file), code)

    width = size.of(64, 2)
    aggregation = _SECURE_SUM if secure else _MEAN
    plan = _PLAN.format(
        rounds=rounds, aggregation=aggregation, width=width, images=size.of(640, 8), pixels=size.of(224, 64)
    )
    (code / "plan.toml").write_text(plan, encoding="utf-8")

    # Without an initial model, the submitter would start the script only to get one.
    model_file = folder / "initial.safetensors"
    save_file(resnet50(10, width).state_dict(), model_file)

    def approve_if_asked(event: api.Event) -> None:
        answer = event.code
        if isinstance(answer, events.Answered) and answer.verdict == "pending":
            home = folder / answer.node
            for pending in owner_socket.list_pending(home).runs:
                owner_socket.ask(home, Approve(pending.run), Approved)

    job = hs.connect(folder / "hub").submit(code / "plan.toml", "images", inputs={"model": model_file})
    status = job.wait(timeout=_RUN_TIMEOUT, on_event=approve_if_asked, progress=False)
    if status != "completed":
        raise Unavailable(f"the run {status}: {job.view.cause}")


def _read_trainings(home: Path) -> list[tuple[float, float]]:
    """Return the start and end of each training that a site's script has logged."""
    logs = "".join(log.read_text(encoding="utf-8", errors="replace") for log in home.rglob("*.log"))
    lines = _TRAINING_LINE.findall(logs)

    expected = find_device().type
    if {device for device, _, _ in lines} != {expected}:
        raise Unavailable(f"{home.name} did not train on the device {expected}")
    return sorted((float(start), float(end)) for _, start, end in lines)


def compare(runner: Runner) -> Iterator[Figure]:
    """Measure the script, if it is selected."""
    if not runner.selects(CASE):
        return

    rounds = runner.count_rounds(ROUNDS - 1) + 1  # the last round has no figure
    ours = runner.run(CASE, "hansa", partial(time_nodes, runner.size, rounds))
    if ours is not None:
        yield Figure(CASE, 1000 * ours.round_seconds, "ms/round", on_card("target"), _TARGET_MILLISECONDS)
