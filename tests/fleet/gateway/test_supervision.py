"""``hansa gateway`` as a process: its first start, its HTTP server's restarts, TLS, and a home with damaged files."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import requests

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.machine.settings import NodeSettings, parse, template_gateway
from hansa.deployment.operations import backup, restore
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.errors import ConfigError, HansaError
from hansa.fleet.diagnostics import check_gateway
from hansa.fleet.gateway.supervision import prepare_gateway
from hansa.fleet.gateway.tokens import issue_token
from hansa.fleet.intake.folder import find_damage
from tests.deployment.faults.file_damage import DAMAGES
from tests.fleet.gateway.running import run_gateway, wait_until

SETTINGS = GatewaySettings(listen=Address("127.0.0.1", 7500))
HANSA = (sys.executable, "-m", "hansa")


def test_new_gateway_has_the_default_settings(tmp_path: Path) -> None:
    assert parse(NodeSettings, template_gateway(), tmp_path / "node.toml").gateway == SETTINGS


@pytest.mark.parametrize(
    "change",
    [
        {"allowed_origins": ("https://app.example.org/",)},
        {"allowed_origins": ("app.example.org",)},
        {"tls_certificate_file": "chain.pem"},
        {"token_secret_file": ""},
        {"max_retry_after": 0.5},
    ],
)
def test_invalid_setting_is_named(change: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(change))):
        GatewaySettings(**change)


@contextlib.contextmanager
def start_daemon(*arguments: object) -> Iterator[tuple[subprocess.Popen[str], dict[str, str]]]:
    """Yield a daemon's process, and the announcement of its start."""
    with subprocess.Popen([*HANSA, *map(str, arguments), "--json"], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            text = ""
            while not text.rstrip().endswith("}"):
                line = process.stdout.readline()
                assert line, "the daemon has exited"
                text += line
            yield process, json.loads(text)
        finally:
            process.kill()


def find_http_server(node: int) -> int:
    children = Path(f"/proc/{node}/task/{node}/children").read_text().split()
    (server,) = (pid for pid in children if b"hansa.fleet.gateway" in Path(f"/proc/{pid}/cmdline").read_bytes())
    return int(server)


def is_listening(url: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(url.rpartition(":")[2]))) == 0


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="finds the child process in /proc")
def test_gateway_joins_serves_restarts_its_server_and_takes_it_along(tmp_path: Path) -> None:
    hub, home, invitation = tmp_path / "hub", tmp_path / "gateway", tmp_path / "invitation"
    session = requests.Session()
    session.trust_env = False

    with session, start_daemon("hub", "--home", hub, "--federation", "apps", "--listen", "127.0.0.1:0"):
        invitation.write_bytes(subprocess.check_output([*HANSA, "invite", "edge", "--home", hub]))
        with start_daemon("gateway", "--home", home, "--join", invitation, "--listen", "127.0.0.1:0") as (node, first):
            token = issue_token((home / "token-secret").read_bytes(), "phones", "ada", 600)

            def check_in(url: str) -> str:
                headers = {"Authorization": f"Bearer {token}", "Connection": "close"}
                answer = session.post(f"{url}/v1/populations/phones/check-in", json={"sdk": "t"}, headers=headers)
                return answer.json()["reason"]

            assert check_in(first["gateway"]) == "no_round"
            server = find_http_server(node.pid)
            os.kill(server, signal.SIGKILL)
            wait_until(lambda: not Path(f"/proc/{server}").exists())
            assert check_in(first["gateway"]) == "no_round"  # it waits in the backlog until the restart

        wait_until(lambda: not is_listening(first["gateway"]))

        file = home / "node.toml"
        file.write_text('metrics_listen = "127.0.0.1:0"\n' + file.read_text())
        with start_daemon("gateway", "--home", home) as (node, second):
            assert check_in(second["gateway"]) == "no_round"
            counted = re.compile(r'hansa_gateway_check_ins_total\{outcome="no_round",population=""\} [123]\.0')
            wait_until(lambda: counted.search(session.get(f"http://{second['health']}/metrics").text))

            backup.take(home, tmp_path / "backup.tar", time.time())
            node.terminate()
            assert node.wait() == 0

    with tarfile.open(tmp_path / "backup.tar") as archive:
        assert not any(name.startswith("devices") for name in archive.getnames())
    restore.restore(tmp_path / "backup.tar", tmp_path / "restored", time.time())
    assert (tmp_path / "restored" / "token-secret").read_bytes() == (home / "token-secret").read_bytes()


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl to make a certificate")
def test_gateway_serves_its_own_tls(tmp_path: Path) -> None:
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout key.pem -out chain.pem -subj /CN=localhost"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)

    context = ssl.create_default_context(cafile=tmp_path / "chain.pem")
    with (
        run_gateway(tmp_path, tls_certificate_file="chain.pem", tls_key_file="key.pem") as gateway,
        socket.create_connection(("127.0.0.1", gateway.port), timeout=30) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as connection,
    ):
        connection.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert connection.recv(4096).startswith(b"HTTP/1.1 200")

    swapped = replace(SETTINGS, tls_certificate_file="key.pem", tls_key_file="chain.pem")
    with pytest.raises(ConfigError, match="tls_certificate_file"):
        prepare_gateway(tmp_path, swapped, Log("node"))


@pytest.mark.slow
def test_damaged_file_is_repaired_or_named(tmp_path: Path) -> None:
    used = tmp_path / "used"
    used.mkdir()
    prepare_gateway(used, SETTINGS, Log("node"))
    with run_gateway(used, verdict_timeout=0.01) as gateway:
        gateway.upload(gateway.open_round(), 1)

    files = [path.relative_to(used) for path in used.rglob("*") if path.is_file()]
    assert {"token-secret", "devices/intake.db"} < set(map(str, files))

    for index, (file, damage) in enumerate((file, damage) for file in files for damage in DAMAGES):
        home = shutil.copytree(used, tmp_path / str(index))
        damage(home / file)
        problems = [finding.text for finding in check_gateway(home, SETTINGS) if finding.verdict == "problem"]
        assert all(file.name in text for text in problems)

        error = ""
        try:
            prepare_gateway(home, SETTINGS, Log("node"))
        except HansaError as raised:
            error = str(raised)
        if error:
            assert file.name == "token-secret" and problems == [error]
            continue

        # The next round works, and serves the right model.
        assert not find_damage(home)
        with run_gateway(home) as gateway:
            gateway.intake.close_round(1)
            opened = gateway.open_round(2)
            assert gateway.check_in("ada").outcome == (200, "task")
            assert gateway.intake.close_round(opened.round).count == 0
