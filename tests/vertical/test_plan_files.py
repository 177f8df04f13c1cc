"""A vertical plan file gives a data source for each party."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import hansa as hs
from hansa.cli import main
from hansa.errors import PlanError

PLAN = """\
name = "customers"
[protocol]
name = "psi"
[data.roles]
guest = "csv:loans.csv?ids=customer&target=default"
host = { telecom = "csv:accounts.csv?ids=name" }
"""


@pytest.fixture
def plan(tmp_path: Path) -> Path:
    (tmp_path / "loans.csv").write_text("customer,amount,default\nada,3.5,0\nbob,1.5,1\neve,2.5,0\n")
    (tmp_path / "accounts.csv").write_text("name,calls\nEve,7\nAda,9\n")
    (tmp_path / "customers.toml").write_text(PLAN)
    return tmp_path / "customers.toml"


def test_runs_from_command_line(plan: Path, capfd: pytest.CaptureFixture[str]) -> None:
    for command in ("explain", "simulate"):
        with pytest.raises(SystemExit) as exit_info:
            main([command, str(plan), *(["--out", str(plan.parent / "run")] if command == "simulate" else [])])
        assert exit_info.value.code == 0
    output = capfd.readouterr().out
    assert "guarantee: each role sees only the messages listed" in output and "the model each" not in output
    assert re.search(r"rows in common +2\n", output)
    rows = [sorted((plan.parent / "run" / f"result-{party}.csv").read_text().split()) for party in ("guest", "telecom")]
    assert rows == [["0", "2", "row"], ["0", "1", "row"]]


def test_data_needs_either_source_or_roles(plan: Path) -> None:
    for text in (
        PLAN.replace("[data.roles]", '[data]\nsource = "sklearn:iris"\n[data.roles]'),
        PLAN.partition("guest")[0],
    ):
        plan.write_text(text)
        with pytest.raises(PlanError, match=r"\[data\] needs either source, or roles with a source each"):
            hs.Plan.load(plan)
