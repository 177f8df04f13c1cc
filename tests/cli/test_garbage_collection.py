"""Speeding up a command's start must not change what happens to the user's objects at its exit."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

MODULE = """
import numpy as np

log = open("log.txt", "w")
log.write("imported")


def load():
    return np.arange(80.0).reshape(40, 2), np.arange(40) % 2
"""

PLAN = """
protocol = { name = "fedavg", rounds = 1, cohort = 2 }
learner = { name = "softmax" }
data = { source = "python:my_data:load", parties = 2 }
"""


def test_the_exit_flushes_a_file_that_the_users_module_keeps_open(tmp_path):
    (tmp_path / "my_data.py").write_text(MODULE)
    (tmp_path / "plan.toml").write_text(PLAN)

    subprocess.run(
        [sys.executable, "-m", "hansa", "explain", "plan.toml"], cwd=tmp_path, check=True, capture_output=True
    )

    assert (tmp_path / "log.txt").read_text() == "imported"
