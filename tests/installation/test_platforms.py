"""Simulation on Windows and macOS and a federation on macOS, imitated on Linux in subprocesses."""

import json
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from hansa.cli.local.init import TEMPLATE
from hansa.core import platforms

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the imitation reads /proc")

PLAN = TEMPLATE.format(name="plan.toml").replace("rounds = 40", "rounds = 2").replace('"digits"', '"цифры"')
PRELUDE = """
import sys
from hansa.cli import main

def hansa(*arguments, code=0):
    try:
        main(arguments)
    except SystemExit as end:
        assert (end.code or 0) == code, (arguments, end.code)
"""


def imitate(platform, folder, program):
    """Run a program on an imitated platform, and return its result and the events that the imitation recorded."""
    site = folder / "site"
    site.mkdir()
    shutil.copy(Path(__file__).with_name("imitation") / "sitecustomize.py", site)
    (site / "platform").write_text(platform)
    (site / "events").touch()
    (folder / "plan.toml").write_text(PLAN, encoding="utf-8")
    (folder / "program.py").write_text(PRELUDE + textwrap.dedent(program), encoding="utf-8")
    variables = {**os.environ, "PYTHONPATH": str(site), "HANSA_HOME": str(folder / "home")}
    if platform == "windows":
        variables |= {"PYTHONIOENCODING": "cp1252", "PYTHONWARNDEFAULTENCODING": "1"}
    done = subprocess.run(
        [sys.executable, "program.py"], cwd=folder, env=variables, capture_output=True, encoding="utf-8", timeout=900, check=False
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done, set((site / "events").read_text().splitlines())


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["windows", "macos"])
def test_local_commands_run_and_workers_fall_back_to_one_process(platform, tmp_path):
    program = """
    from pathlib import Path
    hansa("explain", "plan.toml")
    hansa("simulate", "plan.toml", "--out", "one")
    hansa("simulate", "plan.toml", "--out", "two", "--workers", "2")
    assert Path("one/model.safetensors").read_bytes() == Path("two/model.safetensors").read_bytes()
    hansa("simulate", "plan.toml", "--resume", "one", "--set", "protocol.rounds=3")
    hansa("simulate", "plan.toml", "--out", "two", "--replace", "--workers", "0")
    hansa("compare", "one", "two")
    hansa("report", "one")
    hansa("export", "one", "card.md")
    hansa("partition", "plan.toml", "parties")
    """
    done, _ = imitate(platform, tmp_path, program)
    assert "цифры" in done.stdout
    assert "completed after 3 rounds" in done.stdout
    assert done.stderr.count("workers > 1 needs fork") == 1
    assert not list(tmp_path.glob(".partition-*"))


@pytest.mark.slow
def test_windows_imports_every_module_outside_the_federation(tmp_path):
    program = """
    import importlib, pathlib
    root = pathlib.Path(sys.modules["hansa"].__file__).parent
    federation = ("deployment", "_compat", "testing.loopback", "console.__main__", "console.audit_files", "console.hub_runs", "console.member")
    federation += ("cli.demo.horizontal", "cli.demo.review", "remote.", "console.oidc", "console.runs.hub_rows")
    federation += ("fleet.gateway", "fleet.intake", "fleet.virtual_devices", "fleet.diagnostics")
    heavy = ("learners.torch", "learners.sklearn", "learners.xgboost", "learners.lightgbm", "simulation.workers.ray")
    # These run in an app's environment, and no extra installs flwr.
    needs_flower = ("client.driver.flower.", "client.flower_api", "client.flower_script.party")
    for path in root.rglob("*.py"):
        name = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix("__init__").rstrip(".")
        if name and not name.startswith(federation + heavy + needs_flower):
            importlib.import_module(f"hansa.{name}")
    print("hansa.learners.jax.learner" in sys.modules, "hansa.console.server" in sys.modules)
    """
    assert imitate("windows", tmp_path, program)[0].stdout == "True True\n"


@pytest.mark.slow
def test_windows_serves_the_console_of_local_runs(tmp_path):
    program = """
    import http.client, subprocess, urllib.parse
    command = [sys.executable, "-m", "hansa", "console", ".", "--listen", "127.0.0.1:0"]
    console = subprocess.Popen(command, stdout=subprocess.PIPE, encoding="utf-8")
    try:
        link = urllib.parse.urlsplit(console.stdout.readline().split()[-1])
        connection = http.client.HTTPConnection(link.netloc, timeout=300)
        connection.request("GET", link.path)
        print(connection.getresponse().status)
    finally:
        console.kill()
    """
    assert imitate("windows", tmp_path, program)[0].stdout in ("200\n", "303\n")


