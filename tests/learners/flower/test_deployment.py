"""An imported Flower app over a hub and three nodes, each a real process."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import hansa
from hansa.cli import main
from hansa.deployment.node import owner_socket
from tests.deployment.faults.process_cluster import free_port
from tests.learners.flower.projects import run_with_flower, write_project

pytestmark = pytest.mark.slow

NODES = ("north", "south", "west")
POLICY = '[policy]\napproval = "automatic"\n' + "".join(
    f'{name} = ["*"]\n' for name in ("submitters", "data", "protocols", "learners", "code")
)
SECURE_SUM = """
[[aggregation]]
name = "clip"
clip_norm = 10.0

[[aggregation]]
name = "secure_sum"
weights = "examples"
max_weight = 400
"""
TIMEOUT = 300


def run_command(*words):
    with pytest.raises(SystemExit) as ended:
        main([*map(str, words)])
    assert not ended.value.code


class Machines(contextlib.ExitStack):
    """The processes of a federation. Only the nodes can import flwr and the app."""

    def __init__(self, folder, project):
        super().__init__()
        self.folder, self.project, self.processes = folder, project, {}

    def start(self, name, *flags):
        source = str(Path(hansa.__file__).parents[1])
        path = source if name == "hub" else os.pathsep.join([os.environ.get("PYTHONPATH", ""), str(self.project)])
        ready = self.folder / f"{name}.ready"
        ready.unlink(missing_ok=True)
        command = ["-m", "hansa", "hub" if name == "hub" else "node", "--home", name, "--ready-file", ready, *flags]
        log = self.enter_context((self.folder / f"{name}.log").open("a"))
        process = self.processes[name] = subprocess.Popen(
            [sys.executable, *command], cwd=self.folder, env=os.environ | {"PYTHONPATH": path}, stdout=log, stderr=log
        )
        self.callback(process.wait)
        self.callback(process.terminate)
        deadline = time.monotonic() + TIMEOUT
        while not ready.exists():
            assert process.poll() is None, (self.folder / f"{name}.log").read_text()
            assert time.monotonic() < deadline
            time.sleep(0.02)


def deploy(machines, options, programs=""):
    """Start a hub, and a node with each of the options."""
    folder, address = machines.folder, f"127.0.0.1:{free_port()}"
    machines.start("hub", "--federation", "league", "--listen", address)
    machines.processes["hub"].terminate()
    machines.processes["hub"].wait()
    (folder / "hub/hub.toml").write_text(f'listen = "{address}"\n[policy]\nallowed_imports = ["*"]\n')
    machines.start("hub")
    for name, own in zip(NODES, options, strict=True):
        run_command("invite", name, "--out", folder / f"{name}.token", "--home", folder / "hub")
        run_command("join", folder / f"{name}.token", "--home", folder / name)
        (folder / name / "node.toml").write_text(
            f'[data.tiny]\nsource = "site:"\noptions = {{ {own} }}\n{programs}{POLICY}'
        )
        machines.start(name)


def test_secure_run_equals_flower_after_hub_and_node_are_killed_in_training(tmp_path, capsys):
    project, hub, trigger = write_project(tmp_path / "app"), tmp_path / "hub", tmp_path / "trigger"
    run_command("import", "flower", project)
    plan = project / "plan.toml"
    plan.write_text(plan.read_text().replace('[[aggregation]]\nname = "mean"\n', SECURE_SUM))
    assert "secure_sum" in plan.read_text()
    options = [f"partition-id = {index}, num-partitions = 3" for index in range(3)]
    options[0] += f', trigger = "{trigger}"'
    with Machines(tmp_path, project) as machines:
        deploy(machines, options)
        victims = {name: machines.processes[name] for name in ("hub", "north")}
        trigger.write_text(" ".join(str(process.pid) for process in victims.values()))
        capsys.readouterr()
        run_command("submit", plan, "--data", "tiny", "--home", hub, "--json")
        run = json.loads(capsys.readouterr().out)["run"]
        for name, process in victims.items():
            assert process.wait(TIMEOUT) == -signal.SIGKILL
            machines.start(name)
        run_command("watch", run, "--home", hub)
        run_command("fetch", run, "--out", tmp_path / "result", "--home", hub)
    model = load_file(tmp_path / "result/model.safetensors")
    for name, expected in zip(("z.weight", "a.bias"), run_with_flower(), strict=True):
        np.testing.assert_allclose(model[name], expected, rtol=0, atol=1e-5)


def test_app_in_a_bundle_equals_flower_without_being_installed(tmp_path, capsys):
    project, hub = write_project(tmp_path / "app"), tmp_path / "hub"
    run_command("import", "flower", project)
    launcher = '[bundles]\nenabled = true\nlauncher = { command = ["python", "{entry}"] }\n'
    with Machines(tmp_path, tmp_path / "nothing") as machines:
        deploy(machines, [f"partition-id = {index}, num-partitions = 3" for index in range(3)], launcher)
        capsys.readouterr()
        run_command("submit", project / "plan.toml", "--code", project, "--data", "tiny", "--home", hub, "--json")
        run, deadline = json.loads(capsys.readouterr().out)["run"], time.monotonic() + TIMEOUT
        for name in NODES:
            while not owner_socket.list_pending(tmp_path / name).runs:
                assert time.monotonic() < deadline
                time.sleep(0.1)
            run_command("pending", run, "--save-code", tmp_path / f"{name}-code", "--home", tmp_path / name)
            assert "+ app = ClientApp(mods=[count_calls])" in capsys.readouterr().out
            assert (tmp_path / f"{name}-code/tiny_app.py").read_text() == (project / "tiny_app.py").read_text()
            run_command("approve", run, "--home", tmp_path / name)
        run_command("watch", run, "--home", hub)
        run_command("fetch", run, "--out", tmp_path / "result", "--home", hub)
    model = load_file(tmp_path / "result/model.safetensors")
    for name, expected in zip(("z.weight", "a.bias"), run_with_flower(), strict=True):
        np.testing.assert_allclose(model[name], expected, rtol=0, atol=1e-5)
