"""``hansa demo vertical``: vertical FL between a clinic and a laboratory, with joint training and joint inference."""

from __future__ import annotations

import contextlib
import csv
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from hansa.artifacts.strict_json import dumps
from hansa.cli.demo.command import VERTICAL_DEMO
from hansa.cli.demo.processes import LocalFederation, open_work_dir
from hansa.cli.federation.watch import watch_until_end
from hansa.cli.output import show, show_detail, show_step
from hansa.core.csv_output import format_csv, unescape_cell
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import load
from hansa.errors import RunError
from hansa.learners import SGD
from hansa.learners.metrics import r2
from hansa.monitoring.run_folder import numbered
from hansa.plan import Plan
from hansa.vertical.engine.aligned_rows import count_train_rows
from hansa.vertical.psi.byte_rows import argsort_bytes
from hansa.vertical.psi.ids import hash_ids

if TYPE_CHECKING:
    from hansa.deployment.identity import Credentials
    from hansa.deployment.wire.api import RunView

CLINIC_FEATURES: Final = ("age", "sex", "bmi", "bp")
"""The clinic's features, including body mass index and blood pressure. The laboratory holds the blood measurements."""
N_UNMATCHED: Final = 40
"""The number of each party's patients outside the intersection."""
N_NEW: Final = 6
"""The number of new patients for inference."""
_NODE_TOML: Final = """\
[data.patients]
source = "csv:{home}-patients.csv"
options = {{ ids = "patient"{target} }}

[data.newcomers]
source = "csv:{home}-newcomers.csv"
options = {{ ids = "patient" }}

[policy]
approval = "automatic"
submitters = ["ada"]
data = ["patients", "newcomers"]
protocols = ["vertical_regression", "joint_prediction"]
published_constructions_only = false  # the published encryption scheme would make the demo take minutes
"""


def vertical_demo(out: Path | None, json: bool) -> None:
    """Run the vertical demo, with the clinic, the laboratory and the hub as separate processes."""
    folder = numbered(out or Path("runs", "demo-*"))
    with open_work_dir() as work_dir:
        _VerticalDemo(work_dir, folder, json).run()


class _VerticalDemo:
    """One run of the vertical demo."""

    def __init__(self, work_dir: Path, folder: Path, json: bool) -> None:
        self.work_dir = work_dir
        self.folder = folder
        self.json = json

    def run(self) -> None:
        # The other demos load this module too, and must not need the extra of these protocols.
        from hansa.vertical import PSI, JointPrediction, VerticalRegression

        start_time = time.monotonic()
        self._print(
            "Splitting scikit-learn's diabetes patients: a clinic has the outcomes, and a laboratory the blood tests"
        )

        baseline_r2 = _write_tables(self.work_dir)
        with contextlib.ExitStack() as children:
            researcher = self._start_federation(children)

            # The last rows of the shared order are held out, because the clinic's baseline is scored on those.
            protocol = VerticalRegression(
                family="linear", epochs=6, optimizer=SGD(0.3), scheme="okamoto-uchiyama", align=PSI(split_key="none")
            )
            _, metrics = self._run_plan(researcher, Plan(protocol, name="diabetes", seed=7), "patients")

            inference_plan = Plan(JointPrediction(), name="newcomers", inputs={"model": "run:diabetes"})
            view, _ = self._run_plan(researcher, inference_plan, "newcomers")
            predictions = self._fetch_predictions(view)

        outbound = self._summarize_outbound()
        seconds = time.monotonic() - start_time
        if self.json:
            end_event = {
                "event": "end",
                "test": metrics,
                "alone": baseline_r2,
                "predictions": predictions,
                "left": outbound,
                "seconds": seconds,
                "folder": str(self.folder),
            }
            print(dumps(end_event), flush=True)
        else:
            show(f"  R² {metrics['test_r2']:.2f} on held-out patients (the clinic alone {baseline_r2:.2f})")
            for party, flows in outbound.items():
                show_detail(f"Verified the audit log of the {party}, which sent:")
                for disclosure, size in flows.items():
                    show_detail(f"  {size / 1e3:>8,.1f} kB: {disclosure}")
            show(
                f"Wrote {self.folder / 'result-guest.csv'}: {len(predictions)} predictions, which only the clinic learns"
            )

    def _start_federation(self, children: contextlib.ExitStack) -> Credentials:
        """Start the hub and both nodes as a real deployment does, and return the researcher's credentials."""
        targets = {"clinic": ', target = "progression"', "laboratory": ""}
        for name, target in targets.items():
            home = self.work_dir / name
            home.mkdir(mode=0o700)
            (home / "node.toml").write_text(_NODE_TOML.format(home=home, target=target), encoding="utf-8")

        federation = LocalFederation(children, self.work_dir)
        federation.start("diabetes", dict.fromkeys(targets, ()))
        researcher = federation.join_submitter()
        self._print("Started a hub and two nodes, connected over mutual TLS")
        return researcher

    def _run_plan(self, researcher: Credentials, plan: Plan, data: str) -> tuple[RunView, Mapping[str, float]]:
        """Run a plan on the nodes' datasets named ``data``; return its final status and its latest metrics."""
        from hansa.deployment import client
        from hansa.deployment.wire import api

        # The guest is the party that holds the labels, and the host holds only features.
        roles = {"guest": api.RolePlacement(("clinic",), data), "host": api.RolePlacement(("laboratory",), data)}
        run = client.ask(researcher, api.Submit(plan.to_toml(), plan.name, data, roles=roles), api.Submitted).run
        view, metrics = watch_until_end(researcher, client.find_run(researcher, run), self.json)
        if view.status != "completed":
            raise RunError(view.cause, party=view.party, round=view.round, remedy=view.remedy)

        return view, metrics

    def _fetch_predictions(self, view: RunView) -> dict[str, float]:
        """Fetch the predictions from the clinic's node, as its owner would."""
        from hansa.deployment.client import credentials_at
        from hansa.deployment.node import local_models
        from hansa.deployment.outputs.fetching import fetch

        home = self.work_dir / "clinic"
        self.folder.parent.mkdir(parents=True, exist_ok=True)
        tables = local_models.tables(home, view.run)
        fetch(credentials_at(home), view.run, self.folder, tables=tables)

        result_file = self.folder / "result-guest.csv"
        patients = _read_column(result_file, "id")
        predictions = _read_column(result_file, "prediction")
        return {patient: float(value) for patient, value in zip(patients, predictions, strict=True)}

    def _summarize_outbound(self) -> dict[str, dict[str, int]]:
        """Verify each party's audit log, and return the bytes it sent, grouped by what they disclose."""
        from hansa.deployment.audit_log import reader as audit

        outbound: dict[str, dict[str, int]] = {}
        for name in ("clinic", "laboratory"):
            log = self.work_dir / name / "audit.log"
            audit.verify(log)

            flows: dict[str, int] = {}
            for flow in audit.summary(log):
                flows[flow.discloses] = flows.get(flow.discloses, 0) + flow.bytes
            outbound[name] = flows

        return outbound

    def _print(self, text: str) -> None:
        if not self.json:
            show_step(text)