@pytest.mark.slow
def test_windows_replaces_party_states_that_were_read(tmp_path):
    program = """
    import numpy as np
    from pathlib import Path
    from hansa.artifacts import party_states
    from hansa.core.message import Message
    from hansa.core.tensor import Tensor

    class State(Message, frozen=True):
        tag = "test.state/1"
        discloses = "nothing"
        weights: Tensor

    party_states.write(Path(), {"a": State(Tensor(np.zeros(1000)))})
    before = party_states.read(Path(), [State])
    party_states.write(Path(), {"a": State(Tensor(np.ones(1000)))})
    print(before.states["a"].weights.array.sum(), party_states.read(Path(), [State]).states["a"].weights.array.sum())
    """
    assert imitate("windows", tmp_path, program)[0].stdout == "0.0 1000.0\n"


@pytest.mark.slow
def test_windows_interrupts_parallel_trials_without_killing_them(tmp_path):
    program = """
    import pathlib, signal, threading, time
    from hansa.simulation.parallel_runs import process_pool_map

    def trial(name):
        try:
            pathlib.Path(f"{name}.began").touch()
            while True:
                time.sleep(0.02)
        except KeyboardInterrupt:
            pathlib.Path(f"{name}.saved").touch()

    def press_ctrl_c():
        while len(list(pathlib.Path().glob("*.began"))) < 2:
            time.sleep(0.02)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    if __name__ == "__main__":
        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Thread(target=press_ctrl_c).start()
        try:
            with process_pool_map(2) as each:
                list(each(trial, "ab"))
        except KeyboardInterrupt:
            print("interrupted")
    """
    assert imitate("windows", tmp_path, program)[0].stdout == "interrupted\n"
    assert sorted(path.name for path in tmp_path.glob("*.saved")) == ["a.saved", "b.saved"]


FEDERATION_COMMANDS = [
    "hub",
    "node",
    "invite a",
    "join token",
    "members",
    "revoke a",
    "submit plan.toml",
    "runs",
    "watch r",
    "logs r",
    "stop r",
    "resume r",
    "delete r",
    "quarantine list r",
    "quarantine release r p",
    "fetch r",
    "pending",
    "approve r",
    "reject r",
    "doctor",
    "backup b",
    "restore b",
    "demo",
    "demo --private",
    "demo vertical",
    "demo review",
    "audit",
    "audit verify",
    "audit head",
    "audit head --hub",
    "audit anchor f",
    "audit verify-proof f",
    "audit witness f --key k --listen 127.0.0.1:0",
    "console --home h",
    "console --login u",
    "predict r --id 1",
    "export r m.md --home h",
]


@pytest.mark.slow
def test_windows_points_every_federation_command_to_wsl(tmp_path):
    program = f"""
    for line in {FEDERATION_COMMANDS}:
        hansa(*line.split(), code=2)
    import hansa.deployment
    try:
        hansa.deployment.Hub
    except hansa.errors.ConfigError as error:
        print(error, file=sys.stderr)
    """
    lines = imitate("windows", tmp_path, program)[0].stderr.splitlines()
    assert [line for line in lines if "WSL 2 or in the container" not in line] == []
    assert len(lines) == len(FEDERATION_COMMANDS) + 1
    assert not (tmp_path / "home").exists()


@pytest.mark.slow
@pytest.mark.extended
def test_macos_runs_a_federation_with_full_fsync_and_a_boot_id(tmp_path):
    done, events = imitate("macos", tmp_path, 'hansa("demo", "--json")')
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
    assert imitate("macos", tmp_path, program)[0].stdout == "False\nTrue\n"


def test_windows_retries_a_rename_while_a_reader_has_the_file_open(tmp_path, monkeypatch):
    refusals, rename = [PermissionError(), PermissionError()], os.replace

    def replace(source, target):
        if refusals:
            raise refusals.pop()
        rename(source, target)

    monkeypatch.setattr(platforms, "WINDOWS", True)
    monkeypatch.setattr(os, "replace", replace)
    (tmp_path / "new").write_text("new")
    platforms.replace_file(tmp_path / "new", tmp_path / "status.json")
    assert (tmp_path / "status.json").read_text() == "new"
