"""The transport baseline: a round's bytes through Python's ``ssl`` over loopback, with one process per node.

A round sends a payload to all nodes at once and receives one from each, with a thread per connection, since TLS
releases the GIL. Processes are started and connected before timing.

In the *synced* variant, each receiver also writes its payload to a file as it arrives, and syncs that file. Every round
overwrites the same files, which is the cheapest way to do so.

python -m bench.deployment.rawtls PORT FOLDER BYTES [FILE]    run a node, which syncs what it receives to FILE
"""

from __future__ import annotations

import contextlib
import datetime as dt
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

ROOT: Final = Path(__file__).resolve().parents[2]
COMMAND: Final = (sys.executable, "-m", "bench.deployment.rawtls")
_CHUNK_SIZE: Final = 1 << 20


@contextlib.contextmanager
def connect_raw_nodes(nodes: int, size: int, *, synced: bool = False) -> Iterator[Callable[[int], list[float]]]:
    """Yield a function that times a number of rounds: ``size`` bytes to each node and as many back, over mutual TLS.

    If ``synced``, a payload counts as received only once it is on the receiver's disk.
    """
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        write_identity(folder)

        server = make_context(folder, ssl.PROTOCOL_TLS_SERVER)
        with socket.create_server(("127.0.0.1", 0), backlog=nodes) as listener:
            command = [*COMMAND, str(listener.getsockname()[1]), name, str(size)]
            for number in range(nodes):
                file_argument = [str(folder / f"model-{number}")] if synced else []
                child = stack.enter_context(subprocess.Popen([*command, *file_argument], cwd=ROOT))
                stack.callback(child.kill)
            links = [
                stack.enter_context(server.wrap_socket(listener.accept()[0], server_side=True)) for _ in range(nodes)
            ]

        for link in links:
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _receive(link, 1)

        files = [folder / f"update-{number}" if synced else None for number in range(nodes)]
        yield lambda rounds: [_time_round(links, size, files) for _ in range(rounds)]


def _time_round(links: list[ssl.SSLSocket], size: int, files: list[Path | None]) -> float:
    def serve(link: ssl.SSLSocket, file: Path | None) -> None:
        _send(link, size)
        _receive(link, size, file)

    threads = [threading.Thread(target=serve, args=pair) for pair in zip(links, files, strict=True)]
    start = time.perf_counter()
    for thread in threads:
        thread.start()

    for thread in threads:
        thread.join()

    return time.perf_counter() - start


def _run_node(port: int, folder: Path, size: int, file: Path | None) -> None:
    context = make_context(folder, ssl.PROTOCOL_TLS_CLIENT)
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port)), server_hostname="localhost") as link:
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link.sendall(b"!")
        with contextlib.suppress(ConnectionError, ssl.SSLEOFError):  # the server ends the last round by closing
            while True:
                _receive(link, size, file)
                _send(link, size)


def _send(link: ssl.SSLSocket, size: int) -> None:
    chunk = memoryview(bytes(min(size, _CHUNK_SIZE)))
    while size:
        part = chunk[:size]
        link.sendall(part)
        size -= len(part)


def _receive(link: ssl.SSLSocket, size: int, file: Path | None = None) -> None:
    if file is not None:
        _receive_to_disk(link, size, file)
        return

    buffer = memoryview(bytearray(min(size, _CHUNK_SIZE)))
    while size:
        received = link.recv_into(buffer[:size])
        if not received:
            raise ConnectionError("connection closed by the peer")
        size -= received


def _receive_to_disk(link: ssl.SSLSocket, size: int, path: Path) -> None:
    """Overwrite a file with a payload, and sync it. TLS yields 16 kB at a time, which the file's buffer collects."""
    buffer = memoryview(bytearray(min(size, _CHUNK_SIZE)))
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb", buffering=_CHUNK_SIZE) as file:
        while size:
            received = link.recv_into(buffer[:size])
            if not received:
                raise ConnectionError("connection closed by the peer")
            file.write(buffer[:received])
            size -= received

        file.flush()
        os.fsync(file.fileno())


def write_identity(folder: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])
    now = dt.datetime.now(dt.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - dt.timedelta(hours=1))
        .not_valid_after(now + dt.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    plain = serialization.NoEncryption()
    pem = serialization.Encoding.PEM
    (folder / "certificate.pem").write_bytes(certificate.public_bytes(pem))
    path = folder / "key.pem"
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain))


def make_context(folder: Path, protocol: ssl._SSLMethod) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(folder / "certificate.pem", folder / "key.pem")
    context.load_verify_locations(folder / "certificate.pem")
    return context


if __name__ == "__main__":
    _run_node(int(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4]) if sys.argv[4:] else None)
