"""Starts the hub and the nodes of a demo from one interpreter that has imported their modules.

On a small table, a daemon spends most of its time on imports, and those of a demo all import the same. This process imports
them once, and forks for each command line that it receives. Each command then runs in a process of its own, as if it had
been typed. The mechanism is that of a node's :mod:`~hansa.deployment.worker.fork_server`, and so exists only on Linux.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import io
import json
import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final, final

from hansa.deployment.worker.fork_server import NOTICE, Event, fork_on_request
from hansa.errors import StoreError

_MODULES: Final = (
    "hansa.cli.federation.members",
    "hansa.cli.needs",
    "hansa.deployment.daemon.hub",
    "hansa.deployment.daemon.node",
    "hansa.deployment.machine.granting",
)


@final
class CommandServer:
    """The demo's side of the server. The kernel kills the server when the demo dies, and the commands with it.

    Args:
        children: ends the server.
    """

    def __init__(self, children: contextlib.ExitStack) -> None:
        self._control, server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        children.enter_context(self._control)
        with server_socket:
            process = subprocess.Popen(  # noqa: S603 - this program, started again
                [sys.executable, "-m", __name__, str(os.getpid()), str(server_socket.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=(server_socket.fileno(),),
                start_new_session=True,
                env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},  # a process with threads cannot fork safely
            )
        children.callback(process.wait)
        children.callback(process.kill)

        self._exit_statuses: dict[int, int] = {}

    def start(self, log: Path, arguments: Sequence[str]) -> ForkedCommand:
        """Start a Hansa command that writes its errors to ``log``. The first call waits for the server's imports.

        Raises:
            StoreError: no process can be started.
        """
        own_socket, command_socket = socket.socketpair()
        with own_socket, command_socket:
            own_socket.sendall(json.dumps([str(log), *arguments]).encode() + b"\n")
            socket.send_fds(self._control, [b"\0"], [command_socket.fileno()])

            event = Event.EXITED
            while event == Event.EXITED:
                event, pid = self._read_notice(timeout=None)
            if event == Event.FAILED:
                raise StoreError("the demo cannot start a further process; try: hansa demo --simulate")

            return ForkedCommand(self, pid, own_socket.makefile(encoding="utf-8"))

    def wait_for_exit(self, pid: int, timeout: float | None) -> int:
        """Return the exit status of a command.

        Raises:
            TimeoutError: no command has ended for ``timeout`` seconds.
            StoreError: the server has ended.
        """
        while pid not in self._exit_statuses:
            self._read_notice(timeout)
        return self._exit_statuses[pid]

    def _read_notice(self, timeout: float | None) -> tuple[Event, int]:
        self._control.settimeout(timeout)
        notice = b""
        with contextlib.suppress(ConnectionError):
            notice = self._control.recv(NOTICE.size)
        if not notice:
            raise StoreError("the process that starts the demo's hub and nodes has ended; try: hansa demo --simulate")

        event, pid, status = NOTICE.unpack(notice)
        if event == Event.EXITED:
            self._exit_statuses[pid] = status
        return Event(event), pid


@final
class ForkedCommand:
    """A command of a :class:`CommandServer`. It has those members of ``subprocess.Popen`` that the demos use."""

    def __init__(self, server: CommandServer, pid: int, stdout: IO[str]) -> None:
        self._server = server
        self.pid = pid
        self.stdout = stdout

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the end of the process, and return its status."""
        try:
            return self._server.wait_for_exit(self.pid, timeout)
        except TimeoutError:
            raise subprocess.TimeoutExpired("hansa", timeout or 0.0) from None


def _serve(demo_pid: int, control: socket.socket) -> None:
    """Import the daemons' modules, and then run each requested command in a new process."""
    gc.disable()  # the imports create many objects, but hardly any garbage
    from hansa.deployment.process.signals import die_with

    die_with(demo_pid)
    for module in _MODULES:
        importlib.import_module(module)

    from hansa.cli.app import application, main

    # Typer imports further libraries when it builds its first command.
    with contextlib.suppress(SystemExit), contextlib.redirect_stdout(io.StringIO()):
        application()(args=["hub", "--help"], prog_name="hansa")

    server_pid = os.getpid()
    descriptor = fork_on_request(control, preload=lambda _: None)
    die_with(server_pid)
    gc.enable()

    with socket.socket(fileno=descriptor) as link, link.makefile(encoding="utf-8") as request:
        log, *arguments = json.loads(request.readline())
        os.dup2(link.fileno(), sys.stdout.fileno())
    with open(log, "w", encoding="utf-8") as errors:
        os.dup2(errors.fileno(), sys.stderr.fileno())

    sys.argv[1:] = arguments
    main()


if __name__ == "__main__":
    _serve(int(sys.argv[1]), socket.socket(fileno=int(sys.argv[2])))
