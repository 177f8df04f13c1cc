"""jobs/scorecard and jobs/secureboost: the vertical starters on two new nodes, at two sizes and against earlier releases.

A bank and a partner have the same customers, and each has every second feature of a table. The plans name no scheme, so
the hub selects what the nodes allow, and their owners have admitted Okamoto-Uchiyama keys. Times are wall times on the hub's
clock, from the start of the approved run.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pandas as pd
import pytest

from bench.figure import Disagreement, Figure, Size, Unavailable
from bench.jobs.nodes import run_on_nodes, start_nodes
from bench.jobs.scale import write_table
from bench.memory import PeakTreeMemory
from bench.peers.deployed.services import Services, open_services
from bench.public_data import find_data
from tests.releases.live import CURRENT, Release, extract_release

_MIN_AUC: Final = 0.6
_SAMPLE_INTERVAL: Final = 0.5
"""The seconds between samples of the memory, which take their time from the nodes' cores."""
_TREES_PLAN: Final = """\
name = "credit"

[protocol]
name = "secureboost"
trees = {{ rounds = {trees}{shape} }}
"""
_SCORECARD_PLAN: Final = """\
name = "credit"

[protocol]
name = "mpc_regression"
encryption = "112-bit"
bands = 8
scorecard = { points = 600, odds = 50, pdo = 20, bad_class = "yes" }
"""
_SCORECARD_COLUMNS: Final = 20
_FORMER_SHAPE: Final = ", max_depth = 6, max_bins = 64, validation_fraction = 0.0"


class _Cost(NamedTuple):
    seconds: float
    psi_seconds: float
    round_seconds: float
    megabytes: float
    node_megabytes: float


def measure_against_release(size: Size) -> Iterator[Figure]:
    """Compare the time per tree with that of 0.5.0, on 2,000 and 4,000 rows of ``credit-data``.

    Raises:
        Unavailable: the table or the git history is missing.
    """
    table = pd.read_csv(find_data("ordinary-tables", "credit-data.csv.gz")).sample(frac=1, random_state=0)
    trees = size.of(8, 3)
    plan = _TREES_PLAN.format(trees=trees, shape="")
    plan_of_same_trees = _TREES_PLAN.format(trees=trees, shape=_FORMER_SHAPE)
    former_plan = f'defaults = "0.5"\n{plan}'  # an earlier release needs this line for its best defaults

    release = _find_release("0.5.0")
    for rows in (2000,) if size.quick else (2000, 4000):
        sample = table[: size.of(rows, 500)]
        (former,) = _run_jobs(release, sample, "Status", [former_plan])
        starter, same_trees = _run_jobs(CURRENT, sample, "Status", [plan, plan_of_same_trees])

        name = f"jobs/secureboost/release/{rows}"
        yield Figure(name, starter.round_seconds, "s/tree", "Hansa 0.5.0", former.round_seconds)
        yield Figure(f"{name}/same_trees", same_trees.round_seconds, "s/tree", "Hansa 0.5.0", former.round_seconds)


