"""A hub, a submitter and new nodes on loopback, which ``python -m hansa`` sets up as their owners would."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress

import pytest

TIMEOUT = 120
"""The seconds for one step."""


class Federation:
    """The commands that run in one folder. Each writes its output to a file of ``logs`` there."""

    def __init__(self, folder):
        self.folder = folder
        self.processes = {}
        (folder / "logs").mkdir()

    def start(self, *arguments):
        log = self.folder / "logs" / f"{len(self.processes):03}-{arguments[0]}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", "hansa", *arguments],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

        self.processes[process] = log
        return process

    def finish(self, process):
        """Wait for a command to succeed, and return its output."""
        status = process.wait(TIMEOUT)
        output = self.processes[process].read_text()
        assert status == 0, f"{' '.join(process.args[2:])} failed: {output[-2000:]}"
        return output

    def run(self, *arguments):
        return self.finish(self.start(*arguments))

    def wait_until(self, is_done, process):
        """Wait for a condition that a running command brings about."""
        deadline = time.monotonic() + TIMEOUT
        while not is_done():
            if process.poll() is not None or time.monotonic() > deadline:
                state = "timed out" if process.poll() is None else "ended"
                pytest.fail(f"{' '.join(process.args[2:])} {state}: {self.processes[process].read_text()[-2000:]}")
            time.sleep(0.1)

    def serve(self, kind, arguments_by_home):
        """Start hubs or nodes side by side, and wait until they are ready."""
        servers = {
            home: self.start(kind, "--home", home, "--ready-file", f"{home}.ready", *arguments)
            for home, arguments in arguments_by_home.items()
        }
        for home, server in servers.items():
            self.wait_until((self.folder / f"{home}.ready").exists, server)

    def open(self, sources):
        """Start the hub, and a node that offers each site's source as ``rows`` to the submitter ``ada``."""
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"

        self.serve("hub", {"hub": ["--federation", "gpu", "--operator", "admin", "--listen", address]})
        self.run("invite", *sources, "submitter/ada", "--home", "hub")
        joining = self.start("join", "ada.invitation", "--home", "ada")

        options = {
            site: ["--join", f"{site}.invitation", "--data", f"rows={source}"] for site, source in sources.items()
        }
        self.serve("node", {site: [*arguments, "--allow", "ada"] for site, arguments in options.items()})
        self.finish(joining)

    def submit(self, plan, sites):
        """Submit a plan, approve it at each site, and return the folder of the finished run."""
        submission = self.start("submit", plan, "--home", "ada", "--data", "rows", "--fetch")
        self.wait_until(lambda: self._list_pending(sites[0]), submission)
        run = self._list_pending(sites[0])[0]["run"]

        for site in sites[1:]:
            self.wait_until(lambda site=site: self._list_pending(site), submission)
        for approval in [self.start("approve", run, "--home", site) for site in sites]:
            self.finish(approval)

        self.finish(submission)
        (folder,) = (self.folder / "runs").iterdir()
        return folder

    def _list_pending(self, site):
        return json.loads(self.run("pending", "--home", site, "--json"))

    def describe_logs(self):
        """Return the end of each log of a server, a submission or a script."""
        logs = [log for log in sorted(self.folder.rglob("*.log")) if not log.name.endswith("-pending.log")]
        ends = {log.relative_to(self.folder): log.read_text(errors="replace")[-1500:] for log in logs}
        return "".join(f"--- {name}\n{text}\n" for name, text in ends.items() if text)

    def stop(self):
        for process in self.processes:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
