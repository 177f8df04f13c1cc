"""What the commands that need no federation show of a fleet's plan."""

import json
import re
import sys
from pathlib import Path

import pytest

from hansa.cli.app import main
from tests.cli.invocation import ran
from tests.fleet.phones import PROTOCOL, WITHOUT_DP, write_plan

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


def write_torch_plan(folder, module_name, expression):
    pytest.importorskip("torch")
    source = f"""
import torch

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 3)

    def forward(self, x):
        return super().forward(x).{expression}
"""
    (folder / f"{module_name}.py").write_text(source)
    return str(write_plan(folder, learner={"name": "torch", "model": f"{module_name}:Net"}))


def test_explain_names_an_operator_that_devices_cannot_run(tmp_path, capfd):
    printed = ran(capfd, "explain", write_torch_plan(tmp_path, "with_cumprod", "cumprod(1)"))

    (warning,) = [line for line in printed.splitlines() if "hansa submit will reject" in line]
    assert "cumprod" in warning


def test_explain_says_whether_it_has_checked_the_export(tmp_path, capfd, monkeypatch):
    assert "is not checked, because it needs sample data" in ran(capfd, "explain", str(write_plan(tmp_path, data=None)))

    plan_file = str(write_plan(tmp_path))
    assert "devices can train this model" in ran(capfd, "explain", plan_file)

    monkeypatch.setitem(sys.modules, "onnx", None)
    assert re.search("is not checked: .*export", ran(capfd, "explain", plan_file))


def test_simulate_and_explain_call_the_contributors_devices(tmp_path, capfd):
    # Only noise that is independent in each round is compared with the clip norm.
    plan_file = str(write_plan(tmp_path, protocol=PROTOCOL | {"min_separation": 1}))

    explained = ran(capfd, "explain", plan_file, "-v")
    with pytest.raises(SystemExit):
        main(["simulate", plan_file, "-v"])

    assert "modes: 8 devices, 12 parameters" in capfd.readouterr().err
    assert "the noise on the mean of 4 devices" in explained
    assert "devices are weighted equally" in explained
