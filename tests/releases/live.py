"""Federations on 127.0.0.1 whose hub, nodes and commands run as processes, of today's release or of an earlier one."""

import contextlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

from hansa.deployment import client
from hansa.deployment.wire import api
from tests.releases.harness import ROOT, SOURCE, TIMEOUT, wait_for, wait_or_kill, write_text
from tests.releases.versions import COMMITS

EXTRACTED = ROOT / ".venv" / "releases"
NODES = ("east", "north", "south", "west")
NODE_TOML = """[data.patients]
source = "csv:../rows.csv?target=ill"
partition = {{ name = "dirichlet", alpha = 5.0 }}
parties = 4
party = {party}
seed = 3
test = 0.2
[policy]
approval = "automatic"
submitters = ["*"]
data = ["*"]
protocols = ["*"]
learners = ["*"]
servers = ["*"]
least_parties = 1
"""


@dataclass(frozen=True)
class Release:
    """A source tree that the current interpreter runs; PYTHONPATH also reaches the workers."""

    source: Path

    @property
    def env(self):
        # Without cached bytecode, each of the many processes would compile the package.
        inherited = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        return {**inherited, "PYTHONPATH": str(self.source), "OMP_NUM_THREADS": "1", "COLUMNS": "200"}


CURRENT = Release(SOURCE.parent)


def extract_release(version):
    """Return a release from the git history. Without the history, skip the test.

    A release never changes, and compiling it takes longer than a test. So its source and bytecode are kept for all
    later tests and runs.
    """
    folder = EXTRACTED / COMMITS[version]
    if not folder.exists():
        EXTRACTED.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=EXTRACTED) as draft:
            _write_source(version, Path(draft))
            with contextlib.suppress(OSError):  # another process of this run has been faster
                Path(draft, "src").rename(folder)
    return Release(folder)


def _write_source(version, folder):
    commit = COMMITS[version]
    try:
        archive = subprocess.run(["git", "archive", commit, "src"], cwd=ROOT, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"commit {commit} is not in this checkout's git history: {error}")

    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")

    # A machine announces the version in its package metadata, and 0.2.0 calls itself 0.1.0.
    announced = "0.1.0" if version == "0.2.0" else version
    metadata = folder / "src" / f"hansa-{announced}.dist-info" / "METADATA"
    write_text(metadata, f"Metadata-Version: 2.1\nName: hansa\nVersion: {announced}\n")


class Federation(contextlib.AbstractContextManager):
    """Homes named ``hub``, ``ada`` (a submitter) and after the nodes, in one folder."""

    def __init__(self, folder):
        self.folder = folder
        self.processes = {}
        self._write_rows()
        self._set_hub_address("127.0.0.1:0")

    def __exit__(self, *_):
        self.stop(*self.processes)

    # Files

    def _write_rows(self):
        """Write the synthetic table of all nodes."""
        features = np.random.default_rng(0).normal(size=(240, 3)).round(2)
        rows = "".join(f"{a},{b},{c},{'yes' if a + b > 0 else 'no'}\n" for a, b, c in features)
        write_text(self.folder / "rows.csv", f"a,b,c,ill\n{rows}")

    def read_log(self, name):
        """Return what a machine has printed since its last start."""
        return (self.folder / f"{name}.log").read_text(encoding="utf-8")

    # Commands

    def run(self, release, home, *words):
        """Run a command to its end."""
        command = [sys.executable, "-m", "hansa", *map(str, words), "--home", home]
        return subprocess.run(
            command, cwd=self.folder, env=release.env, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )

    def output(self, release, home, *words):
        """Return what a successful command prints."""
        done = self.run(release, home, *words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def ask(self, release, home, *words):
        """Return a successful command's JSON."""
        return json.loads(self.output(release, home, *words, "--json"))

    def list_versions(self, release):
        """Return the version of each node, as ``hansa members`` reports it."""
        members = self.ask(release, "hub", "members")
        return {member["name"]: member["software"] for member in members if member["kind"] == "node"}

    # Machines

    def enrol(self, hub, commands, nodes):
        """Start the hub, and let the submitter and the nodes join. Each argument gives the releases to use."""
        self.start_hub(hub)
        self.join(commands, "ada", "submitter")
        for name, release in nodes.items():
            self.join(release, name)

    def start_hub(self, release):
        """Start the hub; after a restart it has the same port."""
        ready_file = self.folder / "hub.ready"
        ready_file.unlink(missing_ok=True)
        flags = ["--ready-file", str(ready_file)]
        if not (self.folder / "hub" / "authority").exists():
            flags += ["--federation", "mixed"]

        process = self._spawn(release, "hub", "hub", *flags)
        wait_for(lambda: ready_file.exists() or process.poll() is not None)
        assert process.poll() is None, self.read_log("hub")
        self._set_hub_address(ready_file.read_text(encoding="ascii").strip())

    def join(self, release, name, kind="node"):
        """Invite a member, and join with the hub's release."""
        if release == CURRENT:  # this saves two processes
            operator = client.credentials_at(self.folder / "hub")
            client.join(self.folder / name, client.ask(operator, api.Invite(name, kind), api.Invited).token)
        else:
            invitation = self.output(release, "hub", "invite", name, "--kind", kind)
            self.output(release, name, "join", re.search(r"hansa1-\S+", invitation)[0])

        if kind == "node":
            write_text(self.folder / name / "node.toml", NODE_TOML.format(party=NODES.index(name)))

    def start_nodes(self, releases):
        """Start nodes, each with its release, and wait until each has connected or exited."""
        for name, release in releases.items():
            self._spawn(release, "node", name)
        wait_for(lambda: all("connected" in self.read_log(name) or self.processes[name].poll() for name in releases))

    def stop(self, *names):
        """Stop machines. All get the signal first, so that they shut down side by side."""
        stopping = [self.processes.pop(name) for name in names]
        for process in stopping:
            process.terminate()
        for process in stopping:
            wait_or_kill(process)

    def _set_hub_address(self, address):
        write_text(self.folder / "hub" / "hub.toml", f'listen = "{address}"\n')

    def _spawn(self, release, kind, name, *flags):
        command = [sys.executable, "-m", "hansa", kind, "--home", name, *flags]
        with (self.folder / f"{name}.log").open("w", encoding="utf-8") as log:
            self.processes[name] = subprocess.Popen(
                command, cwd=self.folder, env=release.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        return self.processes[name]
