"""The programs of ``examples/custom_protocols`` print what their README shows. ``tests/custom_protocols`` tests their laws."""

import re
from dataclasses import replace

import pytest

pytestmark = pytest.mark.slow


def test_programs_print_what_the_readme_shows(run_example):
    pytest.importorskip("sklearn")
    fedavg = run_example("custom_protocols", script="fedavg_from_scratch.py")
    fine_tuning = fedavg.run("fine_tuning.py")
    vertical = fedavg.run("vertical_from_scratch.py")

    replace(fedavg, output=fedavg.output + fine_tuning + vertical).check_output()
    assert fedavg.read_row("max weight difference")[0] < 1e-5

    losses = re.findall(r"loss (\S+) -> (\S+)", fine_tuning)
    assert len(losses) == 4
    assert all(float(after) < float(before) for before, after in losses)
