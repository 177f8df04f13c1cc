"""``hansa grid`` writes a paper's files, and ``hansa compare`` derives the same ones from its run folders."""

from __future__ import annotations

import json
from pathlib import Path
from xml.etree import ElementTree as ET

import pandas as pd
import pytest

from hansa.cli import main
from tests.cli.invocation import ran
from tests.search.plans import PLAN_TEXT

GRID_TABLE = """
[grid]
seeds = 2
metrics = ["test_loss"]
vary.data.partition.alpha = [0.5, 10.0]
"""

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _inside(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(PLAN_TEXT + GRID_TABLE)


def test_grid_and_compare_write_the_same_table(capfd):
    command = ["grid", "plan.toml", "--set", "protocol.rounds=1", "--vary", "protocol=fedavg,scaffold"]
    command += ["--x", "bytes"]  # which needs the real secure sum
    output = ran(capfd, *command)
    folder = Path("runs", "plan-grid")
    assert "Final test_loss" in output and r"\toprule" in (folder / "table.tex").read_text()
    assert "traffic (kB)" in "".join(ET.parse(folder / "figure.svg").getroot().itertext())

    ran(capfd, "compare", *map(str, folder.glob("*-seed*")), "--out", "compared")
    means = []
    for table, protocol in ((folder / "table.csv", "protocol"), ("compared/table.csv", "protocol.name")):
        frame = pd.read_csv(table).sort_values([protocol, "data.partition.alpha", "metric"])
        means.append(frame["mean"].tolist())
    assert means[0] == pytest.approx(means[1])

    repeated = json.loads(ran(capfd, *command, "--json"))
    assert (repeated["status"], repeated["reused"], len(repeated["runs"])) == ("completed", 8, 8)


def test_compare_says_why_emulated_runs_have_no_bytes(capfd):
    ran(capfd, "grid", "plan.toml", "--set", "protocol.rounds=1")
    folders = map(str, Path("runs", "plan-grid").glob("*-seed*"))

    with pytest.raises(SystemExit):
        main(["compare", *folders, "--metric", "bytes", "--out", "compared"])
    assert "emulate_secure_sums = false" in " ".join(capfd.readouterr().err.split())


def test_exit_codes(capfd):
    ran(capfd, "grid", "plan.toml", "--x", "epsilon", code=2)
    ran(capfd, "grid", "plan.toml", "--vary", "protocol.cohort=2,9", code=2)
    assert not Path("runs").exists()

    lossy = ["--set", "simulation.faults.drop=0.99", "--set", "protocol.deadline=1.0"]
    assert "No run has completed" in ran(capfd, "grid", "plan.toml", "--seeds", "1", *lossy, code=1)
