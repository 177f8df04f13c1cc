"""jobs/trees and peers/xgboost_federated: secure trees on 4,000 rows of ``mlc-churn`` at three sites.

The first grows 100 trees of depth 6 from exact histograms. The second runs the default job, against XGBoost's 100 such trees.

The figures are wall times. A job of one tree precedes each and is not timed, so that no side pays for compiling its
bytecode or for starting its services.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import pandas as pd

from bench import peers
from bench.federation import free_ports
from bench.figure import Disagreement, Figure, Figures, Size
from bench.jobs.namespace import measure_in_namespace
from bench.jobs.nodes import HANSA, add_latency, start_nodes, train_on_nodes
from bench.peers.deployed.services import open_services
from bench.public_data import find_data
from tests.releases.live import CURRENT

# The wheel xgboost-cpu lacks the federated plugin. The full one also requires NCCL, which only GPUs use.
XGBOOST: Final = peers.Peer(
    "xgboost_federated",
    [["--no-deps", "xgboost==3.2.0", "numpy", "scipy"]],
    "xgboost_federated_run.py",
    time.perf_counter,
)
_ENVIRONMENT: Final = {"PYTHONPATH": str(CURRENT.source), "PYTHONDONTWRITEBYTECODE": ""}
_ROUND_TRIP: Final = 0.05
_SITE_ROWS: Final = {"north": slice(0, 2000), "south": slice(2000, 3250), "west": slice(3250, 4000)}
_MAX_LOSS_GAP: Final = 0.08
"""The two systems hold out different rows, about 800 each, so their losses differ by chance."""
_PLAN: Final = """\
name = "churn"
target = "churn"

[protocol]
name = "boosting"
{protocol}

[learner]
name = "boosted_trees"
{learner}

[[aggregation]]
name = "clip"  # it does not change histograms
clip_norm = 1.0

[[aggregation]]
name = "secure_sum"

[data]
source = "csv:{folder}/*.csv"
"""
_EXACT_PROTOCOL: Final = "rounds = {trees}\npropose_trees = false"
_EXACT_LEARNER: Final = "max_depth = 6\nmax_bins = 64\ncolsample_bynode = 1.0"


class _Timing(NamedTuple):
    seconds: float
    loss: float = float("nan")


def measure_on_nodes(size: Size) -> Figures:
    """Compare the time from submission to model with that of ``hansa simulate``."""
    return measure_in_namespace(partial(_compare_with_simulation, size.of(100, 3)))


def measure_against_xgboost(size: Size) -> Figures:
    """Compare that time with XGBoost's federated training, with a round trip of 50 ms between each site and the server."""
    python = peers.ensure_environment(XGBOOST)
    return measure_in_namespace(partial(_compare_with_xgboost, python, size.of(100, 3)))


def _compare_with_simulation(trees: int) -> Figures:
    with _write_sites() as files:
        simulated = _time_simulation(files, trees)
        deployed = _time_nodes(files, trees)
    return [Figure("jobs/trees", deployed.seconds, "s", "the simulation", simulated.seconds)]


def _compare_with_xgboost(python: Path, trees: int) -> Figures:
    with _write_sites() as files:
        theirs = _time_xgboost(python, files, trees)
        ours = _time_nodes(files, None, _ROUND_TRIP)

    if not abs(ours.loss - theirs.loss) <= _MAX_LOSS_GAP:
        raise Disagreement(f"the test loss is {ours.loss:.3f}, and that of XGBoost {theirs.loss:.3f}")
    return [
        Figure("peers/xgboost_federated", ours.seconds, "s", "xgboost 3.2.0", theirs.seconds),
        Figure("peers/xgboost_federated/loss", ours.loss, "nats", "xgboost 3.2.0", theirs.loss),
    ]


@contextmanager
def _write_sites() -> Iterator[list[Path]]:
    """Yield the sites' files, in a temporary folder."""
    table = pd.read_csv(find_data("ordinary-tables", "mlc-churn.csv.gz")).sample(frac=1, random_state=0)
    with tempfile.TemporaryDirectory() as folder:
        for site, rows in _SITE_ROWS.items():
            table[rows].to_csv(Path(folder, f"{site}.csv"), index=False)
        yield sorted(Path(folder).iterdir())


def _write_plan(files: Sequence[Path], trees: int | None) -> Path:
    """Write a plan for so many exact trees, or for the default job."""
    settings = {"protocol": "", "learner": ""}
    if trees is not None:
        settings = {"protocol": _EXACT_PROTOCOL.format(trees=trees), "learner": _EXACT_LEARNER}

    plan_file = files[0].with_name("plan.toml")
    plan_file.write_text(_PLAN.format(**settings, folder=plan_file.parent), encoding="utf-8")
    return plan_file


def _time_simulation(files: Sequence[Path], trees: int) -> _Timing:
    with open_services(_ENVIRONMENT) as services:
        services.run("simulate", *HANSA, "simulate", _write_plan(files, 1), "--out", "warm-up")

        start = time.perf_counter()
        services.run("simulate", *HANSA, "simulate", _write_plan(files, trees), "--out", "run")
        return _Timing(time.perf_counter() - start)


def _time_nodes(files: Sequence[Path], trees: int | None, round_trip: float = 0.0) -> _Timing:
    with open_services(_ENVIRONMENT) as services:
        start_nodes(services, files, round_trip, admitted=["allow_exact_histograms"])
        train_on_nodes(services, _write_plan(files, 1))

        start = time.perf_counter()
        _model, loss = train_on_nodes(services, _write_plan(files, trees))
        return _Timing(time.perf_counter() - start, loss)


def _time_xgboost(python: Path, files: Sequence[Path], trees: int) -> _Timing:
    table = pd.concat({file.stem: pd.read_csv(file) for file in files})
    labels = table.pop("churn") == "yes"
    features = pd.get_dummies(table).astype(np.float32)
    script = peers.HERE / XGBOOST.script

    with open_services({}) as services:
        (server_port,) = free_ports(1)
        services.start("server", python, script, "server", server_port, len(files))
        services.wait_for_output("server", "listening")
        port = add_latency(services, server_port, _ROUND_TRIP)

        for rank, file in enumerate(files):
            np.savez(services.folder / f"{rank}.npz", x=features.loc[file.stem], y=labels.loc[file.stem])
            services.start(file.stem, python, script, "site", port, len(files), rank, trees)

        services.wait_for_output(files[0].stem, "trained")
        result = json.loads((services.folder / "0.json").read_text(encoding="ascii"))
        return _Timing(result["seconds"], result["loss"])
