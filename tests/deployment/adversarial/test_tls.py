"""Every listener and client requires TLS 1.3, even if the peer has a valid certificate."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import os
import socket
import ssl
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from hansa.deployment.identity import Credentials
from hansa.deployment.identity.certificates import HUB_TLS_NAME
from hansa.deployment.process.address import Address
from hansa.deployment.transport.hub_client import calling
from hansa.deployment.transport.reachability import diagnose_connection
from hansa.errors import HansaError, Unreachable
from tests.deployment.adversarial.helpers import assert_still_serving, client_context, connect_tcp, tls_identity
from tests.deployment.federation import Federation, drive, federation

OLD, NEW = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
SUITES = ["ECDHE-ECDSA-AES256-GCM-SHA384", "ECDHE-RSA-AES256-GCM-SHA384", "ALL"]


def negotiated_version(port: int, tls_context: ssl.SSLContext) -> str:
    """Return the negotiated TLS version, or an empty string if the handshake fails."""
    with connect_tcp(port) as plain:
        try:
            with tls_context.wrap_socket(plain) as secure:
                return secure.version() or ""
        except ssl.SSLError, ConnectionResetError:
            return ""


def member_context(fed: Federation, folder: Path, newest: ssl.TLSVersion, suites: str = "") -> ssl.SSLContext:
    """Return a TLS context with a valid member certificate and ``newest`` as its maximum version."""
    tls_context = client_context(tls_identity(Credentials.load(fed.folder / "node-3", fed.clock())), folder)
    tls_context.maximum_version = newest
    if suites:
        tls_context.set_ciphers(suites)
    return tls_context


@contextlib.contextmanager
def tls_server(folder: Path, pem: bytes, newest: ssl.TLSVersion) -> Iterator[tuple[str, list[str]]]:
    """Run a TLS server up to version ``newest``; yield its address and the list of negotiated versions."""
    file = folder / "server.pem"
    file.write_bytes(pem)
    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls_context.maximum_version = newest
    tls_context.set_alpn_protocols(["h2"])
    tls_context.load_cert_chain(file)
    versions: list[str] = []

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                plain, _ = listening.accept()
                plain.settimeout(5.0)
                with contextlib.suppress(OSError), tls_context.wrap_socket(plain, server_side=True) as secure:
                    versions.append(secure.version() or "")
                    secure.recv(65536)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{listening.getsockname()[1]}", versions
        listening.shutdown(socket.SHUT_RDWR)
        thread.join(6.0)


async def connection_error(fed: Federation, address: str) -> HansaError:
    """Connect to ``address`` as a member_context, and return the resulting error."""
    credentials = replace(Credentials.load(fed.folder / "node-3", fed.clock()), addresses=(address,))
    with pytest.raises(HansaError) as raised:
        async with calling(credentials):
            pass
    return raised.value


def test_hub_rejects_tls_1_2(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            for suites in SUITES:
                old = member_context(fed, tmp_path, OLD, suites)
                assert await asyncio.to_thread(negotiated_version, fed.address.port, old) == "", suites
                new = member_context(fed, tmp_path, ssl.TLSVersion.MAXIMUM_SUPPORTED, suites)
                assert await asyncio.to_thread(negotiated_version, fed.address.port, new) == "TLSv1.3", suites
            await assert_still_serving(fed)

    drive(scenario())


def test_node_listener_rejects_tls_1_2(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            settings = replace(fed.settings("node-0"), listen=Address("127.0.0.1", 0))
            node = await fed.start_node("node-0", settings)
            assert node.direct_links.address is not None
            port = node.direct_links.address.port
            assert await asyncio.to_thread(negotiated_version, port, member_context(fed, tmp_path, OLD)) == ""
            assert await asyncio.to_thread(negotiated_version, port, member_context(fed, tmp_path, NEW)) == "TLSv1.3"

    drive(scenario())


def test_client_rejects_tls_1_2_even_with_hub_certificate(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            hub, credentials = fed.hub.credentials, tls_identity(Credentials.load(fed.folder / "node-3", fed.clock()))
            pem = hub.tls_key_pem + hub.certificate.pem
            with tls_server(tmp_path, pem, OLD) as (address, versions):
                error = await connection_error(fed, address)
                assert isinstance(error, Unreachable)
                error = await diagnose_connection(
                    address, credentials.authority_pem, credentials.certificate_pem, credentials.key_pem
                )
                assert "does not speak TLS 1.3" in str(error)
            assert versions == []
            with tls_server(tmp_path, pem, NEW) as (address, versions):
                await connection_error(fed, address)
            assert set(versions) == {"TLSv1.3"}

    drive(scenario())


def test_remaining_cipher_suites_do_not_admit_rsa_impostor(tmp_path: Path) -> None:
    """An RSA certificate matches an enabled TLS 1.2 cipher suite, but the federation's CA did not issue it."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, HUB_TLS_NAME)])
    now = dt.datetime.now(dt.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(days=1))
        .not_valid_after(now + dt.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(HUB_TLS_NAME)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate.public_bytes(Encoding.PEM)

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            with tls_server(tmp_path, pem, OLD) as (address, versions):
                await connection_error(fed, address)
            assert versions == []

    drive(scenario())


PROBE_SCRIPT = """
import asyncio, ssl, sys
from pathlib import Path
import hansa.deployment
from tests.deployment.adversarial.test_tls import member_context, negotiated_version
from tests.deployment.federation import federation

async def main(folder):
    async with federation(folder, start=[]) as fed:
        for newest in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            print(repr(await asyncio.to_thread(negotiated_version, fed.address.port, member_context(fed, folder, newest))))

asyncio.run(main(Path(sys.argv[1])))
"""
LATE_IMPORT_SCRIPT = """
import grpc
from hansa.deployment.transport import rpc
from hansa.errors import ConfigError
for listen in (lambda: rpc.channel("127.0.0.1:1", b"", b"", b""), lambda: rpc.server_credentials(lambda: None)):
    try:
        listen()
    except ConfigError as error:
        print(error)
"""


def run_script(program: str, *arguments: str, **environment: str) -> list[str]:
    root = Path(__file__).parents[3]
    process = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program), *arguments],
        cwd=root, env={**os.environ, "PYTHONPATH": str(root), **environment}, capture_output=True, text=True,
        timeout=60, check=True,
    )  # fmt: skip
    return process.stdout.splitlines()


@pytest.mark.slow
def test_environment_cannot_enable_tls_1_2(tmp_path: Path) -> None:
    assert run_script(PROBE_SCRIPT, str(tmp_path), GRPC_SSL_CIPHER_SUITES=SUITES[0]) == ["''", "'TLSv1.3'"]


@pytest.mark.slow
def test_process_that_would_allow_tls_1_2_fails_to_start() -> None:
    lines = run_script(LATE_IMPORT_SCRIPT, GRPC_SSL_CIPHER_SUITES="")
    assert len(lines) == 2
    assert all("import hansa.deployment first" in line for line in lines)
