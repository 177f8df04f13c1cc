"""Runs command lines in processes that are forked from one interpreter, so that they share the time of its imports.

The server is a :mod:`~hansa.deployment.worker.fork_server`, and so exists only on Linux. The socket of each new process carries
its command line as a line of JSON, and then becomes its standard output.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO, final

from hansa.deployment.process.signals import die_with
from hansa.deployment.worker.fork_server import NOTICE, Event, fork_on_request
from hansa.errors import StoreError


@final
class CommandServer:
    """Starts a server, and asks it to run commands. The kernel kills them when the server dies.

    Args:
        children: ends the server.
        command: starts the server, which must call :func:`fork_for_commands` with the argument that is appended to this.
    """

    def __init__(self, children: contextlib.ExitStack, command: Sequence[str]) -> None:
        self._control, server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        children.enter_context(self._control)
        with server_socket:
            process = subprocess.Popen(  # noqa: S603 - this program, started again
                [*command, str(server_socket.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=(server_socket.fileno(),),
                start_new_session=True,
                env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},  # a process with threads cannot fork safely
            )
        children.callback(process.wait)
        children.callback(process.kill)

        self._exit_statuses: dict[int, int] = {}

    def start(self, log: Path, arguments: Sequence[str]) -> ForkedCommand:
        """Start a command that writes its errors to ``log``. The first call waits for the server's imports.

        Raises:
            StoreError: no process can be started.
        """
        own_socket, command_socket = socket.socketpair()
        with own_socket, command_socket:
            own_socket.sendall(json.dumps([str(log), *arguments]).encode() + b"\n")
            socket.send_fds(self._control, [b"\0"], [command_socket.fileno()])

            event, pid = self._read_notice(timeout=None)
            while event == Event.EXITED:
                event, pid = self._read_notice(timeout=None)
            if event == Event.FAILED:
                raise StoreError("cannot start a further process: the system has refused a fork")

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
            raise StoreError("the process that starts the hub and the nodes has ended")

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


def fork_for_commands(descriptor: int) -> list[str]:
    """Serve the :class:`CommandServer` at the other end of a socket. This returns in each new process, with its arguments."""
    server_pid = os.getpid()
    link_descriptor = fork_on_request(socket.socket(fileno=descriptor), preload=lambda _: None)
    die_with(server_pid)

    with socket.socket(fileno=link_descriptor) as link, link.makefile(encoding="utf-8") as request:
        log, *arguments = json.loads(request.readline())
        os.dup2(link.fileno(), sys.stdout.fileno())
    with open(log, "w", encoding="utf-8") as errors:
        os.dup2(errors.fileno(), sys.stderr.fileno())

    return [str(argument) for argument in arguments]
