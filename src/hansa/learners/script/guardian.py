"""The process between a worker and its script, which guarantees that no descendant outlives either of them.

A worker ends by SIGKILL and cannot clean up, and launchers such as torchrun start new sessions. The guardian therefore
runs in a session of its own and, on Linux, adopts orphaned descendants (``PR_SET_CHILD_SUBREAPER``, see prctl(2)).
It ends them when the script exits, when its parent dies, or on SIGTERM. It runs as a file and imports only the standard
library and the file of :mod:`hansa.core.untrusted_folder`.

On Windows, the end of its standard input stands for both SIGTERM and its parent's death, and a job object ends the
descendants. For that it imports more of Hansa.

The worker sends the launch as one line of JSON, called ``spec`` below:

- ``command``, ``folder`` and ``environment``: the script's command line, working directory and environment.
- ``cancel``: a command that ends a job which the launcher started elsewhere; empty if there is none.
- ``parent``: the worker's process ID. The guardian has another parent once the worker has died.
- ``exchange`` and ``descriptor``: the path of the folder through which the worker and the script exchange tasks, and the
  inherited descriptor by which the worker has opened it.
- ``heartbeat`` and ``stop``: the names of the files in that folder which tell the script that the guardian is alive, and
  that it should end.
- ``finish_timeout``: the seconds in which an idle script may then run the code after its loop; 0 for no limit.
- ``output``, ``kept_output`` and ``max_output``: the name of the script's output in that folder, the path at which it is
  kept, and its limit in bytes.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if sys.platform == "win32":
    from hansa.core.trusted_folder import open_exchange_folder
    from hansa.core.windows import processes as windows_processes

if TYPE_CHECKING or __package__:
    from hansa.core.untrusted_folder import UntrustedFolder
else:  # run as a file, which starts much faster than the package does
    sys.path.append(str(Path(__file__).parents[2] / "core"))
    from untrusted_folder import UntrustedFolder

BUSY: Final = "busy"
"""The file in the exchange folder that marks an unanswered task."""
STATUS_TIMED_OUT: Final = 124
"""The status of a script that had to be stopped, as the command ``timeout`` reports it."""
_TERM_GRACE: Final = 3.0
_CANCEL_TIMEOUT: Final = 60.0
_POLL_INTERVAL: Final = 0.02
_PR_SET_CHILD_SUBREAPER: Final = 36
_STATUS_CANNOT_LAUNCH: Final = 127
_STATUS_SIGNAL_BASE: Final = 128
"""A shell reports a process that a signal ended as this number plus the signal's."""


def list_descendants(root: int) -> list[int]:
    """Return the IDs of a process's descendants."""
    children: dict[int, list[int]] = {}
    for pid, parent in _read_parents().items():
        children.setdefault(parent, []).append(pid)

    # The list grows while it is read, which makes this a breadth-first search.
    tree = [root]
    for pid in tree:
        tree += children.get(pid, [])

    return tree[1:]


def _read_parents() -> dict[int, int]:
    """Return the parent's ID of every process on this machine, by process ID."""
    if sys.platform != "linux":
        with subprocess.Popen(["/bin/ps", "-axo", "pid=,ppid="], stdout=subprocess.PIPE) as ps:
            output, _ = ps.communicate()
        rows = [line.split() for line in output.splitlines()]
        return {int(pid): int(parent) for pid, parent in rows if int(pid) != ps.pid}

    parents = {}
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError):  # the process may have ended meanwhile
            # The file reads "pid (name) state ppid ...", and the name may contain spaces and parentheses.
            _, _, after_name = Path("/proc", pid, "stat").read_bytes().rpartition(b")")
            parents[int(pid)] = int(after_name.split()[1])

    return parents


def kill_marked(variable: str, value: str) -> None:
    """Kill the processes that were started with this environment variable; the fallback if a guardian is killed."""
    marker = os.fsencode(f"{variable}={value}")
    for path in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            if marker in path.read_bytes().split(b"\0"):
                os.kill(int(path.parent.name), signal.SIGKILL)


def _get_exchange_folder(spec: Mapping[str, Any]) -> UntrustedFolder:
    if sys.platform == "win32":
        return open_exchange_folder(Path(spec["exchange"]))
    return UntrustedFolder(Path(spec["exchange"]), spec["descriptor"])


def _reap(script: subprocess.Popen[bytes]) -> None:
    """Collect exited children, adopted ones included, and record the script's status."""
    if sys.platform == "win32":
        script.poll()
        return

    with contextlib.suppress(ChildProcessError):
        while True:
            pid, wait_status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:  # all remaining children are running
                return
            if pid == script.pid:
                script.returncode = os.waitstatus_to_exitcode(wait_status)


def _send_signal(pids: Iterable[int], signal_number: int) -> None:
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, signal_number)