def measure_trees(size: Size) -> Iterator[Figure]:
    """Measure PSI and ten trees on 100,000 shared rows, against 10,000."""
    table = _generate_table(size.of(100_000, 5000))
    plans = [_TREES_PLAN.format(trees=size.of(10, 3), shape="")]
    (small,) = _run_jobs(CURRENT, table[: len(table) // 10], "ill", plans)
    (large,) = _run_jobs(CURRENT, table, "ill", plans)

    baseline = "a tenth of the rows"
    yield Figure("jobs/secureboost/rows", large.seconds, "s", baseline, small.seconds)
    yield Figure("jobs/secureboost/rows/psi", large.psi_seconds, "s", baseline, small.psi_seconds)
    yield Figure("jobs/secureboost/rows/tree", large.round_seconds, "s/tree", baseline, small.round_seconds)
    yield Figure("jobs/secureboost/rows/traffic", large.megabytes, "MB", baseline, small.megabytes)
    yield Figure("jobs/secureboost/rows/memory", large.node_megabytes, "MB", baseline, small.node_megabytes)


def measure_scorecard(size: Size) -> Iterator[Figure]:
    """Compare PSI and the whole training of the default scorecard on 100,000 shared rows with those of 0.7.0.

    Raises:
        Unavailable: the git history is missing.
    """
    table = _generate_table(size.of(100_000, 3000))
    table = table[[*table.columns.drop("ill")[: size.of(_SCORECARD_COLUMNS, 4)], "ill"]]
    (former,) = _run_jobs(_find_release("0.7.0"), table, "ill", [f'defaults = "0.7"\n{_SCORECARD_PLAN}'])
    (current,) = _run_jobs(CURRENT, table, "ill", [_SCORECARD_PLAN])

    baseline = "Hansa 0.7.0"
    yield Figure("jobs/scorecard", current.seconds, "s", baseline, former.seconds)
    yield Figure("jobs/scorecard/psi", current.psi_seconds, "s", baseline, former.psi_seconds)
    yield Figure("jobs/scorecard/traffic", current.megabytes, "MB", baseline, former.megabytes)
    yield Figure("jobs/scorecard/memory", current.node_megabytes, "MB", baseline, former.node_megabytes)


def _find_release(version: str) -> Release:
    try:
        return extract_release(version)
    except pytest.skip.Exception as missing:
        raise Unavailable(str(missing)) from None


def _generate_table(rows: int) -> pd.DataFrame:
    with tempfile.TemporaryDirectory() as folder:
        write_table(Path(folder, "table.csv"), rows)
        return pd.read_csv(Path(folder, "table.csv"))


def _run_jobs(release: Release, table: pd.DataFrame, target: str, plans: list[str]) -> list[_Cost]:
    """Start a hub and two nodes of a release, and return the cost of each plan on them."""
    with open_services({"PYTHONPATH": str(release.source), "PYTHONDONTWRITEBYTECODE": ""}) as services:
        features = list(table.columns.drop(target))
        bank = services.folder / "bank.csv"
        partner = services.folder / "partner.csv"
        table[[*features[1::2], target]].to_csv(bank, index_label="customer")
        table[features[::2]].to_csv(partner, index_label="customer")

        # A node of 0.5.0 takes these options only from its owner.
        options = {"bank": f"?ids=customer&target={target}", "partner": "?ids=customer"}
        admitted = ["allow_okamoto_uchiyama"] if release == CURRENT else []  # the earlier releases allow it by default
        start_nodes(services, [bank, partner], options=options, admitted=admitted)
        return [_measure_plan(services, plan) for plan in plans]


def _measure_plan(services: Services, plan: str) -> _Cost:
    plan_file = services.folder / "plan.toml"
    plan_file.write_text(plan, encoding="utf-8")

    bank = PeakTreeMemory([services.get_pid("bank")], interval=_SAMPLE_INTERVAL)
    partner = PeakTreeMemory([services.get_pid("partner")], interval=_SAMPLE_INTERVAL)
    with bank, partner:
        run = run_on_nodes(services, plan_file, roles={"guest": "bank", "host": "partner"})

    if not run.metrics["test_roc_auc"] > _MIN_AUC:
        raise Disagreement(f"the model has learned nothing: its test AUC is {run.metrics['test_roc_auc']:.3f}")

    # The first tree also pays for the key and its tables, and the last one prepares no encryptions for another.
    ends = {record.round: record.time for record in run.history}
    rounds = max(ends)
    return _Cost(
        seconds=ends[rounds],
        psi_seconds=ends[0],
        round_seconds=(ends[rounds - 1] - ends[1]) / (rounds - 2),
        megabytes=sum(traffic.nbytes for traffic in run.traffic.values()) / 1e6,
        node_megabytes=max(bank.anonymous, partner.anonymous) / 1e6,
    )
