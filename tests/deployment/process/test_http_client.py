"""Outbound HTTP against servers and proxies on the loopback interface."""

import base64
import contextlib
import datetime as dt
import gzip
import ipaddress
import logging
import os
import socket
import ssl
import threading
import time
import traceback
import tracemalloc
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from hansa.core.proxies import find_proxy
from hansa.deployment.process.address import Route
from hansa.deployment.process.http_client import ResponseTooLarge, check_url, request
from hansa.errors import ConfigError, Unreachable

SECRET = "hunter2"


def reply(status=200, body=b"", **headers):
    lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {len(body)}\r\n{lines}\r\n".encode() + body


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch):
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name in {"REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"}:
            monkeypatch.delenv(name)


@pytest.fixture
def serve():
    """Start a server that writes raw bytes, given or yielded by a function of the path; return its host and requests."""
    with contextlib.ExitStack() as stack:

        def start(answer, tls=None):
            seen = []

            class Handler(BaseHTTPRequestHandler):
                def respond(self):
                    body = self.rfile.read(int(self.headers.get("content-length", 0)))
                    seen.append((self.command, self.path, self.headers, body))
                    with contextlib.suppress(OSError):
                        for chunk in answer(self.path) if callable(answer) else [answer]:
                            self.wfile.write(chunk)

                do_GET = do_POST = do_CONNECT = respond  # noqa: N815

            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
            stack.callback(server.shutdown)
            return f"127.0.0.1:{server.server_port}", seen

        yield start


@pytest.fixture
def closed_port():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


def failure(host, scheme="http", **options):
    with pytest.raises(Unreachable) as raised:
        request("GET", f"{scheme}://ops:{SECRET}@{host}/{SECRET}?key={SECRET}", **options)
    assert SECRET not in "".join(traceback.format_exception(raised.value))
    return str(raised.value)


def test_url_credentials_become_basic_authentication(serve):
    host, seen = serve(reply(201, b"done", content_type="Text/Plain; charset=utf-8"))
    response = request("POST", f"http://ops:p%40ss%2Fw%C3%B6rd@{host}/a?b=c", body=b"x")
    assert (response.status, response.body, response.content_type) == (201, b"done", "text/plain")
    ((_, path, headers, body),) = seen
    assert (path, body, headers["host"]) == ("/a?b=c", b"x", host)
    assert base64.b64decode(headers["authorization"].split()[1]).decode() == "ops:p@ss/wörd"


@pytest.mark.parametrize(
    "url",
    [
        f"ftp://a:{SECRET}@h",
        f"http://a:{SECRET}/x@h",
        f"http://a:12/{SECRET}@h",
        f"http://a:{SECRET}#@h",
        f"http://a:{SECRET}@[h",
        f"http://h/{SECRET}\n",
        f"http://a:{SECRET}@",
        SECRET,
    ],
)
def test_invalid_url_is_rejected_without_quoting_it(url):
    with pytest.raises(ConfigError, match="invalid URL") as raised:
        check_url(url)
    assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_limit_applies_to_decoded_body_in_bounded_memory(serve):
    host, _ = serve(reply(200, gzip.compress(b"a" * 1000), content_encoding="gzip"))
    assert request("GET", f"http://{host}", max_bytes=1000).body == b"a" * 1000
    with pytest.raises(ResponseTooLarge):
        request("GET", f"http://{host}", max_bytes=999)
    host, _ = serve(reply(200, gzip.compress(gzip.compress(bytes(30 << 20), 1)), content_encoding="gzip, gzip"))
    tracemalloc.start()
    try:
        assert "larger than 100000 bytes" in failure(host, max_bytes=100_000)
        assert tracemalloc.get_traced_memory()[1] < 5 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("start", [b"HTTP/1.1 200 OK\r\nx: ", b"HTTP/1.1 200 OK\r\n\r\n"])
def test_timeout_is_total_and_closes_the_connection(serve, start):
    closed = threading.Event()

    def trickle(_):
        try:
            yield start
            while True:
                time.sleep(0.02)
                yield b"a"
        finally:
            closed.set()

    host, seen = serve(trickle)
    assert "timed out after 0.4 s" in failure(host, timeout=0.4)
    assert not seen or closed.wait(30)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"", "closed without a response"),
        (f"GET /{SECRET}\r\n".encode(), "not HTTP"),
        (reply(200, b"abcdef")[:-2], "incomplete"),
        (reply(200, b"abcdef", content_encoding="gzip"), "compression"),
        (reply(302, location=f"/{SECRET}"), "redirects more than 5"),
    ],
)
def test_bad_response_is_a_named_error(serve, answer, reason):
    assert reason in failure(serve(answer)[0])


