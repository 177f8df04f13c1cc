"""A federation whose hub and nodes are ``hansa`` commands in separate processes."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from hansa.cli import main
from hansa.cli.demo.processes import BOOTSTRAP

PLAN: Final = """
name = "digits"
seed = 7
[protocol]
name = "fedavg"
rounds = 3
cohort = 2
quorum = 1.0
[learner]
name = "softmax"
optimizer = { name = "sgd", learning_rate = 0.05 }
"""
DATASET: Final = """
[data.digits]
source = "sklearn:digits"
partition = "iid"
parties = 2
party = {party}
"""
POLICY: Final = """
[policy]
approval = "{approval}"
submitters = ["operator/ada"]
data = ["digits"]
protocols = ["fedavg"]
learners = ["softmax"]
aggregators = ["hub", "hospital-a"]
min_parties = 2
"""


class Process:
    """A long-running Hansa command in a child process."""

    def __init__(self, log: Path, *arguments: str) -> None:
        self.log = log.open("a", encoding="utf-8")
        self.child = subprocess.Popen(
            [sys.executable, "-c", BOOTSTRAP, str(os.getpid()), *arguments],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=self.log, text=True, start_new_session=True,
        )  # fmt: skip

    def until(self, wanted: str) -> str:
        assert self.child.stdout is not None
        for line in self.child.stdout:
            if wanted in line:
                return line.strip()
        raise AssertionError(f"ended with {self.child.wait()}:\n{Path(self.log.name).read_text()}")

    def ended(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        self.child.wait(30)
        return self.end()

    def end(self, number: signal.Signals = signal.SIGTERM) -> int:
        if self.child.poll() is None:
            self.child.send_signal(number)
        status = self.child.wait(30)
        if self.child.stdout is not None:
            self.child.stdout.close()
        self.log.close()
        return status


class Federation:
    """A hub and two nodes. The first requires remote attestation of the hub; the second needs manual approval."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.running: dict[str, Process] = {}

    def home(self, name: str) -> Path:
        return self.place / name

    def start(self, name: str, *arguments: str) -> str:
        command = "hub" if name == "hub" else "node"
        process = self.running[name] = Process(
            self.place / f"{name}.log", command, "--home", str(self.home(name)), *arguments
        )
        return process.until("listens at" if name == "hub" else "is connected")

    def ask(self, *arguments: str, home: str = "hub", code: int = 0, stdin: str = "") -> str:
        """Run a command in this process; return its standard output, plus standard error if it fails."""
        out, err = io.StringIO(), io.StringIO()
        with contextlib.ExitStack() as stack:
            stack.enter_context(contextlib.chdir(self.place))
            stack.enter_context(contextlib.redirect_stdout(out))
            stack.enter_context(contextlib.redirect_stderr(err))
            stack.enter_context(pytest.MonkeyPatch.context()).setattr(sys, "stdin", io.StringIO(stdin))
            exit_info = stack.enter_context(pytest.raises(SystemExit))
            main([*arguments, "--home", str(self.home(home))])
        assert (exit_info.value.code or 0) == code, out.getvalue() + err.getvalue()
        return out.getvalue() if code == 0 else out.getvalue() + err.getvalue()
