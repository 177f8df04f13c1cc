"""The main loop of a worker process.

The process starts before its party is known, so the libraries are already imported when the setup arrives. It never
outlives its *owner process*, the hub or node that started it: the kernel kills it when that process dies, and it exits
immediately on EOF. It has nothing to persist, because it reports every result.

The event loop reads the owner's messages and runs the party's program. Loading data and computing happen in a second
thread, :class:`_ComputeThread`. :mod:`hansa.deployment.wire.worker_messages` describes the messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import importlib
import itertools
import os
import queue
import socket
import sys
import threading
import tomllib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NoReturn, final

from hansa._installation import MACHINE_VARIABLE, name_machine
from hansa._start_method import fork_by_default
from hansa.config import registry
from hansa.config.source_variables import provide_variables
from hansa.core.embedding_progress import watch_progress
from hansa.core.examples import Shard
from hansa.core.message import Message
from hansa.core.out_of_memory import explain_out_of_memory
from hansa.core.platforms import CPU_FALLBACK, WINDOWS
from hansa.core.threads import limit_threads
from hansa.core.windows import processes as windows_processes
from hansa.deployment.process import limits
from hansa.deployment.process.malloc_tuning import release, shrink_arrow_reserve, use_one_arena
from hansa.deployment.process.signals import die_with
from hansa.deployment.wire import packets
from hansa.deployment.wire.worker_messages import (
    CompareAlone,
    ComparisonState,
    Computing,
    Delivery,
    Describe,
    EmbeddingProgress,
    Measure,
    Pause,
    Setup,
    Signed,
)
from hansa.deployment.worker import fork_server, pipe, windows_sockets
from hansa.deployment.worker.data.connections import CONNECTIONS
from hansa.deployment.worker.description import describe
from hansa.deployment.worker.party import DeployedParty, Runtime
from hansa.deployment.worker.preloading import preload, preload_paths
from hansa.deployment.worker.report_buffer import ReportBuffer
from hansa.deployment.worker.setup import EMPTY, Load, measure_binding, prepare, unusable
from hansa.errors import ConfigError, MessageError

_EXIT_FAILED = 1
_EXIT_USAGE = 2
_EXIT_BAD_PIPE = 3

_LAST_MESSAGE_SECONDS: Final = 0.01
"""The time for a program to end if its last message arrived together with the reset."""
_READ_BUFFER_BYTES: Final = 1 << 20


def main(arguments: Sequence[str], load: Load | None = None) -> NoReturn:
    """Serve the owner process at the other end of an inherited socket, until that closes it.

    Args:
        arguments: the socket's descriptor, then the modules to import ahead. After :data:`fork_server.OPTION`, the socket is
            that of a fork server, and each process that it forks serves a socket of its own.
        load: returns the data of a binding; :mod:`hansa.deployment.worker.data.loading` by default.
    """
    is_fork_server = bool(arguments) and arguments[0] == fork_server.OPTION
    if is_fork_server:
        arguments = arguments[1:]
    if not arguments or not arguments[0].isdecimal():
        _exit(_EXIT_USAGE, "expected a socket's file descriptor as the first argument")

    if WINDOWS:  # the owner's job object already ends this process
        windows_processes.kill_descendants_at_exit()
    else:
        die_with(os.getppid())

    os.umask(0o077)
    limits.raise_file_limit()  # each mapped message holds a descriptor, and a whole cohort's may be mapped
    name_machine(os.environ.pop(MACHINE_VARIABLE, "the worker's machine"))
    shrink_arrow_reserve()  # a run's memory limit may apply to the address space
    if is_fork_server:
        preload()  # before PyTorch is imported, because a use of it could start threads or a GPU, which a fork breaks
    for module in ("hansa.plan", *arguments[1:]):
        importlib.import_module(module)
    fork_by_default()  # a fork server does this once, so that no worker has to import multiprocessing
    gc.freeze()  # or the first collection would traverse all that was imported
    gc.enable()  # the module ``__main__`` has paused it

    link = windows_sockets.receive_socket() if WINDOWS else socket.socket(fileno=int(arguments[0]))
    if is_fork_server:
        server_pid = os.getpid()
        link = socket.socket(fileno=fork_server.fork_on_request(link, preload_paths))
        die_with(server_pid)

    _raise_oom_score()
    link.set_inheritable(False)

    try:
        asyncio.run(_serve(link, load or _load_binding))
    except KeyboardInterrupt:
        pass
    except MessageError as error:
        _exit(_EXIT_BAD_PIPE, f"invalid message from the owner process: {error}")

    os._exit(0)


async def _serve(link: socket.socket, load: Load) -> None:
    """Answer requests until a setup arrives, and then run its party. After a reset, begin again."""
    reader, writer = await asyncio.open_connection(sock=link, limit=_READ_BUFFER_BYTES)

    while True:
        setup = await _answer_requests(reader, partial(pipe.write, writer))
        provide_variables(setup.data.get(CONNECTIONS, {}))
        with limit_threads(setup.threads):
            await _run_party(setup, load, reader, writer)

        provide_variables({})
        del setup
        gc.collect()  # the party is in reference cycles, and holds the rows
        release()
        pipe.write_reset(writer)


async def _report_embedding(setup: Setup, writer: asyncio.StreamWriter) -> None:
    """Hold off default deadlines while a plan with embeddings loads, since the cache may have lost the review's features."""
    await asyncio.sleep(packets.COMPUTING_INTERVAL)
    if "embeddings" not in tomllib.loads(setup.plan):
        return

    for intervals in itertools.count(1):
        pipe.write(writer, Computing(intervals * packets.COMPUTING_INTERVAL))
        await asyncio.sleep(packets.COMPUTING_INTERVAL)