def _terminate(script: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM, which srun and docker forward to their jobs, and then SIGKILL until no descendant is left."""
    if sys.platform == "win32":  # the other descendants end with this process
        script.kill()
        script.wait()
        return

    deadline = time.monotonic() + _TERM_GRACE
    already_signalled = set[int]()
    while pids := list_descendants(os.getpid()):
        if time.monotonic() > deadline:
            _send_signal(pids, signal.SIGKILL)
        else:
            _send_signal(set(pids) - already_signalled, signal.SIGTERM)

        # What survives this long is another user's process, as under sudo, or is stuck in I/O.
        if time.monotonic() > deadline + _CANCEL_TIMEOUT:
            return

        already_signalled.update(pids)
        time.sleep(_POLL_INTERVAL)
        _reap(script)

    if sys.platform != "linux":  # orphans were not adopted, but most share the script's process group
        with contextlib.suppress(OSError):
            os.killpg(script.pid, signal.SIGKILL)


def _supervise(script: subprocess.Popen[bytes], spec: Mapping[str, Any], signals: list[int]) -> None:
    """Write heartbeats until the script exits or must be stopped. The handlers append to ``signals`` meanwhile."""
    folder = _get_exchange_folder(spec)
    last_heartbeat = 0
    is_stopping = False
    deadline = float("inf")
    while script.returncode is None and time.monotonic() < deadline:
        second = int(time.monotonic())
        if second != last_heartbeat:
            last_heartbeat = second
            with contextlib.suppress(OSError):
                folder.overwrite(spec["heartbeat"], str(second).encode())

        if not is_stopping and _must_stop(spec, signals):
            is_stopping = True
            deadline = _request_stop(folder, spec["stop"], spec["finish_timeout"])

        time.sleep(_POLL_INTERVAL)
        _reap(script)

    if script.returncode is None and not folder.has(BUSY):
        limit = spec["finish_timeout"]
        sys.stderr.write(
            f"hansa: stopped the script, which was still running after its finish_timeout of {limit:g} s\n"
        )


def _keep_output(spec: Mapping[str, Any]) -> None:
    """Add the script's output to that of its earlier launches. The worker cannot, because it may be dead by now."""
    kept = Path(spec["kept_output"])
    with tempfile.TemporaryDirectory(prefix="pending-", dir=kept.parent) as pending:
        try:
            _get_exchange_folder(spec).copy_out(spec["output"], Path(pending), spec["max_output"], skips_links=True)
        finally:  # a part is better than nothing
            if os.listdir(pending):
                shutil.copytree(pending, kept, copy_function=os.replace, dirs_exist_ok=True)


def _must_stop(spec: Mapping[str, Any], signals: list[int]) -> bool:
    if sys.platform == "win32":
        return windows_processes.is_input_closed()
    return bool(signals) or _has_parent_died(spec)


def _has_parent_died(spec: Mapping[str, Any]) -> bool:
    """Return whether the worker is known to be dead. On Windows, a parent's ID does not tell."""
    return sys.platform != "win32" and bool(os.getppid() != spec["parent"])


def _request_stop(folder: UntrustedFolder, stop_file: str, finish_timeout: float) -> float:
    """Ask the script to end, and return the time until which to wait for that. Only an idle script is given any."""
    deadline = time.monotonic()
    with contextlib.suppress(OSError):
        folder.publish(stop_file)
        if not folder.has(BUSY):
            deadline += finish_timeout or float("inf")
    return deadline


def _run(spec: Mapping[str, Any], signals: list[int]) -> int:
    """Run the script to its end, and return its status as a shell would."""
    options: dict[str, Any] = {"cwd": spec["folder"], "env": spec["environment"], "stdin": subprocess.DEVNULL}
    program, *arguments = spec["command"]
    if sys.platform == "win32":  # it ignores the script's PATH, so "python" would lie outside the virtual environment
        program = shutil.which(program, path=spec["environment"]["PATH"]) or program

    try:
        script = subprocess.Popen([program, *arguments], start_new_session=True, **options)  # noqa: S603 - the owner's
    except (OSError, ValueError) as error:
        sys.stderr.write(f"hansa: cannot launch {spec['command'][0]}: {error}\n")
        return _STATUS_CANNOT_LAUNCH

    _supervise(script, spec, signals)
    status = script.returncode  # it is read now, because terminating the script would set it
    if status != 0 and spec["cancel"]:  # a killed launcher leaves its job running
        try:
            subprocess.run(spec["cancel"], timeout=_CANCEL_TIMEOUT, check=False, **options)  # noqa: S603
        except (OSError, subprocess.TimeoutExpired) as error:
            sys.stderr.write(f"hansa: the cancel command failed: {error}\n")

    _terminate(script)
    try:
        _keep_output(spec)
    except OSError as error:
        sys.stderr.write(f"hansa: not all of the script's output was kept: {error}\n")

    if status is None:  # it was still running, and has just been stopped
        return STATUS_TIMED_OUT
    if status < 0:  # Python reports an end by a signal as the signal's negated number
        return _STATUS_SIGNAL_BASE - status
    return status


def _set_stop_handler(handler: Callable[[int, object], None] | signal.Handlers) -> None:
    """Set the handler of the signals that ask the guardian to stop. Windows has none of them."""
    if sys.platform != "win32":
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(signum, handler)


def main() -> int:
    """Read the launch from standard input, where ``ps`` does not show it, and run it."""
    signals: list[int] = []
    _set_stop_handler(lambda number, _: signals.append(number))

    if sys.platform == "win32":
        windows_processes.kill_descendants_at_exit()
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

    spec = json.loads(sys.stdin.readline())
    try:
        return _run(spec, signals)
    finally:
        # Python removes its handlers when it shuts down. A late signal would then end this process, and the worker would
        # read that as the script's failure. An ignored signal stays ignored.
        _set_stop_handler(signal.SIG_IGN)

        if _has_parent_died(spec):  # otherwise the parent may still read the last answer
            _get_exchange_folder(spec).delete()


if __name__ == "__main__":
    sys.exit(main())
