"""Every HTTPS client accepts a private CA that omits extensions of RFC 5280, and still verifies the chain and the name."""

import contextlib
import hashlib
import ssl
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from bench.deployment.ingress import issue_certificate
from hansa.data.public.catalogue import Download
from hansa.data.public.download import fetch
from hansa.deployment.process.address import Route
from hansa.deployment.process.http_client import request
from hansa.errors import HansaError

CONTENT = b"age,outcome\n61,1\n"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", str(len(CONTENT)))
        self.end_headers()
        self.wfile.write(CONTENT)

    def log_message(self, *arguments):
        pass


@contextlib.contextmanager
def serve(server_file):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server_file)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.005})
        thread.start()

        try:
            yield f"https://127.0.0.1:{server.server_port}/rows.csv"
        finally:
            server.shutdown()
            thread.join()


def read_by_download(url, ca_file, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(ca_file))
    download = Download(url, hashlib.sha256(CONTENT).hexdigest(), len(CONTENT))
    return fetch(download, ca_file.parent).read_bytes()


def read_by_request(url, ca_file, monkeypatch):
    return request("GET", url, route=Route(ca_file=str(ca_file))).body


CLIENTS = [read_by_download, read_by_request]


def test_strict_verification_rejects_the_ca_of_these_tests(tmp_path):
    ca_file, server_file = issue_certificate(tmp_path, "hospital", "127.0.0.1")
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca_file))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)

    with serve(server_file) as url, pytest.raises(OSError, match="Missing Authority Key Identifier"):
        opener.open(url, timeout=30)


@pytest.mark.parametrize("read", CLIENTS)
def test_trusted_private_ca_is_accepted(read, tmp_path, monkeypatch):
    ca_file, server_file = issue_certificate(tmp_path, "hospital", "127.0.0.1")

    with serve(server_file) as url:
        assert read(url, ca_file, monkeypatch) == CONTENT


@pytest.mark.parametrize("read", CLIENTS)
def test_certificate_of_another_ca_is_rejected(read, tmp_path, monkeypatch):
    ca_file, _ = issue_certificate(tmp_path, "hospital", "127.0.0.1")
    _, server_file = issue_certificate(tmp_path, "stranger", "127.0.0.1")

    with serve(server_file) as url, pytest.raises(HansaError, match="unable to get local issuer certificate"):
        read(url, ca_file, monkeypatch)


@pytest.mark.parametrize("read", CLIENTS)
def test_certificate_for_another_name_is_rejected(read, tmp_path, monkeypatch):
    ca_file, server_file = issue_certificate(tmp_path, "hospital", "other.example")

    with serve(server_file) as url, pytest.raises(HansaError, match="mismatch"):
        read(url, ca_file, monkeypatch)
