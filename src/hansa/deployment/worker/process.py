"""The owner process's pool of worker subprocesses.

On Linux, workers are forked from a :mod:`~hansa.deployment.worker.fork_server` that has imported the libraries. Elsewhere each
is a new interpreter. In both cases a spare process is started ahead of its run. Durability is entirely the owner's job, so a
worker can be killed at any time: :meth:`Worker.stop` is equivalent to a crash.

The *owner* is the node or hub process. Its :class:`Workers` hands out child processes, each connected by a socket. A
child may first answer short requests, to describe a plan or measure data. It is then wrapped in a :class:`Worker`, and runs
one party until it is stopped. A child that has seen a data set, or a plan that may import code, serves no other one. It ends
with its run, unless :mod:`~hansa.deployment.worker.reuse` lets it answer further queries.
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
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final, TypeVar, final

from msgspec.structs import replace

from hansa._installation import MACHINE_VARIABLE
from hansa.config.source_strings import Source
from hansa.core.assessment import OwnComparison
from hansa.core.embedding_progress import report_progress
from hansa.core.message import Message, decode
from hansa.core.platforms import MACOS, WINDOWS
from hansa.deployment.process.background import spawn
from hansa.deployment.process.cgroups import MemoryGroups
from hansa.deployment.process.limits import OUT_OF_MEMORY, is_out_of_cpu_time
from hansa.deployment.wire.plan_summary import looks_like_query
from hansa.deployment.wire.worker_messages import (
    CompareAlone,
    ComparisonState,
    Delivery,
    Describe,
    Described,
    EmbeddingProgress,
    Lost,
    Measure,
    Measured,
    Pause,
    Receiver,
    Setup,
    Signed,
    Unusable,
)
from hansa.deployment.worker import pipe, reuse, windows_sockets
from hansa.deployment.worker.data.binding import PLAN
from hansa.deployment.worker.data.cache_folder import CacheFolder
from hansa.deployment.worker.data.connections import add_connections, list_sources
from hansa.deployment.worker.fork_client import ForkClient, ForkedProcess
from hansa.deployment.worker.packages import digest_packages
from hansa.deployment.worker.preload_choice import Preloads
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
    "ALL_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "all_proxy",
    "no_proxy",
    "DO_NOT_TRACK",
    "CUDA_*",
    "CUBLAS_*",
    "CUDNN_*",
    "NVIDIA_*",
    "NCCL_*",
    "GLOO_*",
    "ROCM_*",
    "ROCR_*",
    "HIP_*",
    "MIOPEN_*",
    "HSA_*",
    "TRITON_*",
    "NUMBA_CACHE_*",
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
    "HANSA_CACHE",
    "HANSA_CRYPTO_CORES",
    "HANSA_MAX_*",
    # These choose the numerical libraries' kernels, as an owner must on a processor where the default ones are faulty.
    *("OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE", "MKL_CBWR", "MKL_ENABLE_INSTRUCTIONS", "NPY_*ABLE_CPU_FEATURES"),
    *("ATEN_CPU_CAPABILITY", "ONEDNN_MAX_CPU_ISA"),
    # Windows cannot open a socket without SYSTEMROOT. The others stand for HOME, USER, TMPDIR and XDG_* there.
    *("SYSTEMROOT", "SYSTEMDRIVE", "WINDIR", "COMSPEC", "PATHEXT", "PROGRAMDATA", "PROGRAMFILES", "PROCESSOR_*"),
    *("USERPROFILE", "HOMEDRIVE", "HOMEPATH", "USERNAME", "USERDOMAIN", "TEMP", "TMP", "APPDATA", "LOCALAPPDATA"),
    # Without its settings, a database driver would silently drop a required TLS mode, or read another schema or encoding.
    *("PGHOST", "PGHOSTADDR", "PGPORT", "PGDATABASE", "PGUSER", "PGSERVICE", "PGSERVICEFILE", "PGSYSCONFDIR"),
    *("PGSSL*", "PGSSLKEY", "PGPASSFILE", "PGREQUIRE*", "PGCHANNELBINDING", "PGGSS*", "PGKRBSRVNAME"),
    *("PGOPTIONS", "PGAPPNAME", "PGCONNECT_TIMEOUT", "PGCLIENTENCODING", "PGDATESTYLE", "PGTZ"),
    *("PGTARGETSESSIONATTRS", "PGLOADBALANCEHOSTS", "PGM??PROTOCOLVERSION"),
    *("TNS_ADMIN", "ORACLE_HOME", "ORACLE_SID", "TWO_TASK", "ORA_SDTZ", "ORA_TZFILE", "NLS_*"),
    *("ODBCINI", "ODBCSYSINI", "ODBCINSTINI", "FREETDSCONF", "TDSVER", "TDSPORT"),
    *("MYSQL_HOME", "MARIADB_HOME", "MYSQL_TCP_PORT", "MYSQL_UNIX_PORT"),
    *("KRB5CCNAME", "KRB5_CONFIG", "KRB5_CLIENT_KTNAME", "OPENSSL_CONF", "OPENSSL_MODULES"),
)
"""Patterns of the environment variables that a worker inherits. Others may hold secrets."""
_SECRET_NAME: Final = re.compile(r"(TOKEN|KEY|SECRET|PASSWORD|CREDENTIALS?)(_|$)")
_URL_WITH_PASSWORD: Final = re.compile(r"[^/@]*(//[^/@]*)?:[^/@]*@")
"""Matches the start of ``[scheme://]user:password@host``."""
LOAD_TIMEOUT: Final = 120.0
"""Timeout in seconds for parsing a plan, which may import a large library."""
_MAX_USED_CHILDREN: Final = 2
"""The number of children that are kept after a request, for the run that usually follows."""
_READ_BUFFER_BYTES: Final = 1 << 20
_MESSAGES_PER_YIELD: Final = 64
"""Messages handled before yielding to the event loop. The read buffer can hold thousands."""
_EXIT_GRACE: Final = 5.0 if WINDOWS else 0.5
"""Seconds between EOF on the pipe and SIGKILL, so that the process can exit with its own status.

On Windows, the launcher of a virtual environment passes that status on only after the interpreter's memory is freed.
"""
_RESET_TIMEOUT: Final = 1.0
"""Seconds in which a reusable process must confirm its reset, or is killed like any other."""
_PRELOAD_DELAY: Final = 2.0
"""Seconds between the end of a run and the imports for the next, in which the run's result is stored and fetched."""


def select_environment(
    environment: Mapping[str, str], extra: Sequence[str] = (), *, secrets: Collection[str] = ()
) -> dict[str, str]:
    """Return the variables that a worker inherits. Credentials pass only if a pattern of ``extra`` matches them.

    The variables in ``secrets`` hold the machine's own credentials. No wildcard matches them: ``extra`` must spell them out.

    >>> select_environment({"HF_HUB_OFFLINE": "1", "HF_TOKEN": "x", "HTTPS_PROXY": "http://a:b@proxy", "DB": "y"}, ["D*"])
    {'HF_HUB_OFFLINE': '1', 'DB': 'y'}
    >>> select_environment({"DB": "y", "DSN": "z"}, ["D*"], secrets=["DSN"])
    {'DB': 'y'}
    >>> select_environment({"NUMBA_CACHE_DIR": "/cache", "HANSA_CACHE": "/cache"})
    {'NUMBA_CACHE_DIR': '/cache', 'HANSA_CACHE': '/cache'}
    """

    def is_inherited(name: str, value: str) -> bool:
        if name in secrets:
            return name in extra
        if any(fnmatchcase(name, pattern) for pattern in extra):
            return True

        # A name that the list spells out holds no secret: PGSSLKEY is only a path.
        has_secret_name = _SECRET_NAME.search(name) and name not in INHERITED_ENV
        if has_secret_name or _URL_WITH_PASSWORD.match(value):
            return False
        return any(fnmatchcase(name, pattern) for pattern in INHERITED_ENV)

    return {name: value for name, value in environment.items() if is_inherited(name, value)}


async def _read_reply[M: Message](child: _Child, reply_type: type[M]) -> Message | None:
    """Return a child's reply, or None if it has closed the pipe. Its progress is reported as that of the calling task."""
    while (frame := await pipe.read(child.reader)) is not None:
        message: Message = decode(frame, (reply_type, Unusable, EmbeddingProgress))
        if not isinstance(message, EmbeddingProgress):
            return message
        report_progress(message.percent / 100)
    return None


@final
class Workers:
    """A pool of worker processes with pre-started spares.

    Args:
        command: the worker's command line; the socket's file descriptor and ``modules`` are appended. Only the default
            command can act as a fork server.
        modules: modules to preload in addition to Hansa, such as ``("torch",)``.
        spares: the number of spare processes.
        environment: extra environment variables for the workers.
        groups: cgroups that limit the workers' memory. Without them, the address space is limited instead.
        inherit: patterns of further environment variables to inherit, secrets included.
        secrets: the variables that no wildcard passes on; see :func:`select_environment`.
        table_cache: where the workers keep the tables that they have parsed; None to parse a file for each run.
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
        table_cache: CacheFolder | None = None,
    ) -> None:
        self._table_cache = table_cache
        self._command = tuple(command)
        self._modules = tuple(modules)
        self._spares = spares
        self._groups = groups
        self._environment = select_environment(os.environ, inherit, secrets=secrets)
        self._environment.update(environment or {})
        self._spare_tasks: list[
            asyncio.Future[_Child]
        ] = []  # each spare as the task that starts it, first to use first
        self._used: list[_Child] = []  # those that have answered a request, most recent first
        self._started: set[Worker] = set()
        self._queries = reuse.CodeFreeQueries()
        self._preloads = Preloads()
        self._preload_tasks: set[asyncio.Future[None]] = set()
        self._can_fork = sys.platform == "linux" and self._command == COMMAND
        self._fork_servers: list[ForkClient] = []  # the last is in use, and the others still have workers

    def name_machine(self, machine: str) -> None:
        """Set what the workers call this machine when it lacks a package. Call it before the first worker starts."""
        self._environment[MACHINE_VARIABLE] = machine

    def warm(self) -> None:
        """Start the missing spare processes, without waiting for them."""
        self._spare_tasks = [task for task in self._spare_tasks if _is_alive(task)]
        while len(self._spare_tasks) < self._spares:
            self._spare_tasks.append(spawn("child-process", self._spawn()))

    async def describe(self, plan: str, code: Collection[str] = ()) -> Described:
        """Parse and describe a plan in a worker, allowing it to import only the objects in ``code``.

        Raises:
            ConfigError: the plan cannot be used on this machine.
            StoreError: no process can be started.
        """
        if looks_like_query(plan):
            reply = await self._describe_without_code(plan)
            if isinstance(reply, Described) and (not code or self._queries.allows_reuse(plan, {})):
                return reply
            if isinstance(reply, str) and not code:
                raise ConfigError(reply)

        child = await self._take_child(lambda child: child.suits(plan, {}, is_reusable=False))
        child.is_reusable = False
        if code:
            child.plans.add(plan)

        reply = await self._request(child, Describe(plan, tuple(code)), Described, LOAD_TIMEOUT)
        if isinstance(reply, Described):
            if code:
                child.plans.add(reply.plan)  # its run gets the plan in this resolved form
            return reply
        raise ConfigError(reply)

    async def _describe_without_code(self, plan: str) -> Described | str:
        """Describe a plan that may import nothing, if possible in the process of an earlier query; see :meth:`_request`."""
        child = await self._take_child(lambda child: child.is_reusable and (child.runs > 0 or not child.sources))
        reply = await self._request(child, Describe(plan, ()), Described, LOAD_TIMEOUT)
        if isinstance(reply, Described):
            self._queries.record(plan, reply)
        if not self._queries.allows_reuse(plan, {}):
            child.is_reusable = False
        return reply

    async def measure(self, data: Mapping[str, Any]) -> Measured:
        """Return the properties of the data of a binding; see :mod:`hansa.deployment.worker.data.binding`.

        It has no timeout; cancelling it kills the process.

        Raises:
            DataError: the data cannot be used; the message gives the reason.
            StoreError: no process can be started.
        """
        plan, code = data.get(PLAN, ("", ()))
        is_reusable = self._queries.allows_reuse(plan, data)
        child = await self._take_child_for(plan, data, is_reusable=is_reusable)
        if is_reusable:
            data = {**data, PLAN: [plan, []]}
        elif code:
            child.plans.add(plan)

        reply = await self._request(child, Measure(self._add_access(data)), Measured, seconds=None)
        if isinstance(reply, Measured):
            return reply
        raise DataError(reply)

    async def measure_in_isolation(self, data: Mapping[str, Any]) -> Measured:
        """Do as :meth:`measure` does, in a new process that then ends, so that the spares show nothing of the request."""
        child = await self._spawn()
        reply = await self._request(child, Measure(self._add_access(data)), Measured, seconds=None, isolated=True)
        if isinstance(reply, Measured):
            return reply
        raise DataError(reply)

    async def compare_alone(self, request: CompareAlone) -> OwnComparison:
        """Compare a model with training alone, in a new process that then ends. Cancelling this kills the process.

        Raises:
            StoreError: no process can be started.
        """
        setup = replace(request.setup, data=self._add_access(request.setup.data))
        child = await self._spawn()
        try:
            request = replace(request, setup=self._limit_memory(child, setup))
            reply = await self._request(child, request, ComparisonState, seconds=None, isolated=True)
        finally:
            if self._groups is not None:
                self._groups.forget(child.process.pid)

        if isinstance(reply, ComparisonState):
            return reply.own
        return OwnComparison("failed", reason="its worker ended early; check memory and max_cpu_time in [limits]")

    def _limit_memory(self, child: _Child, setup: Setup) -> Setup:
        """Put a process into a cgroup if possible, and return the setup with the limit that it must still enforce itself."""
        if self._groups is not None and setup.memory and self._groups.limit(child.process.pid, setup.memory):
            return replace(setup, memory=0)
        return setup

    def _add_access(self, data: Mapping[str, Any]) -> dict[str, Any]:
        """Add to a serialized binding the secrets that only its own worker gets: its connection strings and its cache key."""
        data = add_connections(data)
        return data if self._table_cache is None else self._table_cache.grant_access(data)

    async def _request(
        self, child: _Child, request: Message, reply_type: type[M], seconds: float | None, *, isolated: bool = False
    ) -> M | str:
        """Return a child's reply to a request, or the reason for the failure. An ``isolated`` child is not used again."""
        try:
            async with asyncio.timeout(seconds):
                pipe.write(child.writer, request)
                reply = await _read_reply(child, reply_type)
        except TimeoutError, MessageError:
            reply = None
        except BaseException:
            child.discard()  # the caller was cancelled, and no other task knows this process
            raise

        if isinstance(reply, Described):
            self._preloads.record(reply)

        has_expired = child.runs > 0 and not child.is_reusable
        if isinstance(reply, reply_type) and not isolated and not has_expired:
            # The run can use this process, which has already imported the libraries that it needs.
            await self._keep(child)
            self.warm()
            return reply

        await child.end()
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
        is_reusable = self._queries.allows_reuse(setup.plan, setup.data) and not setup.memory
        child = await self._take_child_for(setup.plan, setup.data, is_reusable=is_reusable)
        setup = replace(setup, data=self._add_access(setup.data))
        if is_reusable:
            is_last_run = child.runs + 1 >= reuse.MAX_RUNS
            setup = replace(setup, code=(), reusable=child.is_reusable and not is_last_run)

        setup = self._limit_memory(child, setup)
        forget = partial(self._forget_worker, self._preloads.find(setup.plan))
        worker = Worker(child, setup, receive, forget=forget, keep=self._keep_after_run)
        self._started.add(worker)
        self.warm()
        return worker

    def _forget_worker(self, preloads: Sequence[str], worker: Worker) -> None:
        """Forget a worker whose process has ended or was reset, and its cgroup. Prepare for another run of its kind."""
        self._started.discard(worker)
        if self._groups is not None:
            self._groups.forget(worker.pid)

        # A process that was reset answers the next query itself, and has its modules already.
        if preloads and worker.status is not None:
            task = spawn("child-process", self._preload(preloads))
            self._preload_tasks.add(task)
            task.add_done_callback(self._preload_tasks.discard)

    async def _preload(self, paths: Sequence[str]) -> None:
        """Have later workers start with these imports done, and replace the spares, which lack them."""
        await asyncio.sleep(_PRELOAD_DELAY)

        if self._fork_servers:
            is_new = self._fork_servers[-1].preload(paths)
        else:  # a new interpreter imports only the libraries ahead, which take most of the time
            libraries = [path for path in paths if not path.startswith("hansa.") and path not in self._modules]
            self._modules += tuple(libraries)
            is_new = bool(libraries)
        if not is_new:
            return

        ready_spares = [task for task in self._spare_tasks if task.done() and _is_alive(task)]
        for task in ready_spares:
            self._spare_tasks.remove(task)
            task.result().discard()
        self.warm()

    async def close(self) -> None:
        """Kill all workers."""
        self._cancel_preloads()
        spare_tasks = self._spare_tasks
        self._spare_tasks = []
        for task in spare_tasks:
            task.cancel()  # it may be waiting for the fork server's imports
        for worker in list(self._started):
            await worker.stop(grace=0.0)
        self._cancel_preloads()  # those of the workers that were just stopped

        for child in await asyncio.gather(*spare_tasks, return_exceptions=True):
            if isinstance(child, _Child):
                await child.end()
        while self._used:
            await self._used.pop().end()

        while self._fork_servers:
            self._fork_servers.pop().close()

    def _cancel_preloads(self) -> None:
        for task in list(self._preload_tasks):
            task.cancel()

    async def _take_child_for(self, plan: str, data: Mapping[str, Any], *, is_reusable: bool) -> _Child:
        """Return a process for a plan and a serialized binding, and record in it what it is about to see."""
        child = await self._take_child(lambda child: child.suits(plan, data, is_reusable=is_reusable))
        child.sources.update(list_sources(data))
        child.is_reusable = child.is_reusable and is_reusable
        return child

    async def _take_child(self, suits: Callable[[_Child], bool]) -> _Child:
        """Return a used process that ``suits``, or else a spare or a new one. None predates a change of the packages."""
        packages = digest_packages()
        outdated = [child for child in self._used if child.packages != packages]
        self._used = [child for child in self._used if child.packages == packages]
        for child in outdated:
            child.discard()

        for child in self._used:
            if child.process.returncode is None and suits(child):
                self._used.remove(child)
                return child

        self._spare_tasks = [task for task in self._spare_tasks if _is_alive(task)]
        while self._spare_tasks:
            child = await self._spare_tasks.pop(0)
            if child.packages == packages:
                return child
            await child.end()

        return await self._spawn()

    async def _keep(self, child: _Child) -> None:
        """Keep a process for a later request or run."""
        self._used.insert(0, child)
        if len(self._used) > _MAX_USED_CHILDREN:
            await self._used.pop().end()

    async def _keep_after_run(self, child: _Child) -> None:
        """Keep a process that has confirmed its reset, for a limited time."""
        child.runs += 1
        asyncio.get_running_loop().call_later(reuse.MAX_IDLE_SECONDS, self._expire, child, child.runs)
        await self._keep(child)

    def _expire(self, child: _Child, runs: int) -> None:
        """Kill a process that has started no run since it had finished ``runs``."""
        if child.runs != runs:
            return

        child.is_reusable = False  # if it is busy now, it serves no further run
        if child in self._used:
            self._used.remove(child)
            child.discard()

    async def _spawn(self) -> _Child:
        """Start a worker process in a process group of its own, so that it can be killed with its children."""
        try:
            child = await _connect(self._fork) if self._can_fork else None

            # A new interpreter also replaces a fork server that fails. If the cause is an import, the worker then crashes
            # in the usual way, and its run is told so.
            child = child or await _connect(self._execute)
        except OSError as error:
            raise StoreError(f"cannot start a worker: {error.strerror or error}") from None

        assert child is not None
        return child

    async def _fork(self, worker_socket: socket.socket) -> ForkedProcess | None:
        """Fork a worker from a server that has imported the packages which are installed now; None if the server fails."""
        self._fork_servers = [server for server in self._fork_servers if not server.has_ended]
        if not self._fork_servers or not self._fork_servers[-1].is_usable():
            for server in self._fork_servers:
                server.retire()
            self._fork_servers.append(ForkClient(self._command, self._modules, self._environment))

        server = self._fork_servers[-1]
        try:
            async with asyncio.timeout(LOAD_TIMEOUT):
                return await server.fork(worker_socket)
        except TimeoutError:
            server.retire()
            return None

    async def _execute(self, worker_socket: socket.socket) -> Process:
        """Start a worker as a new interpreter."""
        command = (*self._command, str(worker_socket.fileno()), *self._modules)
        if WINDOWS:
            return await windows_sockets.start_with_socket(command, self._environment, worker_socket)

        return await asyncio.create_subprocess_exec(
            *command,
            stdin=DEVNULL,
            stdout=2,  # redirect library output to stderr
            pass_fds=(worker_socket.fileno(),),
            start_new_session=True,
            env=self._environment,
        )


async def _connect(start: Callable[[socket.socket], Awaitable[Process | ForkedProcess | None]]) -> _Child | None:
    """Start a process with one end of a new pipe, and return it with the other end; None if ``start`` returns no process."""
    packages = digest_packages()
    parent_socket, child_socket = socket.socketpair()
    with child_socket, contextlib.ExitStack() as on_failure:
        on_failure.enter_context(parent_socket)
        process = await start(child_socket)
        if process is None:
            return None

        reader, writer = await asyncio.open_connection(sock=parent_socket, limit=_READ_BUFFER_BYTES)
        on_failure.pop_all()

    return _Child(process, reader, writer, packages)


@final
class _Child:
    """A process and its pipe."""

    def __init__(
        self,
        process: Process | ForkedProcess,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        packages: str,
    ) -> None:
        self.process = process
        self.reader = reader
        self.writer = writer
        self.packages = packages  # the digest of those that were installed when it started
        self.runs = 0  # the number of runs that it has finished
        self.is_reusable = True  # whether all its requests so far allow it to serve several runs
        self.plans: set[str] = set()  # the forms of the plan whose code the process may have imported
        self.sources: set[Source] = set()  # those whose rows, credentials and cache key may still be in its memory

    def suits(self, plan: str, data: Mapping[str, Any], *, is_reusable: bool) -> bool:
        """Return whether the process may serve a plan and a serialized binding.

        It must have run no other plan's code, and have seen no sources but the binding's. After a run, it serves only
        requests that are ``is_reusable`` too.
        """
        if self.runs and not (is_reusable and self.is_reusable):
            return False

        has_other_code = bool(self.plans) and plan not in self.plans
        return not has_other_code and self.sources.issubset(list_sources(data))

    def kill(self) -> None:
        """Kill the process and its children, which share its process group or, on Windows, its job object."""
        if sys.platform == "win32":
            with contextlib.suppress(ProcessLookupError, PermissionError):
                self.process.kill()
            return

        if isinstance(self.process, ForkedProcess) and self.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):  # it may not have created its group yet
                os.kill(self.process.pid, signal.SIGKILL)

        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def discard(self) -> None:
        """Kill the process and close its pipe, without waiting for its end."""
        self.kill()
        self.writer.close()

    async def end(self) -> None:
        """Kill the process, close its pipe, and wait for its end."""
        self.discard()
        await self.reap()

    async def reap(self) -> int:
        """Wait for the end of the process and kill its children, which would hold the pipe open; return its status."""
        status = await self.process.wait()
        self.kill()
        return status


