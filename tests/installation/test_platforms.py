"""Simulation and a federation on macOS, imitated on Linux in subprocesses."""

import json
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.installation.local_commands import LOCAL_COMMANDS, PLAN

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the imitation runs on Linux")

PRELUDE = """
import sys
from hansa.cli import main

def hansa(*arguments, code=0):
    try:
        main(arguments)
    except SystemExit as end:
        assert (end.code or 0) == code, (arguments, end.code)
"""


def imitate(folder, program):
    """Run a program on an imitated macOS, and return its result and the events that the imitation recorded."""
    site = folder / "site"
    site.mkdir()
    shutil.copy(Path(__file__).with_name("imitation") / "sitecustomize.py", site)
    (site / "events").touch()
    (folder / "plan.toml").write_text(PLAN, encoding="utf-8")
    (folder / "program.py").write_text(PRELUDE + textwrap.dedent(program), encoding="utf-8")
    variables = {**os.environ, "PYTHONPATH": str(site), "HANSA_HOME": str(folder / "home")}
    done = subprocess.run(
        [sys.executable, "program.py"], cwd=folder, env=variables, capture_output=True, encoding="utf-8", timeout=900, check=False
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done, set((site / "events").read_text().splitlines())


@pytest.mark.slow
def test_local_commands_run_and_workers_fall_back_to_one_process(tmp_path):
    done, _ = imitate(tmp_path, LOCAL_COMMANDS)
    assert "цифры" in done.stdout
    assert "Completed after 3 rounds" in done.stdout
    assert done.stderr.count("workers > 1 needs fork") == 1
    assert not list(tmp_path.glob(".partition-*"))


@pytest.mark.slow
def test_macos_runs_a_federation_with_full_fsync_and_a_boot_id(tmp_path):
    done, events = imitate(tmp_path, 'hansa("demo", "--json")')
    assert json.loads(done.stdout.splitlines()[-1])["test"]["federated"]["accuracy"] > 0.9
    # Only a worker asks for as many files as there are, so the imitation reached the workers too.
    assert {"F_FULLFSYNC", "boot id", "open files 10240"} <= events
    assert "plain fsync" not in events


@pytest.mark.slow
def test_macos_enforces_the_memory_limit_without_rlimit_as(tmp_path):
    program = """
    import resource, threading
    from hansa.deployment.process.limits import limit_memory
    exceeded = threading.Event()
    limit = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 + 50_000_000
    limit_memory(limit, exceeded.set)
    print(exceeded.wait(0.3))
    held = b"x" * limit
    print(exceeded.wait(60))
    """
    assert imitate(tmp_path, program)[0].stdout == "False\nTrue\n"
