"""``hansa demo``: from four hospitals' CSV files to predictions, with a hub and new nodes as separate processes.

With ``--verbose``, each step is followed by the command with which a user takes it.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from pathlib import Path
from typing import Any, Final

import numpy as np

from hansa._installation import join_command
from hansa.artifacts.strict_json import dumps
from hansa.cli.demo.hospital_data import HOSPITALS, ROWS_PER_HOSPITAL, simulate_baselines, write_tables
from hansa.cli.demo.processes import LocalFederation, wait_for_request
from hansa.cli.federation.watch import watch_until_end
from hansa.cli.output import show, show_detail, show_step, wrap_to_terminal
from hansa.core.patterns.progress import decode_progress
from hansa.deployment.audit_log import reader as audit
from hansa.deployment.node import owner_messages, owner_socket
from hansa.deployment.wire.api import Event
from hansa.monitoring.run_folder import add_baselines, numbered
from hansa.plan import Plan
from hansa.privacy.statement import statement
from hansa.remote.connection import connect
from hansa.simulation.run import Run
from hansa.simulation.simulate import simulate
from hansa.starter.draft import draft_from_tables

_HUB_TEST_SET: Final = '[data.rows]\nsource = "csv:../test.csv?test=../test.csv"\n'
_ROUNDS_PER_LINE: Final = 5


def horizontal_demo(federation: LocalFederation, work_dir: Path, out: Path, json: bool, start_time: float) -> None:
    """Run the demo, and leave the fetched run and its tables in a run folder.

    Args:
        federation: not yet started.
        work_dir: its folder.
        out: the run folder, in whose name the next number replaces a ``*``.
        json: whether to print events as JSON, and nothing else.
        start_time: when the demo began, on the monotonic clock.
    """

    def narrate(step: str, *details: str) -> None:
        if not json:
            show_step(step)
            for detail in details:
                show_detail(f"  {detail}")

    folder = numbered(out)
    tables = write_tables(work_dir)
    narrate(f"Read {tables.description}")
    narrate(f"Dealt {ROWS_PER_HOSPITAL} random rows to each of four sites, and kept {len(tables.truth)} for testing")

    with contextlib.chdir(work_dir):
        draft = draft_from_tables("sites/*.csv", tables.target, Path())
    (work_dir / "plan.toml").write_text(draft.to_toml(), encoding="utf-8")
    plan = Plan.load(work_dir / "plan.toml")
    narrate(
        "Wrote a plan: boosted trees with secure aggregation, without differential privacy",
        f"$ hansa init --data 'sites/*.csv' --target {tables.target}",
        *draft.summarize()[1:],
    )
    for paragraph in statement(plan, len(HOSPITALS)).summarize_exposure(on_hub=True):
        narrate(wrap_to_terminal(paragraph))

    options = {name: ["--data", f"rows={work_dir}/sites/{name}.csv", "--allow", "ada"] for name in HOSPITALS}
    federation.start("hospitals", options, _HUB_TEST_SET)
    comparison = simulate_baselines(plan, work_dir)  # while the nodes start
    if comparison.gains is None:  # the simulator has caught an interrupt
        raise KeyboardInterrupt

    ada = federation.join_submitter()
    narrate(
        "Started a hub and four nodes, connected over mutual TLS",
        "$ hansa node --join SITE.invitation --data rows=SITE.csv --allow ada",
    )

    job = connect(work_dir / "ada").submit(plan, "rows")
    for name in HOSPITALS:
        if wait_for_request(ada, work_dir / name, job.view.run):
            owner_socket.ask(work_dir / name, owner_messages.Approve(job.view.run), owner_messages.Approved)
    narrate(
        "Training with each site's approval",
        "$ hansa submit plan.toml --data rows --fetch",
    )

    if json:
        watch_until_end(ada, job.view, json)
    folder.parent.mkdir(parents=True, exist_ok=True)
    run = job.result(folder=folder, on_event=None if json else _show_round, progress=False)
    federation.stop()

    add_baselines(folder, comparison.baselines, gains=comparison.gains)
    shutil.copytree(work_dir / "sites", folder / "sites", dirs_exist_ok=True)
    shutil.copy(work_dir / "new.csv", folder)

    scores = {"federated": {name: run.metrics[f"test_{name}"] for name in ("loss", "accuracy")}, **comparison.baselines}
    if json:
        end_event = {
            "event": "end",
            "status": "completed",
            "seconds": time.monotonic() - start_time,
            "gains": comparison.gains.to_dict(),
            "test": scores,
            "left": {name: _list_outbound(work_dir / name / "audit.log") for name in HOSPITALS},
            "apart_from_simulation": _compare_with_rehearsal(run, plan, folder / "new.csv"),
            "predictions": run.predict(folder / "new.csv"),
            "folder": str(folder),
        }
        print(dumps(end_event), flush=True)
        return

    together, alone, pooled = (scores[model]["accuracy"] for model in ("federated", "local only", "central"))
    show(f"  Accuracy {together:.1%} (a site alone {alone:.1%}, all rows pooled {pooled:.1%})")
    show(f"Wrote {folder / 'report.html'}")
    show_step(f"Next: {join_command(['hansa', 'predict', str(folder), str(folder / 'new.csv')])}")


def _show_round(event: Event) -> None:
    """Print the model's accuracy on the hub's test rows after every few rounds."""
    if event.progress is None:
        return

    progress = decode_progress(event.progress)
    if progress.round > 0 and progress.round % _ROUNDS_PER_LINE == 0:
        show_step(f"  Round {progress.round}: accuracy {progress.metrics['test_accuracy']:.1%}")


def _list_outbound(log: Path) -> list[dict[str, Any]]:
    """Verify a node's audit log, and return what the node has sent."""
    audit.verify(log)
    return [
        {"what": flow.discloses, "to": flow.receiver, "messages": flow.messages, "bytes": flow.bytes}
        for flow in audit.summary(log)
    ]


def _compare_with_rehearsal(run: Run, plan: Plan, table: Path) -> float:
    """Return the largest difference between the probabilities that a run and its simulation predict."""
    simulated = simulate(plan, progress=False).artifact().predict_proba(table)
    deployed = run.artifact().predict_proba(table)
    return max(float(np.abs(np.array(deployed[name]) - np.array(simulated[name])).max()) for name in deployed)