@final
class Worker:
    """A handle to the process that runs one party's programs. Created only by :meth:`Workers.start`."""

    def __init__(
        self,
        child: _Child,
        setup: Setup,
        receive: Receiver,
        forget: Callable[[Worker], None],
        *,
        keep: Callable[[_Child], Awaitable[None]] = _Child.end,
    ) -> None:
        self._child = child
        self._receive: Receiver | None = receive  # None once the worker is stopped
        self._forget = forget  # tells the pool that the run has no process any more
        self._keep = keep  # returns the process to the pool after a reset
        self._is_reusable = bool(setup.reusable)
        self._reset_timer: asyncio.TimerHandle | None = None  # set once a reset was requested
        self._failure_reason = ""  # why this handle killed the process, if it did
        self._grace = _EXIT_GRACE  # how long ``_listen`` lets the process outlive its pipe; ``stop`` sets it too
        self._writer = pipe.CoalescingWriter(child.writer)
        pipe.write(child.writer, setup)
        self._listening = spawn("runs", self._listen())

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
        if self._is_writable():
            pipe.write_delivery(self._writer, delivery)

    def signed(self, signature: bytes) -> None:
        """Deliver the signature that the program requested."""
        if self._is_writable():
            pipe.write(self._writer, Signed(signature))

    def set_paused(self, is_paused: bool) -> None:
        """Stop the party's clock, or let it continue."""
        if self._is_writable():
            pipe.write(self._writer, Pause(is_paused))

    def _is_writable(self) -> bool:
        is_stopped = self._receive is None  # its process may already serve another run
        return not is_stopped and not self._child.writer.is_closing()

    async def stop(self, grace: float = 0.0) -> None:
        """Stop the worker. Nothing is reported after this call, not even :class:`Lost`.

        Args:
            grace: seconds between closing the pipe and killing the process.
        """
        self._receive = None
        self._writer.flush()  # nothing of this run may follow a reset
        if self._is_reusable:
            await self._reset()
            return

        self._grace = grace
        self._child.writer.close()
        if grace > 0:
            await asyncio.wait([self._listening], timeout=grace)

        self._child.kill()
        if self._listening is not asyncio.current_task():
            await asyncio.wait([self._listening])

    async def _reset(self) -> None:
        """Ask the process to forget its run, and wait until it has done so or has ended."""
        if self._reset_timer is None and not self._listening.done():
            self._reset_timer = asyncio.get_running_loop().call_later(_RESET_TIMEOUT, self._child.discard)
            pipe.write_reset(self._child.writer)
        await asyncio.wait([self._listening])

    async def _listen(self) -> None:
        """Pass on the worker's reports. Then return its process to the pool, or else reap it and report its loss."""
        reaping = asyncio.get_running_loop().create_task(self._child.reap())
        was_reset = False
        try:
            was_reset = await self._forward_reports()
        except MessageError as error:
            self._failure_reason = f"it sent an invalid message ({error}) and was killed"
            self._child.kill()
        finally:
            if self._reset_timer is not None:
                self._reset_timer.cancel()
            if not was_reset:
                await self._await_exit(reaping)
            self._forget(self)

        if was_reset:
            reaping.cancel()
            await self._keep(self._child)
        elif self._receive is not None:
            status = reaping.result()
            reason = self._failure_reason or _describe_exit(status)
            self._receive(Lost(reason, spent=is_out_of_cpu_time(status)))

    async def _forward_reports(self) -> bool:
        """Pass on reports until the pipe ends or the process confirms a reset, and return whether it did the latter."""
        since_yield = 0
        while (frame := await pipe.read(self._child.reader)) is not None:
            if frame == pipe.RESET and self._reset_timer is not None:
                return not self._child.writer.is_closing()  # the timer may have killed it just now

            for message in pipe.decode_reports(frame):
                if self._receive is not None:
                    self._receive(message)
                since_yield += 1
            if since_yield >= _MESSAGES_PER_YIELD:
                since_yield = 0
                await asyncio.sleep(0)

        return False

    async def _await_exit(self, reaping: asyncio.Task[int]) -> None:
        """Wait for the process, which normally ends just after its pipe. One that runs on without it is killed."""
        await asyncio.wait([reaping], timeout=self._grace)
        if not reaping.done():
            self._child.kill()
        await reaping
        self._child.writer.close()


def _describe_exit(status: int) -> str:
    """Describe an exit status, which is negative for a signal."""
    if status == OUT_OF_MEMORY and (WINDOWS or MACOS):
        return "it ran out of memory"
    if status >= 0:
        return f"its process exited with status {status}"
    try:
        return f"its process was killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"its process was killed by signal {-status}"


def _is_alive(task: asyncio.Future[_Child]) -> bool:
    """Return whether a spare process is starting or running."""
    if not task.done():
        return True
    if task.cancelled() or task.exception() is not None:
        return False
    return task.result().process.returncode is None
