"""Child processes of the demos: Hansa commands that terminate with their parent."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Final, TypeAlias, final

from hansa.errors import StoreError

if TYPE_CHECKING:
    from hansa.deployment.identity import Credentials, MemberKind
    from hansa.deployment.worker.command_server import CommandServer, ForkedCommand

Child: TypeAlias = "subprocess.Popen[str] | ForkedCommand"

_POLL_SECONDS: Final = 0.15
BOOTSTRAP: Final = """\
import sys
from hansa.deployment.process.signals import die_with
die_with(int(sys.argv.pop(1)))
from hansa.cli import main
main()
"""
"""Bootstrap script for a Hansa command that the kernel kills when its parent exits."""


def start(children: contextlib.ExitStack, home: Path, *arguments: str) -> subprocess.Popen[str]:
    """Start a Hansa command as a child process that terminates with the demo, however the demo exits."""
    log = children.enter_context((home / "stderr.log").open("w", encoding="utf-8"))
    child = subprocess.Popen(  # noqa: S603
        [sys.executable, "-c", BOOTSTRAP, str(os.getpid()), *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=log,
        text=True,
        start_new_session=True,
    )
    children.callback(_terminate, child)
    return child


def _terminate(child: Child) -> None:
    """Terminate a child's process group: SIGTERM, then SIGKILL after at most 5 s."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS answers EPERM for a group of zombies
        os.killpg(child.pid, signal.SIGTERM)

    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(5.0)

    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(child.pid, signal.SIGKILL)

    child.wait()
    if child.stdout is not None:
        child.stdout.close()


def wait_for_line(child: Child, wanted: str) -> str:
    """Read a child's output up to the next line that contains ``wanted``, and return that line.

    Raises:
        StoreError: the child exited first.
    """
    assert child.stdout is not None
    for text in child.stdout:
        if wanted in text:
            return text.strip()
    raise StoreError(f"a demo process exited during startup with status {child.wait()}; try: hansa demo --simulate")


@final
class LocalFederation:
    """A hub on a free loopback port, its nodes, and the submitter ada.

    Processes take seconds to start, so there are three steps, between which the caller can work: the constructor,
    :meth:`start` and :meth:`join_submitter`.

    Args:
        children: ends the processes.
        folder: where each member has its home. A node keeps the settings that it finds there.
    """

    def __init__(self, children: contextlib.ExitStack, folder: Path) -> None:
        self._children = children
        self._folder = folder
        self._nodes: list[Child] = []
        self._server: CommandServer | None = None
        if sys.platform == "linux":
            from hansa.deployment.worker import command_server

            command = [sys.executable, "-m", "hansa.cli.demo.daemons", str(os.getpid())]
            self._server = command_server.CommandServer(children, command)

    def start(self, name: str, nodes: Mapping[str, Sequence[str]], hub_settings: str = "") -> None:
        """Start the hub, and then the nodes, without waiting for those.

        Args:
            name: the federation's name.
            nodes: further options of ``hansa node``, by the node's name.
            hub_settings: tables to add to the hub's settings.
        """
        from hansa.deployment.identity.files import private_folder, write_private
        from hansa.deployment.transport.shared_connection import share_connection

        hub_home = private_folder(self._folder / "hub")
        write_private(hub_home / "hub.toml", f'listen = "127.0.0.1:0"\n\n{hub_settings}'.encode())
        hub = self._start_daemon("hub", hub_home, "--federation", name, "--operator", "grace")
        wait_for_line(hub, "listens at")

        with share_connection():
            for node, options in nodes.items():
                home = private_folder(self._folder / node)
                invitation = self._folder / f"{node}.invitation"
                invitation.write_text(self._invite(node, "node"), encoding="utf-8")
                self._nodes.append(self._start_daemon("node", home, "--join", str(invitation), *options))

    def join_submitter(self) -> Credentials:
        """Return the submitter's credentials, once all nodes are connected."""
        from hansa.deployment import client

        credentials = client.join(self._folder / "ada", self._invite("ada", "submitter"))
        for node in self._nodes:
            wait_for_line(node, "is connected")
        return credentials

    def stop(self) -> None:
        """End the processes, and wait for them."""
        self._children.close()

    def _start_daemon(self, command: str, home: Path, *options: str) -> Child:
        arguments = (command, "--home", str(home), *options)
        if self._server is None:
            return start(self._children, home, *arguments)

        daemon = self._server.start(home / "stderr.log", arguments)
        self._children.callback(_terminate, daemon)
        return daemon

    def _invite(self, name: str, kind: MemberKind) -> str:
        from hansa.deployment import client
        from hansa.deployment.wire import api

        operator = client.credentials_at(self._folder / "hub")
        return client.ask(operator, api.Invite(name, kind), api.Invited).token


def wait_for_request(submitter: Credentials, home: Path, run: str) -> bool:
    """Wait until the node in ``home`` asks its owner about a run; return False if the run ends first."""
    from hansa.deployment import client
    from hansa.deployment.node import owner_socket
    from hansa.deployment.transport.shared_connection import share_connection

    with share_connection():
        while True:
            requests = owner_socket.list_pending(home).runs
            if any(request.run == run and not request.is_loading for request in requests):
                return True
            if client.find_run(submitter, run).ended is not None:
                return False
            time.sleep(_POLL_SECONDS)


@contextlib.contextmanager
def open_work_dir() -> Iterator[Path]:
    """Yield a temporary directory, which is removed even if a signal ends the demo."""
    with graceful_shutdown(), tempfile.TemporaryDirectory(prefix="hansa-demo-", ignore_cleanup_errors=True) as name:
        yield Path(name)


@contextlib.contextmanager
def graceful_shutdown() -> Iterator[None]:
    """Handle SIGTERM and SIGHUP like Ctrl-C, so that the demo cleans up its child processes and working directory.

    The handler re-raises the signal as SIGINT, which cancels a pending call to the hub. An exception thrown directly from
    the handler could interrupt gRPC's internals and corrupt its memory.
    """
    received_signals: list[int] = []

    def interrupt(signum: int, frame: FrameType | None) -> None:
        received_signals.append(signum)
        signal.raise_signal(signal.SIGINT)

    def repeat_lost_interrupt(error: sys.UnraisableHookArgs) -> None:
        """Python discards an interrupt that arrives during a finalizer, so send it again once that has ended."""
        if error.exc_type is KeyboardInterrupt:
            threading.Timer(0.01, os.kill, (os.getpid(), signal.SIGINT)).start()
        else:
            previous_hook(error)

    previous_hook = sys.unraisablehook
    sys.unraisablehook = repeat_lost_interrupt

    handlers = {signal.SIGTERM: interrupt, signal.SIGHUP: interrupt, signal.SIGINT: signal.default_int_handler}
    previous_handlers = {signum: signal.signal(signum, handler) for signum, handler in handlers.items()}
    try:
        yield
    except KeyboardInterrupt:
        first_signal = received_signals[0] if received_signals else signal.SIGINT
        raise SystemExit(128 + first_signal) from None  # the shell's exit code for a signal
    finally:
        sys.unraisablehook = previous_hook
        for signum, disposition in previous_handlers.items():
            signal.signal(signum, disposition)
