"""What the commands that need no federation show of a fleet's plan."""

import json
from pathlib import Path

import pytest

from tests.cli.test_commands import ran
from tests.fleet.phones import WITHOUT_DP, write_plan

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # so that the entry that a plan adds is removed afterwards


def write_statistics_plan(folder):
    protocol = {key: value for key, value in WITHOUT_DP.items() if key != "rounds"}
    protocol |= {"name": "fleet_statistics", "means": {"a": [-3.0, 3.0]}, "histograms": {"b": [-1.0, 1.0]}}
    return str(write_plan(folder, protocol=protocol, learner=None))


def test_analyze_prints_and_plots_means_and_histograms(tmp_path, capfd):
    plan_file = write_statistics_plan(tmp_path)

    answer = json.loads(ran(capfd, "analyze", plan_file, "--json"))
    printed = ran(capfd, "analyze", plan_file, "--plot", "answer.svg")

    mean, *shares = answer["estimates"]
    assert answer["reports"] == 4
    assert sum(share["value"] for share in shares) == pytest.approx(1)
    assert f"mean of a: {mean['value']:.4g}" in printed
    assert "shares of b" in Path("answer.svg").read_text()
