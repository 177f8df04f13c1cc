"""The owner process's pool of worker subprocesses.

A spare process is pre-started with the libraries imported, which hides the start-up latency. Durability is entirely
the owner's job, so a worker can be killed at any time: :meth:`Worker.stop` is equivalent to a crash.

The *owner* is the node or hub process. Its :class:`Workers` hands out child processes, each connected by a socket. A
child either answers one short request (to describe a plan or measure data) and becomes a spare again, or is wrapped in
a :class:`Worker` and runs one party until it is stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable, Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, Final, TypeVar, final

from msgspec.structs import replace

from hansa.core.message import Message, decode
from hansa.deployment.process.cgroups import MemoryGroups
from hansa.deployment.wire.worker_messages import (
    Delivery,
    Describe,
    Described,
    Lost,
    Measure,
    Measured,
    Pause,
    Receiver,
    Setup,
    Signed,
    Unusable,
)
from hansa.deployment.worker import pipe
from hansa.deployment.worker.connections import add_connections, list_databases
from hansa.errors import ConfigError, DataError, MessageError, StoreError

M = TypeVar("M", bound=Message)

COMMAND: Final = (sys.executable, "-m", "hansa.deployment.worker")
INHERITED_ENV: Final = (
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "LANG",
    "LC_*",
    "TZ",
    "TMPDIR",
    "PYTHONPATH",
    "PYTHONDONTWRITEBYTECODE",
    "PYTHONNOUSERSITE",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "LD_LIBRARY_PATH",
    "DYLD_LIBRARY_PATH",
    "XDG_*",
    "SSL_CERT_*",
    "*_CA_BUNDLE",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "DO_NOT_TRACK",
    "CUDA_*",
    "CUBLAS_*",
    "CUDNN_*",
    "NVIDIA_*",
    "NCCL_*",
    "GLOO_*",
    "ROCM_*",
    "HSA_*",
    "TRITON_*",
    "TORCH*",
    "PYTORCH_*",
    "HF_*",
    "TRANSFORMERS_*",
    "TOKENIZERS_*",
    "ACCELERATE_*",
    "BNB_*",
    "KERAS_*",
    "JAX_*",
    "XLA_*",
    "TF_*",
    "FLWR_*",
    "MONAI_*",
    "SCIKIT_LEARN_DATA",
    "WANDB_MODE",
    "SLURM_CONF",
    "DOCKER_HOST",
    "HANSA_CRYPTO_CORES",
    "HANSA_MAX_*",
)
"""Patterns of the environment variables that a worker inherits. Others may hold secrets."""
_SECRET_NAME: Final = re.compile(r"(TOKEN|KEY|SECRET|PASSWORD|CREDENTIALS?)(_|$)")
_URL_WITH_PASSWORD: Final = re.compile(r"[^/@]*(//[^/@]*)?:[^/@]*@")
"""Matches the start of ``[scheme://]user:password@host``."""
LOAD_TIMEOUT: Final = 120.0
"""Timeout in seconds for parsing a plan, which may import a large library."""
_READ_BUFFER_BYTES: Final = 1 << 20
_MESSAGES_PER_YIELD: Final = 64
"""Messages handled before yielding to the event loop. The read buffer can hold thousands."""
_EXIT_GRACE: Final = 0.5
"""Seconds between EOF on the pipe and SIGKILL, so that the process can exit with its own status."""


def select_environment(
    environment: Mapping[str, str], extra: Sequence[str] = (), *, secrets: Collection[str] = ()
) -> dict[str, str]:
    """Return the variables that a worker inherits. Credentials pass only if a pattern of ``extra`` matches them.

    The variables in ``secrets`` hold the machine's own credentials. No wildcard matches them: ``extra`` must spell them out.

    >>> select_environment({"HF_HUB_OFFLINE": "1", "HF_TOKEN": "x", "HTTPS_PROXY": "http://a:b@proxy", "DB": "y"}, ["D*"])
    {'HF_HUB_OFFLINE': '1', 'DB': 'y'}
    >>> select_environment({"DB": "y", "DSN": "z"}, ["D*"], secrets=["DSN"])
    {'DB': 'y'}
    """

    def is_inherited(name: str, value: str) -> bool:
        if name in secrets:
            return name in extra
        if any(fnmatchcase(name, pattern) for pattern in extra):
            return True
        if _SECRET_NAME.search(name) or _URL_WITH_PASSWORD.match(value):
            return False
        return any(fnmatchcase(name, pattern) for pattern in INHERITED_ENV)

    return {name: value for name, value in environment.items() if is_inherited(name, value)}


@final
class Workers:
    """A pool of worker processes with pre-started spares.

    Args:
        command: the worker's command line; the socket's file descriptor and ``modules`` are appended.
        modules: modules to preload in addition to Hansa, such as ``("torch",)``.
        spares: the number of spare processes.
        environment: extra environment variables for the workers.
        groups: cgroups that limit the workers' memory. Without them, the address space is limited instead.
        inherit: patterns of further environment variables to inherit, secrets included.
        secrets: the variables that no wildcard passes on; see :func:`select_environment`.
    """

    def __init__(
        self,
        command: Sequence[str] = COMMAND,
        *,
        modules: Sequence[str] = (),
        spares: int = 1,
        environment: Mapping[str, str] | None = None,
        groups: MemoryGroups | None = None,
        inherit: Sequence[str] = (),
        secrets: Collection[str] = (),
    ) -> None:
        self._command = tuple(command)
        self._modules = tuple(modules)
        self._spares = spares
        self._groups = groups
        self._environment = select_environment(os.environ, inherit, secrets=secrets)
        self._environment.update(environment or {})
        self._spare_tasks: list[asyncio.Task[_Child]] = []  # each spare as the task that starts it, first to use first
        self._started: set[Worker] = set()

    def warm(self) -> None:
        """Start the missing spare processes, without waiting for them."""
        self._spare_tasks = [task for task in self._spare_tasks if _is_alive(task)]
        while len(self._spare_tasks) < self._spares:
            self._spare_tasks.append(asyncio.get_running_loop().create_task(self._spawn()))

    async def describe(self, plan: str, code: Collection[str] = ()) -> Described:
        """Parse and describe a plan in a worker, allowing it to import only the objects in ``code``.

        Raises:
            ConfigError: the plan cannot be used on this machine.
            StoreError: no process can be started.
        """
        reply = await self._request(Describe(plan, tuple(code)), Described, LOAD_TIMEOUT)
        if isinstance(reply, Described):
            return reply
        raise ConfigError(reply)

    async def measure(self, data: Mapping[str, Any]) -> Measured:
        """Return the properties of the data of a binding; see :mod:`hansa.deployment.worker.binding`.

        It has no timeout; cancelling it kills the process.

        Raises:
            DataError: the data cannot be used; the message gives the reason.
            StoreError: no process can be started.
        """
        reply = await self._request(Measure(add_connections(data)), Measured, seconds=None)
        if isinstance(reply, Measured):
            return reply
        raise DataError(reply)

    async def measure_in_isolation(self, data: Mapping[str, Any]) -> Measured:
        """Do as :meth:`measure` does, in a new process that then ends, so that the spares show nothing of the request."""
        reply = await self._request(Measure(dict(data)), Measured, seconds=None, isolated=True)
        if isinstance(reply, Measured):
            return reply
        raise DataError(reply)

    async def _request(
        self, request: Message, reply_type: type[M], seconds: float | None = LOAD_TIMEOUT, *, isolated: bool = False
    ) -> M | str:
        """Send a request to a spare process, or to an ``isolated`` one; return its reply, or the reason for the failure."""
        child = await (self._spawn() if isolated else self._take_child())
        if isinstance(request, Measure):
            child.databases |= list_databases(request.data)

        try:
            async with asyncio.timeout(seconds):
                pipe.write(child.writer, request)
                frame = await pipe.read(child.reader)
            reply = None if frame is None else decode(frame, (reply_type, Unusable))
        except (TimeoutError, MessageError):
            reply = None
        except BaseException:
            child.discard()  # the caller was cancelled, and no other task knows this process
            raise

        if isinstance(reply, reply_type) and not isolated:
            # Reuse this process first: it has already imported the libraries that the run will need.
            self._spare_tasks.insert(0, _wrap_in_task(child))
            return reply

        child.discard()
        await child.reap()
        if isinstance(reply, reply_type):
            return reply
        if isinstance(reply, Unusable):
            return reply.reason

        timed_out = "" if seconds is None else f", or timed out after {round(seconds, 1):g} s"
        return f"the worker that was reading it crashed{timed_out}"

    async def start(self, setup: Setup, receive: Receiver) -> Worker:
        """Start one party's programs.

        Args:
            setup: the party's identity and its recovery record.
            receive: receives each message of the worker in order, and at last a :class:`Lost` if the worker dies.

        Raises:
            StoreError: no process can be started.
        """
        # A spare that has measured another data set may still hold that database's password in its memory.
        child = await self._take_child()
        while not child.databases <= list_databases(setup.data):
            child.discard()
            await child.reap()
            child = await self._take_child()

        setup = replace(setup, data=add_connections(setup.data))
        if self._groups is not None and setup.memory:
            is_limited = self._groups.limit(child.process.pid, setup.memory)
            if is_limited:
                setup = replace(setup, memory=0)  # the cgroup enforces the limit, so the worker need not

        worker = Worker(child, setup, receive, forget=self._forget_worker)
        self._started.add(worker)
        self.warm()
        return worker

    def _forget_worker(self, worker: Worker) -> None:
        """Forget a worker whose process has ended, and its cgroup."""
        self._started.discard(worker)
        if self._groups is not None:
            self._groups.forget(worker.pid)

    async def close(self) -> None:
        """Kill all workers."""
        spare_tasks = self._spare_tasks
        self._spare_tasks = []
        for worker in list(self._started):
            await worker.stop(grace=0.0)

        for child in await asyncio.gather(*spare_tasks, return_exceptions=True):
            if isinstance(child, _Child):
                child.kill()
                await child.reap()
                child.writer.close()

    async def _take_child(self) -> _Child:
        """Return a spare process, or a new one."""
        self._spare_tasks = [task for task in self._spare_tasks if _is_alive(task)]
        if self._spare_tasks:
            return await self._spare_tasks.pop(0)
        return await self._spawn()

    async def _spawn(self) -> _Child:
        """Start a worker process in a process group of its own, so that it can be killed with its children."""
        parent_socket, child_socket = socket.socketpair()
        try:
            process = await asyncio.create_subprocess_exec(
                *self._command,
                str(child_socket.fileno()),
                *self._modules,
                stdin=DEVNULL,
                stdout=2,  # redirect library output to stderr
                pass_fds=(child_socket.fileno(),),
                start_new_session=True,
                env=self._environment,
            )
            reader, writer = await asyncio.open_connection(sock=parent_socket, limit=_READ_BUFFER_BYTES)
        except OSError as error:
            parent_socket.close()
            raise StoreError(f"cannot start a worker: {error.strerror or error}") from None
        finally:
            child_socket.close()

        return _Child(process, reader, writer)


@final
class _Child:
    """A process and its pipe."""

    def __init__(self, process: Process, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.process = process
        self.reader = reader
        self.writer = writer
        self.databases = frozenset[str]()  # those whose credentials the process has been given

    def kill(self) -> None:
        """Kill the process and its children, which share its process group."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def discard(self) -> None:
        """Kill the process and close its pipe, without waiting for its end."""
        self.kill()
        self.writer.close()

    async def reap(self) -> int:
        """Wait for the end of the process and kill its children, which would hold the pipe open; return its status."""
        status = await self.process.wait()
        self.kill()
        return status


@final
class Worker:
    """A handle to the process that runs one party's programs. Created only by :meth:`Workers.start`."""

    def __init__(self, child: _Child, setup: Setup, receive: Receiver, forget: Callable[[Worker], None]) -> None:
        self._child = child
        self._receive: Receiver | None = receive  # None once the worker is stopped
        self._forget = forget  # tells the pool that the process has ended
        self._failure_reason = ""  # why this handle killed the process, if it did
        self._grace = _EXIT_GRACE  # how long ``_listen`` lets the process outlive its pipe; ``stop`` sets it too
        pipe.write(child.writer, setup)
        self._listening = asyncio.get_running_loop().create_task(self._listen(), name=f"worker {setup.party}")

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._child.process.pid

    @property
    def status(self) -> int | None:
        """Its exit status, or minus the number of the signal that killed it; None while it runs."""
        return self._child.process.returncode

    def give(self, delivery: Delivery) -> None:
        """Send a message to the worker. If the process is gone, the next worker receives it in its setup."""
        if not self._child.writer.is_closing():
            pipe.write(self._child.writer, delivery)

    def signed(self, signature: bytes) -> None:
        """Deliver the signature that the program requested."""
        if not self._child.writer.is_closing():
            pipe.write(self._child.writer, Signed(signature))

    def set_paused(self, is_paused: bool) -> None:
        """Stop the party's clock, or let it continue."""
        if not self._child.writer.is_closing():
            pipe.write(self._child.writer, Pause(is_paused))

    async def stop(self, grace: float = 0.0) -> None:
        """Stop the worker. Nothing is reported after this call, not even :class:`Lost`.

        Args:
            grace: seconds between closing the pipe and killing the process.
        """
        self._receive = None
        self._grace = grace
        self._child.writer.close()
        if grace > 0:
            await asyncio.wait([self._listening], timeout=grace)

        self._child.kill()
        if self._listening is not asyncio.current_task():
            await asyncio.wait([self._listening])

    async def _listen(self) -> None:
        """Pass on the worker's reports until its pipe ends. Then reap the process, and report its loss."""
        reaping = asyncio.get_running_loop().create_task(self._child.reap())
        since_yield = 0
        try:
            while (frame := await pipe.read(self._child.reader)) is not None:
                for message in pipe.decode_reports(frame):
                    if self._receive is not None:
                        self._receive(message)
                    since_yield += 1
                if since_yield >= _MESSAGES_PER_YIELD:
                    since_yield = 0
                    await asyncio.sleep(0)
        except MessageError as error:
            self._failure_reason = f"it sent an invalid message ({error}) and was killed"
            self._child.kill()
        finally:
            # The pipe normally ends just before the process; a process that closed its pipe and runs on is killed.
            await asyncio.wait([reaping], timeout=self._grace)
            if not reaping.done():
                self._child.kill()
            status = await reaping
            self._child.writer.close()
            self._forget(self)

        if self._receive is not None:
            reason = self._failure_reason or _describe_exit(status)
            exceeded_cpu_limit = status == -signal.SIGXCPU
            self._receive(Lost(reason, spent=exceeded_cpu_limit))


def _describe_exit(status: int) -> str:
    """Describe an exit status, which is negative for a signal."""
    if status >= 0:
        return f"its process exited with status {status}"
    try:
        return f"its process was killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"its process was killed by signal {-status}"


def _wrap_in_task(child: _Child) -> asyncio.Task[_Child]:
    """Return a running process in the form in which the pool keeps its spares."""

    async def ready() -> _Child:
        return child

    return asyncio.get_running_loop().create_task(ready())


def _is_alive(task: asyncio.Task[_Child]) -> bool:
    """Return whether a spare process is starting or running."""
    if not task.done():
        return True
    if task.cancelled() or task.exception() is not None:
        return False
    return task.result().process.returncode is None
