"""Keep a submitter's coordinator running, as a child of this process, until its run ends.

The child never outlives this process, so no driver goes on writing files after its command has ended. The run then pauses,
and the same child can be started again from its home.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final, final

from hansa.core.file_locks import lock_file
from hansa.core.log_echo import echo_log
from hansa.core.platforms import OWN_CONSOLE, remove_tree
from hansa.core.site import LOG_FOLDER, STATE_FOLDER, RunContext, Site, get_site_folder
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs.driver_results import read_result
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire import api
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.errors import ConfigError, HansaError, StoreError, Unreachable
from hansa.remote.coordinator import home as homes

_POLL_INTERVAL: Final = 0.05
_STATUS_INTERVAL: Final = 3.0
"""Seconds between two requests for the run's status."""
_START_TIMEOUT: Final = 120.0
_STOP_TIMEOUT: Final = 15.0
_MAX_CRASHES: Final = 3
"""The number of crashes in quick succession after which the run is stopped."""
_STABLE_AFTER: Final = 300.0
"""Seconds of uptime after which earlier crashes no longer count."""

_RUNNING: Final[dict[Path, Coordinator]] = {}
"""The coordinators of this process, by home."""


@final
class CoordinatorBusyError(ConfigError):
    """Another command or process already runs this coordinator."""


