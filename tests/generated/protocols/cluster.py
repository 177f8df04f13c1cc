"""A hub and three nodes as ``hansa hub`` and ``hansa node`` processes, each restarted when it is killed."""

import contextlib
import io
import os
import re
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from hansa import plan as plans
from hansa.cli.app import main
from tests.deployment.faults.process_cluster import free_port
from tests.generated.protocols.recipes import NODES, get_bindings

ROOT = Path(__file__).resolve().parents[3]
PATIENCE = 300.0
POLICY = {
    **{key: ["*"] for key in ("protocols", "learners", "submitters", "data", "aggregators")},
    "allowed_imports": ["tests.horizontal.lora_model:*", "tests.generated.protocols.batch_norm_model:*"],
    "approval": "manual", "min_parties": 1, "min_key_level": "toy", "max_deadline": 3600.0, "allow_evaluation": True,
    # The plans use every construction, and their results must equal those of a simulation.
    "trust_hub": True, "published_constructions_only": False, "check_every_delta": False, "hold_retraining": False,
    "allow_split_learning": True, "allow_exact_histograms": True,
    "disclosure": {
        "min_site_rows": 0, "max_parameters_per_row": 0.0, "max_levels": 0, "max_levels_per_row": 0.0, "check_complements": False,
        "check_dominance": False, "check_training": False, "require_declarations": False,
    },
}  # fmt: skip


class CommandFailed(AssertionError):
    pass


def until(condition, what):
    """Poll until ``condition`` returns a true value, and return it."""
    deadline = time.monotonic() + PATIENCE
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.1)
    return value


class Machine:
    """A daemon and the thread that restarts it after SIGKILL, as a service manager would."""

    def __init__(self, folder, name, *arguments, module="tests.generated.protocols.killed_machine"):
        self.ready, self.log, self.kills, self.stopping = folder / f"{name}.ready", folder / f"{name}.log", 0, False
        self.command = [
            sys.executable, "-m", module, folder / "kills", *arguments,
            "--home", folder / name, "--ready-file", self.ready,
        ]  # fmt: skip
        self.may_restart = threading.Event()  # a test clears it to keep a killed machine down
        self.may_restart.set()
        self._lock = threading.Lock()
        self._start()
        self._thread = threading.Thread(target=self._supervise)
        self._thread.start()

    def _start(self):
        path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                self.command, env=os.environ | {"PYTHONPATH": path}, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def _supervise(self):
        while self.process.wait() == -signal.SIGKILL:
            self.may_restart.wait()
            with self._lock:
                if self.stopping:
                    return
                self.ready.unlink(missing_ok=True)
                self.kills += 1
                self._start()

    def wait_until_ready(self):
        until(lambda: self.ready.exists() or not self._thread.is_alive(), f"{self.ready} exists")
        assert self._thread.is_alive(), self.log.read_text()[-3000:]

    def stop(self):
        with self._lock:
            self.stopping = True
            self.process.kill()
        self.may_restart.set()
        self._thread.join()


class Cluster:
    """The machines, the submitter ``ada`` and the observer ``olga``. Each has a home of its name in ``folder``."""

    def __init__(self, folder):
        self.folder, self.machines = folder, {}

    def start(self):
        (self.folder / "kills").mkdir()
        (self.folder / "hub").mkdir(mode=0o700)
        settings = {"listen": f"127.0.0.1:{free_port()}", "data": get_bindings(self.folder, "hub")}
        settings |= {"policy": {"allowed_imports": POLICY["allowed_imports"]}, "limits": {"join_timeout": PATIENCE}}
        (self.folder / "hub" / "hub.toml").write_text(plans.to_toml(settings))
        self.machines["hub"] = Machine(self.folder, "hub", "hub", "--federation", "trial")
        self.machines["hub"].wait_until_ready()
        for name, kind in (dict.fromkeys(NODES, "node") | {"ada": "submitter", "olga": "observer"}).items():
            self.hansa("hub", "invite", name, "--kind", kind, "--out", self.folder / f"{name}.token")
            self.hansa(name, "join", self.folder / f"{name}.token")
        for name in NODES:
            settings = {"data": get_bindings(self.folder, name), "policy": POLICY}
            (self.folder / name / "node.toml").write_text(plans.to_toml(settings))
            self.machines[name] = Machine(self.folder, name, "node")
        self.wait_until_ready()

    def wait_until_ready(self):
        for machine in self.machines.values():
            machine.wait_until_ready()

    def stop(self):
        for machine in self.machines.values():
            machine.stop()

    def hansa(self, member, *arguments):
        """Run a member's command, again if the hub is just restarting, and return its standard output and error."""

        def attempt():
            try:
                return self._run(member, arguments)
            except CommandFailed as error:
                if not re.search(r"hansa: (the hub at|\S+ cannot be reached)", str(error)):
                    raise
                return None

        return until(attempt, "the hub is back")

    def _run(self, member, arguments):
        """Run a command in this process, since starting an interpreter for each would double the time of the suite."""
        output, errors = io.StringIO(), io.StringIO()
        words = [*map(str, arguments), *(("--home", str(self.folder / member)) if member else ())]
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(errors):
            try:
                main(words)
            except SystemExit as end:
                if end.code:
                    raise CommandFailed(f"hansa {' '.join(words)}:\n{output.getvalue()}{errors.getvalue()}") from None
        return output.getvalue(), errors.getvalue()

    def spawn(self, output, member, *arguments):
        """Start a member's command as a process that writes to the file ``output``."""
        command = [sys.executable, "-m", "hansa", *arguments, "--home", self.folder / member]
        with output.open("w") as file:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
