"""The owner process's side of the fork server; see :mod:`hansa.deployment.worker.fork_server`.

The workers are children of the server, which reports their exits. The kernel kills the server when the owner dies, and
the workers when the server dies. To the owner, the loss of the server is therefore a crash of each of its workers.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import socket
import subprocess
from collections import deque
from collections.abc import Mapping, Sequence
from typing import final

from hansa.deployment.worker.fork_server import NOTICE, OPTION, Event
from hansa.deployment.worker.packages import digest_packages


@final
class ForkedProcess:
    """A worker of a fork server. It has those members of ``asyncio.subprocess.Process`` that the pool uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._ended = asyncio.Event()

    async def wait(self) -> int:
        """Wait for the end of the process, and return its status."""
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    def record_exit(self, status: int) -> None:
        """Record that the process has ended."""
        self.returncode = status
        self._ended.set()


@final
class ForkClient:
    """Starts a fork server, and asks it for workers.

    Args:
        command: a worker's command line.
        modules: the modules that the server imports besides Hansa's.
        environment: that of the server, and so of its workers.

    Raises:
        OSError: the server cannot be started.
    """

    def __init__(self, command: Sequence[str], modules: Sequence[str], environment: Mapping[str, str]) -> None:
        self._loop = asyncio.get_running_loop()
        self._packages = digest_packages()
        self._requests: deque[asyncio.Future[ForkedProcess | None]] = deque()
        self._workers: dict[int, ForkedProcess] = {}
        self._preloaded: set[str] = set()
        self._is_retired = False
        self.has_ended = False

        self._control, server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self._process = subprocess.Popen(  # noqa: S603 - this program, started again
                [*command, OPTION, str(server_socket.fileno()), *modules],
                stdin=subprocess.DEVNULL,
                stdout=2,  # redirect library output to stderr
                pass_fds=(server_socket.fileno(),),
                start_new_session=True,
                # A process with threads cannot fork safely. Each worker sets the number of threads for its run.
                env={**environment, "OPENBLAS_NUM_THREADS": "1"},
            )
        except OSError:
            self._control.close()
            raise
        finally:
            server_socket.close()

        self._control.setblocking(False)
        self._loop.add_reader(self._control, self._read_notice)

    def is_usable(self) -> bool:
        """Return whether the server takes requests, and no package was installed, upgraded or removed since it started."""
        return not self._is_retired and digest_packages() == self._packages

    async def fork(self, worker_socket: socket.socket) -> ForkedProcess | None:
        """Return a new worker that serves ``worker_socket``; None if the server has ended or could not fork."""
        try:
            socket.send_fds(self._control, [b"\0"], [worker_socket.fileno()])
        except OSError:
            return None

        # If the caller is cancelled, it closes its end of the socket, at which the worker exits.
        request: asyncio.Future[ForkedProcess | None] = self._loop.create_future()
        self._requests.append(request)
        return await request

    def preload(self, paths: Sequence[str]) -> bool:
        """Have the server import these paths before its next fork, and return whether any of them is new to it."""
        new_paths = [path for path in paths if path not in self._preloaded]
        if not new_paths:
            return False

        try:
            self._control.send(" ".join(new_paths).encode("ascii"))
        except OSError:
            return False

        self._preloaded.update(new_paths)
        return True

    def retire(self) -> None:
        """Let the server exit after its last worker."""
        self._is_retired = True
        with contextlib.suppress(OSError):
            self._control.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Kill the server, and with it its workers."""
        if self.has_ended:
            return

        self.has_ended = True
        self._loop.remove_reader(self._control)
        self._control.close()
        self._process.kill()
        self._process.wait()

        while self._requests:
            self._answer_request(None)
        for worker in self._workers.values():
            worker.record_exit(-signal.SIGKILL)
        self._workers.clear()

    def _read_notice(self) -> None:
        """Handle the server's next notice, or its end."""
        try:
            notice = self._control.recv(NOTICE.size)
        except BlockingIOError:
            return
        except OSError:
            notice = b""

        if not notice:
            self.close()
            return

        event, pid, status = NOTICE.unpack(notice)
        if event == Event.FORKED:
            self._workers[pid] = ForkedProcess(pid)
            self._answer_request(self._workers[pid])
        elif event == Event.FAILED:
            self._answer_request(None)
        elif pid in self._workers:  # a library may have started a process of its own when it was imported
            self._workers.pop(pid).record_exit(status)

    def _answer_request(self, worker: ForkedProcess | None) -> None:
        request = self._requests.popleft()
        if not request.cancelled():
            request.set_result(worker)
