"""Start a hub, a helper, a gateway, virtual phones and a keyboard page on this machine, and train the keyboard's model.

Run it with "make demo-devices", or, once that has built the SDK, with "python -m demo" in examples/keyboards.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

import hansa as hs
from hansa.cli.demo.processes import graceful_shutdown, start
from hansa.core.patterns.progress import decode_progress
from hansa.deployment.wire.api import Event
from hansa.errors import HansaError, RunError
from hansa.remote import Job
from hansa.simulation.settings import TABLES

from .backend import SDK, Backend
from .machines import HELPER, Machines, start_machines
from .text import load_text

PLAN = Path(__file__).resolve().parents[1] / "plan.toml"

OPEN_ROUNDS = {"protocol.cohort": 1000, "protocol.quorum": 0.1}
"""The virtual phones arrive too slowly to fill this cohort. Each round thus lasts until its deadline, with room for visitors."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m demo", description=__doc__)
    parser.add_argument("--port", type=int, default=0, help="the page's port; by default a free one")
    parser.add_argument("--round-seconds", type=float, default=30.0, help="the length of a round; by default 30")
    parser.add_argument("--data", help="a folder with Tiny Shakespeare's input.txt; by default it is downloaded")
    options = parser.parse_args()
    if options.round_seconds < 10:
        parser.error("--round-seconds must be at least 10, so that a visitor has time to report")
    if not (SDK / "index.js").exists():
        sys.exit(f"the TypeScript SDK is not built in {SDK}; run: make demo-devices")

    text, corpus = load_text(options.data)
    try:
        backend = Backend(options.port)
    except OSError as error:
        sys.exit(f"the page cannot use port {options.port}: {error.strerror}; choose another with --port")

    with graceful_shutdown(), backend, contextlib.ExitStack() as resources:
        folder = Path(resources.enter_context(tempfile.TemporaryDirectory(prefix="hansa-demo-")))
        resources.enter_context(contextlib.chdir(folder))
        _write_text(folder, text)
        _run(resources, folder, backend, corpus, options.round_seconds)


def _write_text(folder: Path, text: str) -> None:
    """Put the phones' text where the plan's data loader looks for it, in the working folder."""
    (folder / "data").mkdir()
    (folder / "data" / "input.txt").write_text(text, "ascii")


def _run(children: contextlib.ExitStack, folder: Path, backend: Backend, corpus: str, round_seconds: float) -> None:
    """Start everything, follow the run, and serve its final model until Ctrl-C."""
    print("Starting a federation on this machine.")
    machines = start_machines(children, folder, backend.origin)

    print("Exporting the model for devices, and submitting the plan.")
    plan = hs.Plan.load(PLAN, TABLES)
    job = _submit(machines, round_seconds)
    check_phones = _start_virtual_phones(children, folder, machines, per_second=plan.protocol.cohort / round_seconds)

    backend.token_secret = machines.token_secret_file.read_bytes().strip()
    backend.settings = {
        "gateway": machines.gateway_url,
        "population": plan.protocol.population,
        "federationKey": machines.federation_key,
        "helperKey": machines.helper_key,
        "rounds": plan.protocol.rounds,
        "roundSeconds": round_seconds,
        "epsilon": plan.privacy.epsilon,
        "corpus": corpus,
    }
    threading.Thread(target=backend.serve_forever, daemon=True).start()
    children.callback(backend.shutdown)

    minutes = plan.protocol.rounds * round_seconds / 60
    print(
        f"\nOpen {backend.origin} to type and to join. The training takes {minutes:.0f} minutes; Ctrl-C ends the demo.\n"
    )

    def follow(event: Event) -> None:
        check_phones()
        _show_round(backend, event)

    try:
        backend.status = job.wait(on_event=follow, progress=False)
    except KeyboardInterrupt:
        print("The demo now deletes its federation, so this run ends too.", file=sys.stderr)
        raise

    if backend.status != "completed":
        raise RunError(job.view.cause, party=job.view.party, round=job.view.round, remedy=job.view.remedy)

    print(f"\nThe training is complete. {backend.origin} serves the final model until Ctrl-C.")
    signal.pause()


def _submit(machines: Machines, round_seconds: float) -> Job:
    """Submit the example's plan, with rounds of a fixed length."""
    overrides = {**OPEN_ROUNDS, "protocol.deadline": round_seconds}
    federation = hs.connect(machines.developer_home)
    return federation.submit(PLAN, roles={"helper": HELPER}, overrides=overrides)


def _start_virtual_phones(
    children: contextlib.ExitStack, folder: Path, machines: Machines, per_second: float
) -> Callable[[], None]:
    """Start the virtual phones, and return a function that raises their error if they have failed."""
    options = {
        "--gateway": machines.gateway_url,
        "--federation-key": machines.federation_key,
        "--helper-key": machines.helper_key,
        "--token-secret": machines.token_secret_file,
        "--rate": per_second,
    }
    arguments = [f"{name}={value}" for name, value in options.items()]
    phones = start(children, folder, "fleet", "simulate", str(PLAN), *arguments)

    def check() -> None:
        if phones.poll():
            raise RunError(f"the virtual phones have stopped: {(folder / 'stderr.log').read_text('utf-8').strip()}")

    return check


def _show_round(backend: Backend, event: Event) -> None:
    """Pass a finished round to the page, and print it."""
    if event.progress is None:
        return

    progress = decode_progress(event.progress)
    metrics = progress.metrics
    backend.record_round(progress.round, metrics)
    if progress.round == 0:
        return

    line = f"  round {progress.round:>2}  {metrics['reports_accepted']:>4.0f} reports  epsilon {metrics['epsilon']:.2f}"
    if "device_accuracy" in metrics:
        line += f"  accuracy {metrics['device_accuracy']:.2f}"
    else:
        line += "  too few reports, so the model stays; on a slow machine, raise --round-seconds"
    print(line)


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    try:
        main()
    except HansaError as error:
        sys.exit(f"the demo failed: {error}")
