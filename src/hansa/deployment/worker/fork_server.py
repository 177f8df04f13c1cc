"""The fork server: a process that imports what workers need once, and then forks a fresh worker on each request.

Importing takes about a second, and a fork a few milliseconds. The server receives nothing but the sockets of new workers
and the names of modules, so it never holds a plan, a credential or a row, and no worker inherits anything from an earlier
one. Only Linux has a fork server, because the system libraries of macOS may not be used after a fork.

The owner process talks to it over a ``SOCK_SEQPACKET`` socket; see :mod:`hansa.deployment.worker.fork_client`. A request for
a worker is one byte with a socket attached, and each answer is a :data:`NOTICE`. A request without a socket lists import
paths, which the server imports for its later workers, and has no answer.
"""

from __future__ import annotations

import contextlib
import gc
import os
import select
import signal
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Final

OPTION: Final = "--fork-server"
"""The first argument of a worker's command line that makes it a fork server."""
NOTICE: Final = struct.Struct("<Bii")
"""An :class:`Event`, a process ID, and a status."""
_MAX_REQUEST_BYTES: Final = 1 << 16


class Event(IntEnum):
    """What a notice reports. Each request gets either ``FORKED`` or ``FAILED``, in order."""

    FORKED = 0
    FAILED = 1

    EXITED = 2
    """The status is the worker's exit status, or minus the number of the signal that killed it."""


def fork_on_request(control: socket.socket, preload: Callable[[Sequence[str]], None]) -> int:
    """Fork a worker for each request. Like ``fork``, this returns in each worker, with the descriptor of its socket.

    The server itself never returns. It exits once the owner has stopped sending requests and the last worker has ended.

    Args:
        control: the socket to the owner process.
        preload: imports the paths of a request.
    """
    # A collection writes to every object that it visits, which would copy the server's memory into each worker.
    gc.freeze()

    wakeup_reader, wakeup_writer = socket.socketpair()
    wakeup_writer.setblocking(False)
    signal.set_wakeup_fd(wakeup_writer.fileno(), warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)  # only a signal with a handler writes to the wakeup socket

    # In a new worker, leaving this block closes the sockets of the server.
    with control, wakeup_reader, wakeup_writer:
        try:
            descriptor = _serve(control, wakeup_reader, preload)
        except ConnectionError:  # the owner has ended
            os._exit(0)

        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.set_wakeup_fd(-1)

    os.setsid()
    _reseed_libraries()
    return descriptor


def _serve(control: socket.socket, wakeup: socket.socket, preload: Callable[[Sequence[str]], None]) -> int:
    """Answer requests and report exits. Only a new worker returns."""
    workers: set[int] = set()
    is_retired = False

    # Unlike epoll, poll keeps no state in the kernel that the workers would share.
    poller = select.poll()
    poller.register(control, select.POLLIN)
    poller.register(wakeup, select.POLLIN)

    while workers or not is_retired:
        for ready, _ in poller.poll():
            if ready == wakeup.fileno():
                wakeup.recv(4096)
                workers -= _report_exits(control)
                continue

            request, descriptors, _, _ = socket.recv_fds(control, _MAX_REQUEST_BYTES, 1)
            if not request:
                is_retired = True
                poller.unregister(control)
                continue

            if not descriptors:
                preload(request.decode("ascii").split())
                gc.freeze()
                continue

            (descriptor,) = descriptors
            try:
                pid = os.fork()
            except OSError:
                control.send(NOTICE.pack(Event.FAILED, 0, 0))
            else:
                if pid == 0:
                    return descriptor
                workers.add(pid)
                control.send(NOTICE.pack(Event.FORKED, pid, 0))
            os.close(descriptor)

    os._exit(0)


def _report_exits(control: socket.socket) -> set[int]:
    """Reap the workers that have ended, tell the owner of each, and return their IDs."""
    ended = set()
    with contextlib.suppress(ChildProcessError):  # no worker is left
        while True:
            pid, wait_status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                break
            ended.add(pid)
            control.send(NOTICE.pack(Event.EXITED, pid, os.waitstatus_to_exitcode(wait_status)))
    return ended


def _reseed_libraries() -> None:
    """Seed the libraries' global generators from the operating system, as importing them in a new process would.

    Hansa draws nothing from them, but a user's code may. Python's ``random`` and OpenSSL notice a fork by themselves.
    """
    numpy_random = sys.modules.get("numpy.random")
    if numpy_random is not None:
        numpy_random.seed()

    torch = sys.modules.get("torch")
    if torch is not None:
        torch.default_generator.seed()

    # The key with which multiprocessing authenticates connections is also drawn on import.
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None:
        multiprocessing.current_process().authkey = os.urandom(32)
