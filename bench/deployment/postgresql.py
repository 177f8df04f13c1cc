"""A temporary PostgreSQL server that listens only on a Unix socket in its own folder."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from bench.figure import Unavailable

_DEBIAN: Final = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
"""Debian keeps the server's programs off the PATH."""
_NOBODY: Final = 65534
_TIMEOUT: Final = 30.0


class Cluster:
    """A running server; see :func:`cluster`."""

    def __init__(self, folder: Path, primary: Cluster | None = None) -> None:
        self.folder = folder

        # The server refuses to run as root.
        self._user: Mapping[str, Any] = {}
        if os.getuid() == 0:
            self._user = {"user": _NOBODY, "group": _NOBODY, "extra_groups": ()}
            os.chown(folder, _NOBODY, _NOBODY)

        program = "initdb"
        options = ["--auth=trust", "--encoding=UTF8", "--locale=C"]
        if primary is not None:
            program = "pg_basebackup"
            options = [f"--host={primary.folder}", "--write-recovery-conf", "--checkpoint=fast"]

        initdb = subprocess.run(
            [_program(program), "--pgdata", str(folder / "data"), "--no-sync", "--username=hansa", *options],
            check=False,
            capture_output=True,
            cwd="/",
            **self._user,
        )
        if initdb.returncode:
            raise Unavailable(f"PostgreSQL's {program} failed: {initdb.stderr.decode(errors='replace').strip()}")

        self._names = itertools.count()
        self.start()

    def start(self) -> None:
        """Start the server and wait until it answers."""
        import psycopg

        settings = ["-c", "listen_addresses=", "-c", "max_connections=200", "-k", str(self.folder)]
        with (self.folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [_program("postgres"), "-D", str(self.folder / "data"), *settings],
                stdout=log,
                stderr=log,
                cwd="/",
                **self._user,
            )

        until = time.monotonic() + _TIMEOUT
        while True:
            try:
                psycopg.connect(self.url("postgres")).close()
                return
            except psycopg.OperationalError as error:
                if self._process.poll() is not None or time.monotonic() > until:
                    raise Unavailable(f"PostgreSQL does not start: {error}") from None
                time.sleep(0.02)

    def stop(self, how: signal.Signals = signal.SIGINT) -> None:
        """Stop the server. SIGINT ends all connections; SIGQUIT leaves the recovery to the next start."""
        self._process.send_signal(how)
        self._process.wait(_TIMEOUT)

    def url(self, name: str) -> str:
        """Return a database's URL."""
        return f"postgresql://hansa@/{name}?host={self.folder}"

    def fresh(self) -> str:
        """Create a database and return its URL."""
        import psycopg

        name = f"d{next(self._names)}"
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")

        return self.url(name)


@contextlib.contextmanager
def cluster(primary: Cluster | None = None) -> Iterator[Cluster]:
    """Yield a running server, which is a streaming standby if ``primary`` is given.

    Raises:
        Unavailable: the system has none, or psycopg is not installed.
    """
    require_installed()
    folder = Path(tempfile.mkdtemp(prefix="hansa-postgresql-"))
    try:
        server = Cluster(folder, primary)
        try:
            yield server
        finally:
            server.stop()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def require_installed() -> None:
    """Check that PostgreSQL and its driver are installed.

    Raises:
        Unavailable: the server binaries or psycopg are missing.
    """
    if find_spec("psycopg") is None:
        raise Unavailable("psycopg is not installed: pip install '.[site]'")
    _program("initdb")


def _program(name: str) -> str:
    path = shutil.which(name, path=os.pathsep.join([os.environ.get("PATH", ""), *map(str, _DEBIAN)]))
    if path is None:
        raise Unavailable(f"PostgreSQL's {name} is not installed (Debian: apt-get install postgresql)")
    return path