def test_redirect_keeps_credentials_within_the_origin(serve):
    other, at_other = serve(reply(200, b"moved"))
    host, seen = serve(lambda path: [reply(307, location="/b" if path == "/a" else f"http://{other}/c")])
    assert request("GET", f"http://u:p@{host}/a", headers={"X-Signature": "s"}).body == b"moved"
    assert all(headers["authorization"] and headers["x-signature"] for _, _, headers, _ in seen)
    assert not {"authorization", "x-signature"} & {name.lower() for name in at_other[0][2]}
    assert request("POST", f"http://{host}/a", body=b"x").status == 307
    assert seen[-1][1::2] == ("/b", b"x") and len(at_other) == 1


def test_errors_name_the_proxy_and_its_answer(serve, monkeypatch, closed_port):
    assert f"http://{closed_port} does not answer: Connection refused" in failure(closed_port)
    for status, scheme in [(403, "https"), (407, "https"), (407, "http")]:
        proxy, seen = serve(reply(status))
        monkeypatch.setenv(f"{scheme}_proxy", f"http://me:{SECRET}@{proxy}")
        text = failure(closed_port, scheme)
        assert f"the proxy http://{proxy} refused the connection to {scheme}://{closed_port}: HTTP {status}" in text
        assert seen[0][2]["proxy-authorization"]
    proxy, _ = serve(reply(502))
    monkeypatch.setenv("http_proxy", proxy)
    assert f"Bad Gateway (through the proxy http://{proxy})" in request("GET", f"http://{closed_port}").status_text
    monkeypatch.setenv("http_proxy", f"http://me:{SECRET}@{closed_port}")
    assert f"the proxy http://{closed_port} for http://{proxy} does not answer" in failure(proxy)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    assert request("GET", f"http://{proxy}").status_text == "HTTP 502 Bad Gateway"


@pytest.mark.parametrize("in_route", [False, True])
@pytest.mark.parametrize(
    ("pattern", "is_direct"),
    [("{host}", True), ("127.0.0.0/8", True), ("*", True), ("127.0.0.1:1", False), ("0.0.1", False)],
)
def test_no_proxy_means_the_same_for_a_service_and_a_hub(serve, monkeypatch, pattern, is_direct, in_route):
    proxy, _ = serve(reply(403))
    host, _ = serve(reply())
    patterns = ("example.org", pattern.format(host=host))
    route = Route(no_proxy=patterns if in_route else ())
    monkeypatch.setenv("http_proxy", proxy)
    monkeypatch.setenv("no_proxy", "" if in_route else ",".join(patterns))

    assert request("GET", f"http://{host}", route=route).ok == is_direct
    assert (find_proxy(host, no_proxy=route.no_proxy) is None) == is_direct


def test_service_takes_the_proxy_of_its_scheme():
    environment = {"grpc_proxy": "grpc", "HTTPS_PROXY": "secure", "all_proxy": "any", "no_proxy": "chat_1:443"}
    assert find_proxy("https://chat_2", environment=environment).host == "secure"
    assert find_proxy("http://chat_1", "setting", environment=environment).host == "any"
    assert find_proxy("https://chat_1", environment=environment) is None


def test_route_selects_the_proxy(serve):
    (proxy, seen), (host, _) = serve(reply(403)), serve(reply())
    with pytest.raises(Unreachable, match=f"the proxy http://{proxy} refused"):
        request("GET", f"https://{host}", route=Route(f"http://{proxy}"))
    with pytest.raises(Unreachable, match=f"^https://{host} does not answer"):  # it does not speak TLS
        request("GET", f"https://{host}", timeout=1.0, route=Route(f"http://{proxy}", ("127.0.0.0/8",)))
    assert [command for command, *_ in seen] == ["CONNECT"]


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"])
def test_https_needs_a_trusted_ca_and_is_never_downgraded(serve, monkeypatch, tmp_path, variable):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=test")
    now, day = dt.datetime.now(dt.UTC), dt.timedelta(1)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False)
        .sign(key, hashes.SHA256())
    )
    pem, file = serialization.Encoding.PEM, tmp_path / "server.pem"
    file.write_bytes(
        certificate.public_bytes(pem)
        + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    plain, seen = serve(reply())
    host, _ = serve(reply(302, location=f"http://{plain}/"), context)
    assert "is not trusted: self-signed certificate" in failure(host, "https")
    assert request("GET", f"https://{host}", route=Route(ca_file=str(file))).status == 302
    monkeypatch.setenv(variable, str(file))
    assert request("GET", f"https://{host}").status == 302 and not seen


def test_urllib3_does_not_log_the_path(serve):
    records, logger, handler = [], logging.getLogger("urllib3"), logging.Handler()
    handler.emit = lambda record: records.append(record.getMessage())
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    try:
        host, _ = serve(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nnot a header\r\n\r\n")
        assert request("GET", f"http://{host}/{SECRET}").ok
    finally:
        logger.removeHandler(handler)
        logger.setLevel(logging.NOTSET)
    assert SECRET not in "".join(records)