@final
class Coordinator:
    """A running coordinator. The constructor starts it, and returns once it is connected to the hub.

    Args:
        submitter: the credentials of the member whose coordinator it is.
        home: the coordinator's home.
        notify: shows a message to the user.
        run: the run under way that it continues. Otherwise, call :meth:`serve` once the run is submitted or resumed.

    Raises:
        CoordinatorBusyError: it is running already.
        HansaError: the hub does not certify it, or it does not start.
    """

    def __init__(self, submitter: Credentials, home: Path, notify: Callable[[str], None], *, run: str = "") -> None:
        self._submitter = submitter
        self._home = home
        self._notify = notify
        self._run = ""
        self._must_stop = threading.Event()

        with contextlib.ExitStack() as cleanup:
            # The process that served the previous attempt may need a moment to notice that it has ended.
            self._claim_home(cleanup, patience=0.0 if run else _STATUS_INTERVAL + _STOP_TIMEOUT)
            self._environment = homes.make_environment(home)
            homes.certify(submitter, home)
            homes.write_settings(submitter, home)
            (home / homes.READY_FILE).unlink(missing_ok=True)
            self._cleanup = cleanup.pop_all()

        if run:
            self.serve(run)

        # The kernel ends a child with the thread that started it, and the caller's thread may not last.
        self._thread = threading.Thread(target=self._supervise, name="hansa coordinator", daemon=True)
        self._thread.start()
        try:
            self._wait_until_connected()
        except BaseException:
            self.stop()
            raise

    def serve(self, run: str) -> None:
        """Show the output of a run's driver, and end with that run."""
        context = RunContext(logs=self._home / LOG_FOLDER / run)
        site = Site(DRIVER_ROLE, get_site_folder(self._home / STATE_FOLDER / run, DRIVER_ROLE), run=context)
        self._cleanup.enter_context(echo_log(site.log))
        self._run = run

    def stop(self) -> None:
        """End the coordinator's process, and wait for that. A run that is still under way pauses."""
        self._must_stop.set()
        self._thread.join()

    def leave(self) -> None:
        """Stop because Python exits, and tell the user if that pauses the run."""
        self.stop()
        if not self._run:
            return

        # An error here would print a traceback at exit, and keep the other coordinators from stopping in order.
        try:
            result = read_result(self._home, self._run)
        except StoreError as error:
            self._notify(f"the driver of run {self._run} ends with this process, and its state cannot be read: {error}")
            return

        if result is None:
            self._notify(
                f"run {self._run} is paused, because its driver ends with this process; continue it with: hansa resume"
                f" {self._run[:6]}, or with Job.resume()"
            )

    def _claim_home(self, cleanup: contextlib.ExitStack, patience: float) -> None:
        """Become the home's only user until ``cleanup`` closes, waiting up to ``patience`` seconds for another one."""
        busy = CoordinatorBusyError("the run's driver is already running on this machine; follow it with: hansa watch")
        if _RUNNING.setdefault(self._home, self) is not self:
            raise busy
        cleanup.callback(_RUNNING.pop, self._home)

        # Forked children do not inherit the lock, so it ends with this process.
        lock = cleanup.enter_context((self._home / "parent.lock").open("ab"))
        deadline = time.monotonic() + patience
        while True:
            with contextlib.suppress(BlockingIOError):
                lock_file(lock, wait=False, inheritable=False)
                return
            if time.monotonic() >= deadline:
                raise busy
            time.sleep(_POLL_INTERVAL)

    def _wait_until_connected(self) -> None:
        deadline = time.monotonic() + _START_TIMEOUT
        while not (self._home / homes.READY_FILE).exists():
            if not self._thread.is_alive() or time.monotonic() > deadline:
                raise Unreachable(f"the coordinator on this machine did not start: {self._read_last_log_line()}")
            time.sleep(_POLL_INTERVAL)

    def _supervise(self) -> None:
        """Run the coordinator's process, and start it again after a crash."""
        with self._cleanup:
            crashes = 0
            while crashes < _MAX_CRASHES:
                start_time = time.monotonic()
                has_crashed = self._run_process()
                if not has_crashed:
                    return

                was_stable = time.monotonic() - start_time > _STABLE_AFTER
                crashes = 1 if was_stable else crashes + 1

            # Whoever follows the run would otherwise wait for a driver that does not come back.
            if self._run:
                self._notify(f"the coordinator keeps failing, so the run is stopped: {self._read_last_log_line()}")
                with contextlib.suppress(HansaError):
                    client.ask(self._load_submitter(), api.StopRun(self._run), api.Done)

    def _run_process(self) -> bool:
        """Run the process until its run ends or :meth:`stop` is called. Return whether it ended before that."""
        with (self._home / homes.LOG_FILE).open("ab") as log:
            process = subprocess.Popen(  # noqa: S603
                [sys.executable, "-m", "hansa.remote.coordinator", str(self._home), str(os.getpid())],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._home,
                env={**self._environment, "PYTHONIOENCODING": "utf-8"},
                start_new_session=True,  # an interrupt of a notebook's cell must not reach it
                creationflags=OWN_CONSOLE,
            )

        status = ""
        try:
            while status not in TERMINAL and not self._must_stop.wait(_STATUS_INTERVAL):
                if process.poll() is not None:
                    return True
                status = self._read_status()
        finally:
            _terminate(process)

        if status == "completed":
            discard_state(self._home)
        return False

    def _read_status(self) -> str:
        """Return the run's status; empty if there is no run yet, or the hub does not answer."""
        if self._run:
            with contextlib.suppress(HansaError):
                return client.find_run(self._load_submitter(), self._run).status
        return ""

    def _load_submitter(self) -> Credentials:
        """Return the submitter's current credentials, since its certificate may be renewed during a long run."""
        current = Credentials.load(self._submitter.home, time.time())
        return replace(current, addresses=self._submitter.addresses, route=self._submitter.route)

    def _read_last_log_line(self) -> str:
        text = (self._home / homes.LOG_FILE).read_text(encoding="utf-8", errors="replace")
        _, _, last_line = text.strip().rpartition("\n")
        return last_line


def stop_coordinator(home: Path) -> bool:
    """Stop the coordinator in ``home`` if this process runs it, and return whether it did."""
    coordinator = _RUNNING.get(home)
    if coordinator is not None:
        coordinator.stop()
    return coordinator is not None


def discard_state(home: Path) -> None:
    """Delete the recorded calls of a completed run. They hold the parties' replies, and the node may not have got to it."""
    remove_tree(home / STATE_FOLDER)


def _terminate(process: subprocess.Popen[bytes]) -> None:
    """End a process, in order if it can. Windows kills it at once, which a node survives like any crash."""
    process.terminate()
    try:
        process.wait(_STOP_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@atexit.register
def _leave_all() -> None:
    for coordinator in list(_RUNNING.values()):
        coordinator.leave()