def _write_tables(work_dir: Path) -> float:
    """Write both parties' tables, and return the test R^2 of a baseline that uses only the clinic's features."""
    data = load("sklearn:diabetes")
    numbers = Key.root(0).child("patients").generator().permutation(len(data.x))
    ids = np.array([f"P{number:05}" for number in numbers])

    existing = range(len(ids) - N_NEW)
    new = range(len(ids) - N_NEW, len(ids))
    is_clinical = np.isin(data.features, CLINIC_FEATURES)

    # Each party lacks some of the other's patients, so that the intersection is not trivial.
    for party, columns, patients in (
        ("clinic", is_clinical, existing[N_UNMATCHED:]),
        ("laboratory", ~is_clinical, existing[:-N_UNMATCHED]),
    ):
        header = ["patient", *np.array(data.features)[columns]]
        x = data.x[:, columns]
        _write_csv(work_dir / f"{party}-newcomers.csv", header, [[ids[i], *x[i]] for i in new])

        if party == "clinic":
            header.append("progression")
            rows = [[ids[i], *x[i], data.y[i]] for i in patients]
        else:
            rows = [[ids[i], *x[i]] for i in patients]
        _write_csv(work_dir / f"{party}-patients.csv", header, rows)

    # The protocol orders the intersection by hashed ID, so this order gives the baseline the same train/test split.
    intersection = np.arange(N_UNMATCHED, len(existing) - N_UNMATCHED)
    intersection = intersection[argsort_bytes(hash_ids(ids[intersection], ("text",)))]
    return _score_least_squares(data.x[intersection][:, is_clinical], data.y[intersection])


def _score_least_squares(features: Array, y: Array) -> float:
    """Fit least squares with an intercept to the first rows, and return the R^2 on the last fifth."""
    n_train = count_train_rows(len(y), 0.2)
    x = np.column_stack([features, np.ones(len(y))])
    weights = np.linalg.lstsq(x[:n_train], y[:n_train], rcond=None)[0]
    return r2(y[n_train:], x[n_train:] @ weights)


def _write_csv(path: Path, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    path.write_text(format_csv(columns, rows), encoding="utf-8", newline="")


def _read_column(path: Path, name: str) -> list[str]:
    with path.open(newline="", encoding="utf-8") as file:
        return [unescape_cell(row[name]) for row in csv.DictReader(file)]


VERTICAL_DEMO.provide(vertical_demo)
