"""A temporary MariaDB server that listens only on a Unix socket in its own folder."""

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import pytest

_TIMEOUT_SECONDS = 120
_SYSTEM_TABLES = ("mysql_system_tables.sql", "mysql_system_tables_data.sql")


@contextlib.contextmanager
def run_mariadb():
    """Yield the socket of a new server, on which root has no password. Skip the test if MariaDB is not installed."""
    pymysql = pytest.importorskip("pymysql")
    program = shutil.which("mariadbd", path=os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"]))
    if program is None:
        pytest.skip("MariaDB is not installed")

    with tempfile.TemporaryDirectory(prefix="hansa-mariadb-") as folder:
        socket = f"{folder}/socket"
        Path(folder, "data").mkdir()
        command = [program, "--no-defaults", f"--datadir={folder}/data", f"--tmpdir={folder}", f"--socket={socket}"]
        command += ["--skip-networking", "--innodb-log-file-size=4M", "--innodb-buffer-pool-size=16M"]
        if os.getuid() == 0:
            command.append("--user=root")

        _create_system_tables(command, Path(program))
        with open(f"{folder}/log", "wb") as log:
            server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            deadline = time.monotonic() + _TIMEOUT_SECONDS
            while not os.path.exists(socket):
                assert server.poll() is None and time.monotonic() < deadline, Path(folder, "log").read_text()
                time.sleep(0.02)

            pymysql.connect(unix_socket=socket, user="root").close()  # waits until the server accepts connections
            yield socket
        finally:
            server.kill()
            server.wait()


def _create_system_tables(command, program):
    """Do what ``mariadb-install-db`` does, which needs programs that Debian ships only together with a service."""
    share = program.resolve().parent.parent / "share"
    scripts = []
    for name in _SYSTEM_TABLES:
        candidates = [share / "mysql" / name, share / "mariadb" / name.replace("mysql", "mariadb")]
        scripts += [path.read_text() for path in candidates if path.exists()][:1]
    if len(scripts) < len(_SYSTEM_TABLES):
        pytest.skip(f"MariaDB's system tables are not in {share}")

    statements = "\n".join(["CREATE DATABASE mysql;", "USE mysql;", "SET @auth_root_socket = NULL;", *scripts])
    bootstrap = subprocess.run([*command, "--bootstrap"], input=statements, text=True, capture_output=True, check=False)
    assert bootstrap.returncode == 0, bootstrap.stderr