async def _run_party(setup: Setup, load: Load, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Run a setup's party. This returns only after a reset, when nothing of the run is active any more."""
    reports = ReportBuffer(writer, is_reusable=bool(setup.reusable))
    try:
        lift_cpu_limit = _apply_limits(setup)
        compute_thread = _ComputeThread(setup.threads)
        reporting = asyncio.create_task(_report_embedding(setup, writer))
        try:
            prepared = await compute_thread.run(prepare, setup, load)
        finally:
            reporting.cancel()

        if not prepared.role.owns_data:
            os.environ[CPU_FALLBACK] = "1"  # a server does not need the GPU that the plan's learner names

        add_report = reports.add if setup.buffered else partial(pipe.write, writer)
        party = prepared.deploy(Runtime(report=add_report, drained=writer.drain, work=compute_thread.run))
        release()  # returns the memory that loading has freed to the operating system
    except Exception as error:
        pipe.write(writer, unusable(setup, error))
        await writer.drain()
        await _read_message(reader)  # wait until the owner process ends this one
        os._exit(0)

    with registry.importing_only(setup.code):  # inherited by the task and its computations
        task = asyncio.get_running_loop().create_task(party.run())
    task.add_done_callback(_exit_on_failure)

    await _forward_messages(reader, party)
    if not setup.reusable:
        raise MessageError("a reset arrived for a run that needs a process of its own")
    if not party.is_idle:
        await asyncio.sleep(_LAST_MESSAGE_SECONDS)
    if not party.is_idle:
        os._exit(0)  # a computation cannot be interrupted

    task.cancel()
    await asyncio.wait([task])
    compute_thread.stop()
    reports.flush()
    lift_cpu_limit()


async def _forward_messages(reader: asyncio.StreamReader, party: DeployedParty) -> None:
    """Pass the owner's messages to the running party, until a reset. At the end of the pipe, :func:`_read_message` exits."""
    while (message := await _read_message(reader)) is not None:
        if isinstance(message, Signed):
            party.signed(message.signature)
        elif isinstance(message, Delivery):
            party.deliver(message)
        elif isinstance(message, Pause):
            party.set_paused(message.is_paused)
        else:
            raise MessageError("a second setup arrived")


async def _answer_requests(reader: asyncio.StreamReader, report: Callable[[Message], None]) -> Setup:
    """Describe plans and measure data as a spare process, until the setup of a party arrives."""
    while True:
        message = await _read_message(reader)
        if isinstance(message, Setup):
            return message

        if isinstance(message, Describe):
            report(describe(message.plan, message.code))
        elif isinstance(message, Measure):
            provide_variables(message.data.get(CONNECTIONS, {}))
            with watch_progress(lambda percent: report(EmbeddingProgress(percent))):
                report(measure_binding(message.data))
            provide_variables({})
        elif isinstance(message, CompareAlone):
            report(_compare_alone(message))
        else:
            raise MessageError("a message arrived before the setup")
        release()


def _compare_alone(request: CompareAlone) -> ComparisonState:
    """Train under the limits of a run. They cannot be lifted again, so the owner process ends this one afterwards."""
    from hansa.deployment.worker.own_comparison import compare_alone

    provide_variables(request.setup.data.get(CONNECTIONS, {}))
    _apply_limits(request.setup)
    with limit_threads(request.setup.threads):
        return ComparisonState(compare_alone(request))


async def _read_message(reader: asyncio.StreamReader) -> Message | None:
    """Return the owner's next message, or None for a reset. End the process if the owner has closed the pipe."""
    frame = await pipe.read(reader)
    if frame is None:
        os._exit(0)  # the process has nothing to save, and a computation could take long
    if frame == pipe.RESET:
        return None
    return pipe.decode_from_owner(frame)


def _exit_on_failure(task: asyncio.Task[None]) -> None:
    """Exit if the party's own task failed; errors of programs are reported and do not end it."""
    error = None if task.cancelled() else task.exception()
    if isinstance(error, ConnectionError):  # the owner process has closed the pipe
        os._exit(0)
    if isinstance(error, Exception):
        error = explain_out_of_memory(error)
    if error is not None:
        _exit(_EXIT_FAILED, f"{type(error).__name__}: {error}")


def _load_binding(plain: Mapping[str, Any], many: bool) -> Shard:
    from hansa.deployment.worker.data import loading

    return loading.load_serialized(plain, many) if plain else EMPTY


def _apply_limits(setup: Setup) -> Callable[[], None]:
    """Limit this process's threads, CPU time and memory as the setup says, and disable crash dumps.

    Returns:
        A function that lifts the CPU time limit of a reusable process.
    """
    # Libraries that are imported later read their number of threads here.
    for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
        os.environ[name] = str(setup.threads)

    limits.disable_crash_dumps()  # one would hold the party's data
    lift_cpu_limit = limits.limit_cpu_time(setup.cpu, is_temporary=bool(setup.reusable)) if setup.cpu else lambda: None

    if setup.memory:
        baseline = limits.measure_limited_memory()
        if setup.memory <= baseline:
            kind = "committed memory" if WINDOWS else "address space"
            raise ConfigError(
                f"the memory limit of {setup.memory} bytes is below the {baseline} bytes of {kind} that a "
                "worker needs to start; raise [limits] memory"
            )
        use_one_arena()
        reason = f"exceeded the memory limit of {setup.memory} bytes"
        limits.limit_memory(setup.memory, partial(_exit, limits.OUT_OF_MEMORY, reason))

    return lift_cpu_limit


def _raise_oom_score() -> None:
    """Raise ``oom_score_adj`` so that the OOM killer picks this worker before its owner process."""
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w", encoding="ascii") as file:
        file.write("1000")


def _exit(status: int, reason: str) -> NoReturn:
    sys.stderr.write(f"hansa worker: {reason}\n")
    sys.stderr.flush()
    os._exit(status)


@final
class _ComputeThread:
    """A compute thread that keeps the event loop free to read the pipe. It also limits the libraries' thread pools."""

    def __init__(self, threads: int) -> None:
        self._queue: queue.SimpleQueue[tuple[Callable[[], Any], asyncio.Future[Any]] | None] = queue.SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._work, args=(threads,), daemon=True, name="compute")
        self._thread.start()

    def stop(self) -> None:
        """Wait for the calls so far, and end the thread."""
        self._queue.put(None)
        self._thread.join()

    async def run(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Return ``function(*arguments)``, computed after all earlier calls."""
        future: asyncio.Future[Any] = self._loop.create_future()
        context = contextvars.copy_context()
        self._queue.put((lambda: context.run(function, *arguments), future))
        return await future

    def _work(self, threads: int) -> None:
        with limit_threads(threads):
            while (call := self._queue.get()) is not None:
                function, future = call
                result: Any = None
                failure: BaseException | None = None
                try:
                    result = function()
                except BaseException as error:
                    failure = error

                self._loop.call_soon_threadsafe(_resolve_future, future, result, failure)

                # Drop the references now, or they stay alive until the next call.
                del call, function, future, result, failure


def _resolve_future(future: asyncio.Future[Any], result: Any, failure: BaseException | None) -> None:
    if future.cancelled():
        return
    if failure is None:
        future.set_result(result)
    else:
        future.set_exception(failure)
