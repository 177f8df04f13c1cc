"""Remote access to the console requires TLS and the configured host name."""

from __future__ import annotations

import http.client
import ssl
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from queue import Queue
from threading import Thread

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from hansa.console import Certificate, Folders, Server
from hansa.deployment.identity.keys import make_tls_key, private_pem
from hansa.deployment.process.address import Address
from hansa.errors import ConfigError

NAME = "console.test"


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Certificate:
    """Return a self-signed certificate."""
    key, name = make_tls_key(), x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, NAME)])
    now = datetime.now(UTC)
    cert = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(NAME)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, SHA256())
    )
    folder = tmp_path_factory.mktemp("tls")
    (folder / "key.pem").write_bytes(private_pem(key))
    (folder / "cert.pem").write_bytes(cert.public_bytes(Encoding.PEM))
    return Certificate(folder / "cert.pem", folder / "key.pem", NAME.title())  # browsers send it in lower case


@pytest.fixture
def serving(tmp_path: Path, certificate: Certificate) -> Iterator[tuple[int, str]]:
    """Start a console, and yield its port and login link."""
    links: Queue[str] = Queue()
    server = Server(Folders(tmp_path), Address("127.0.0.1", 0), links.put, certificate=certificate)
    thread = Thread(target=server.run)
    thread.start()
    yield server._listening.getsockname()[1], links.get(timeout=30)
    server.stop()
    thread.join(30)


@pytest.mark.slow
def test_tls_login_sets_secure_cookie(serving: tuple[int, str], certificate: Certificate) -> None:
    port, link = serving
    assert link.startswith(f"https://{NAME}/login#")
    trusted = ssl.create_default_context(cafile=certificate.file)

    class Named(http.client.HTTPSConnection):
        def connect(self) -> None:
            http.client.HTTPConnection.connect(self)
            self.sock = trusted.wrap_socket(self.sock, server_hostname=NAME)

    def ask(method: str, path: str, body: str = "", **headers: str) -> http.client.HTTPResponse:
        connection = Named("127.0.0.1", port, timeout=10)
        connection.request(method, path, body, {"Host": NAME, **headers})
        response = connection.getresponse()
        response.read()
        connection.close()
        return response

    secret = link.partition("#")[2]
    assert ask("GET", "/login", Host=f"127.0.0.1:{port}").status == 421
    assert ask("POST", "/login", secret, Origin=f"http://{NAME}").status == 403, "a plain-HTTP origin"
    opened = ask("POST", "/login", secret, Origin=f"https://{NAME}")
    cookie = opened.headers["set-cookie"]
    assert opened.status == 200
    assert {"secure", "httponly", "samesite=strict"} <= {part.strip().lower() for part in cookie.split(";")}
    assert ask("GET", "/", Cookie=cookie.partition(";")[0]).status == 200
    plain = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    plain.request("GET", "/login", headers={"Host": NAME})
    with pytest.raises((http.client.HTTPException, ConnectionError)):
        plain.getresponse()
    plain.close()


def test_remote_address_requires_valid_certificate(tmp_path: Path, certificate: Certificate) -> None:
    def start(address: Address, tls: Certificate | None) -> None:
        Server(Folders(tmp_path), address, print, certificate=tls)

    with pytest.raises(ConfigError, match="--certificate"):
        start(Address("0.0.0.0", 0), None)
    for file, key in ((certificate.file, tmp_path / "none"), (certificate.key, certificate.key)):
        with pytest.raises(ConfigError, match="certificate or key cannot be used"):
            start(Address("127.0.0.1", 0), Certificate(file, key, NAME))
