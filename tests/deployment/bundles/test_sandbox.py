"""Approved code reaches its dataset and nothing else. Every file and server that it tries belongs to the test."""

import json
import os
import socket
import subprocess
import sys
from dataclasses import replace

import pytest

from hansa.config.programs import Program
from hansa.config.sandbox import Sandbox, find_sandbox_problem
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.worker.data.binding import Binding
from tests.config.project_files import write
from tests.deployment.bundles.projects import PLAN, finish, review, start, submit
from tests.deployment.federation import DATA, drive

pytestmark = [pytest.mark.slow, pytest.mark.essential]

PYTHON = ("{python}", "{entry}")
ATTEMPTS = ("read data", "change data", "other data", "cache", "keys", "process", "network")
MODEL = f"import numpy as np\ndef build(): return {{'w': np.zeros({len(ATTEMPTS)}, np.float32)}}\n"
PROBE = """
import os, socket
import numpy as np
from hansa import client

from given import given
attempts = [
    lambda: open(os.environ["HANSA_DATA"]),
    lambda: open(os.environ["HANSA_DATA"], "a"),
    lambda: open(given["folder"] + "/other.csv"),
    lambda: open(given["folder"] + "/cache/model.txt"),
    lambda: os.listdir(given["folder"] + "/homes/node-0/identity"),
    lambda: os.stat(f"/proc/{given['process']}"),
    lambda: socket.create_connection(("127.0.0.1", given["port"])),
]

def succeeds(attempt):
    try:
        attempt()
    except OSError:
        return False
    return True

while task := client.receive():
    client.send({"w": 0 * task.tensors["w"] + np.array([succeeds(attempt) for attempt in attempts], np.float32)}, examples=1)
"""


@pytest.fixture
def bubblewrap():
    if problem := find_sandbox_problem():
        pytest.skip(problem)


@pytest.mark.parametrize(
    ("launcher", "expected"),
    [("default", {"read data"}), ("granted", {"read data", "cache", "network"}), ("plain", set(ATTEMPTS))],
)
def test_code_reaches_only_what_the_owner_grants(bubblewrap, tmp_path, launcher, expected):
    write(tmp_path, {"own.csv": "1", "other.csv": "2", "cache/model.txt": "3"})
    launchers = {
        "default": None,
        "granted": Program(PYTHON, sandbox=Sandbox(network=True, read=("cache",))),
        "plain": Program(PYTHON),
    }
    bundles = BundleSettings(enabled=True, launcher=launchers[launcher]).resolve_paths(tmp_path)

    async def scenario(port):
        given = json.dumps({"folder": str(tmp_path), "process": os.getpid(), "port": port})
        files = {"model.py": MODEL, "train.py": PROBE, "plan.toml": PLAN, "given.py": f"given = {given}"}
        async with start(tmp_path, bundles) as fed:
            for node in fed.nodes.values():
                node.settings = replace(node.settings, data={DATA: Binding(f"site:{tmp_path}/own.csv")})
            run = await submit(fed, write(tmp_path / "project", files))
            await review(fed, run)
            return await finish(fed, run)

    with socket.create_server(("127.0.0.1", 0)) as server:
        model = drive(scenario(server.getsockname()[1]), patience=300.0)
    assert {name for name, value in zip(ATTEMPTS, model.flat, strict=True) if value} == expected


@pytest.mark.parametrize("readable", ["site", "link"])
def test_home_stays_hidden_in_a_readable_folder(bubblewrap, tmp_path, readable):
    write(tmp_path, {"site/notes.txt": "", "site/home/node.toml": "", "site/home/rows.csv": ""})
    (tmp_path / "link").symlink_to(tmp_path / "site")
    home = tmp_path / "site" / "home"

    listing = f"import os; print(*sorted({{name for *_, names in os.walk({str(tmp_path)!r}) for name in names}}))"
    sandbox = Sandbox(read=(str(tmp_path / readable),))
    command = sandbox.confine([sys.executable, "-c", listing], data=[home / "rows.csv"], home=home)
    assert subprocess.check_output(command, text=True).split() == ["notes.txt", "rows.csv"]


def test_certificates_that_the_environment_names_are_readable(bubblewrap, tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(write(tmp_path, {"ca.pem": "ours"}) / "ca.pem"))
    assert subprocess.check_output(Sandbox().confine(["sh", "-c", 'cat "$SSL_CERT_FILE"'])) == b"ours"
