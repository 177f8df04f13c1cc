"""The HTTP server: one response per connection, and no misbehaving client can block another."""

from __future__ import annotations

import asyncio
import contextlib
import io
import resource
import urllib.request
from collections.abc import Callable

import pytest

from hansa.deployment.process.http_server import MAX_HEAD_BYTES, Event, HttpServer
from hansa.deployment.process.logs import write_logs
from hansa.deployment.process.metrics import Metrics
from hansa.errors import ConfigError
from hansa.monitoring.app import App, Receive, Send
from tests.deployment.process.raw_http import LONG, connect, exchange, get, run, status


def listener(
    *,
    reasons: Callable[[], list[str]] = list,
    timeout: float = LONG,
    connections: int = 64,
    metrics: Metrics | None = None,
) -> HttpServer:
    app = App(reasons, (metrics or Metrics()).text)
    return HttpServer("127.0.0.1:0", app, timeout=timeout, connections=connections)


def test_health_readiness_and_metrics_endpoints() -> None:
    async def test() -> None:
        reasons = ["no hub answers", "the disk\r\nX: y"]
        metrics = Metrics()
        metrics.rounds.add(by=3)
        async with listener(reasons=lambda: reasons, metrics=metrics) as health:
            assert (await exchange(health, get("/healthz"))).endswith(b"\r\n\r\nalive\n")
            response = await exchange(health, get("/readyz"))
            assert status(response) == 503
            assert response.endswith(b"no hub answers\nthe disk\\r\\nX: y\n")
            reasons.clear()
            assert status(await exchange(health, get("/readyz"))) == 200
            response = await exchange(health, get("/metrics?x=1"))
            assert b"content-type: text/plain; version=0.0.4" in response
            assert b"\nhansa_rounds_total 3.0\n" in response

    run(test)


def test_app_receives_asgi_scope_and_streams_response() -> None:
    events: list[Event] = []

    async def app(scope: Event, receive: Receive, send: Send) -> None:
        events.extend((scope, await receive()))
        await send({"type": "http.response.start", "status": 201, "headers": [(b"x-a", b"1")]})
        await send({"type": "http.response.body", "body": b"one ", "more_body": True})
        await send({"type": "http.response.body", "body": b"two"})

    async def test() -> None:
        async with HttpServer("127.0.0.1:0", app) as server:
            response = await exchange(server, b"PUT /a%20b?c=%20d HTTP/1.0\r\nHost: h\r\nX-Some:  a: b \r\n\r\n")
            assert response.lower() == b"http/1.1 201 created\r\nx-a: 1\r\nconnection: close\r\n\r\none two"

    run(test)
    scope, body = events
    assert (scope["method"], scope["http_version"], scope["path"]) == ("PUT", "1.0", "/a b")
    assert (scope["raw_path"], scope["query_string"]) == (b"/a%20b", b"c=%20d")
    assert scope["headers"] == [(b"host", b"h"), (b"x-some", b"a: b")]
    assert body == {"type": "http.request", "body": b"", "more_body": False}


def test_app_error_mid_response_closes_connection() -> None:
    async def app(scope: Event, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200})
        raise TimeoutError("upstream timeout")

    stream = io.StringIO()

    async def test() -> None:
        async with HttpServer("127.0.0.1:0", app) as server:
            response = await exchange(server, get("/"))
            # The final chunk is missing, so the client can tell that the response is incomplete.
            assert response.lower() == b"http/1.1 200 ok\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n"

    with write_logs("json", stream=stream):
        run(test)
    assert "upstream timeout" in stream.getvalue()


def test_urllib_client_works() -> None:
    async def test() -> None:
        async with listener() as health:

            def fetch() -> bytes:
                with urllib.request.urlopen(f"http://{health.address}/healthz", timeout=30) as response:
                    content: bytes = response.read()
                return content

            assert await asyncio.to_thread(fetch) == b"alive\n"

    run(test)


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        (get("/"), 404),
        (get("/nothing"), 404),
        (get("/healthz/"), 404),
        (get("/../../etc/passwd"), 404),
        (get("/metrics/../../etc/passwd"), 404),
        (get("/%2e%2e/etc/passwd"), 404),
        (get("//healthz"), 404),
        (get("http://h/healthz"), 404),
        (get("*"), 404),
        (b"POST /healthz HTTP/1.1\r\nHost: h\r\nContent-Length: 3\r\n\r\nabc", 405),
        (b"DELETE /metrics HTTP/1.0\r\n\r\n", 405),
        (b"get /healthz HTTP/1.0\r\n\r\n", 405),
        (b"GET /healthz HTTP/1.1\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"POST /healthz HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: gzip\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\nno chunk\r\n", 400),
        (b"GET /healthz HTTP/2.0\r\n\r\n", 400),
        (b"GET /healthz\r\n\r\n", 400),
        (b"GET  /healthz HTTP/1.1\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1 \r\n\r\n", 400),
        (b"GET /heal\x00thz HTTP/1.1\r\n\r\n", 400),
        ("GET /h\u00e9 HTTP/1.1\r\n\r\n".encode(), 400),
        (b"\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", 400),
        (get("/" + "a" * 3000), 400),
        (b"GET /healthz HTTP/1.0\r\nno header\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.0\r\nX: a\rY: b\r\n\r\n", 400),
        (b"GET /" + b"a" * (2 * MAX_HEAD_BYTES), 431),
        (b"GET /healthz HTTP/1.1\r\nX: " + b"a" * (2 * MAX_HEAD_BYTES) + b"\r\n\r\n", 431),
        (b"GET /healthz HTTP/1.1\r\n" + b"X: y\r\n" * 3000 + b"\r\n", 431),
    ],
)
def test_bad_request_gets_error_status(request_: bytes, expected: int) -> None:
    async def test() -> None:
        async with listener() as health:
            assert status(await exchange(health, request_)) == expected
            assert status(await exchange(health, get("/healthz"))) == 200

    run(test)


@pytest.mark.parametrize("template", ["/{}", "/healthz?{}", "/readyz#{}"])
def test_request_is_never_reflected(template: str) -> None:
    async def test() -> None:
        async with listener() as health:
            request = f"GET {template.format('marked')} HTTP/1.1\r\nHost: marked\r\nOrigin: marked\r\nX-Marked: marked\r\n\r\n"
            assert b"marked" not in (await exchange(health, request.encode())).lower()

    run(test)


def test_response_to_head_has_no_body() -> None:
    async def test() -> None:
        async with listener() as health:
            response = await exchange(health, b"HEAD /healthz HTTP/1.0\r\n\r\n")
            assert response.startswith(b"HTTP/1.1 405") and response.endswith(b"\r\n\r\n")

    run(test)


def test_pipelined_requests_get_one_response() -> None:
    async def test() -> None:
        async with listener() as health:
            response = await exchange(health, get("/healthz") + get("/metrics") * 20)
            assert response.count(b"HTTP/1.1") == 1
            assert response.endswith(b"alive\n")

    run(test)


def test_truncated_request_is_rejected() -> None:
    async def test() -> None:
        async with listener() as health:
            reader, writer = await connect(health)
            writer.write(b"GET /healthz HTTP/1.1\r\n")
            writer.write_eof()
            assert status(await reader.read()) == 400
            writer.close()

    run(test)


@pytest.mark.parametrize("drip", [b"", b"G", b"GET /healthz HTTP/1.1\r\nX: "])
def test_slow_request_times_out(drip: bytes) -> None:
    async def test() -> None:
        async with listener(timeout=0.05) as health:
            reader, writer = await connect(health)
            writer.write(drip)
            assert await reader.read() == b""
            writer.close()

    run(test)


def test_slowloris_does_not_extend_timeout() -> None:
    async def test() -> None:
        async with listener(timeout=0.1) as health:
            reader, writer = await connect(health)
            writer.write(b"GET /healthz HTTP/1.1\r\nX: ")
            ended = asyncio.ensure_future(reader.read())
            # Each byte arrives well within the timeout, but the timeout covers the whole request.
            while not ended.done():
                writer.write(b"a")
                await asyncio.wait([ended], timeout=0.01)
            assert ended.exception() is not None or ended.result() == b""
            writer.close()

    run(test)


@pytest.mark.slow
def test_client_that_does_not_read_times_out() -> None:
    async def test() -> None:
        async with HttpServer("127.0.0.1:0", App(list, lambda: "x" * 50_000_000), timeout=0.2) as health:
            reader, writer = await connect(health)
            writer.write(get("/metrics"))
            assert (await reader.read(10)).startswith(b"HTTP/1.1")
            assert status(await exchange(health, get("/healthz"))) == 200
            while health._open:  # noqa: ASYNC110 - the server signals no timeout
                await asyncio.sleep(0.01)
            writer.transport.abort()

    run(test)


def test_idle_connections_are_evicted() -> None:
    n_connections = min(200, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2 - 200)
    assert n_connections > 64

    async def test() -> None:
        async with listener(connections=32) as health:
            connections = []
            for _ in range(n_connections):
                connections.append(await connect(health))
                assert len(health._open) <= 32
            assert status(await exchange(health, get("/healthz"))) == 200
            with contextlib.suppress(ConnectionError):  # the oldest was evicted
                assert await connections[0][0].read() == b""
            for _, writer in connections:
                writer.transport.abort()

    def fail_on_error(loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        raise AssertionError(context)

    async def run_checked() -> None:
        asyncio.get_running_loop().set_exception_handler(fail_on_error)
        await test()

    run(run_checked)


def test_app_error_is_logged_but_not_returned() -> None:
    def broken() -> list[str]:
        raise RuntimeError("the inner secret of the store")

    stream = io.StringIO()

    async def test() -> None:
        async with listener(reasons=broken) as health:
            response = await exchange(health, get("/readyz"))
            assert status(response) == 500
            assert b"secret" not in response
            assert status(await exchange(health, get("/healthz"))) == 200

    with write_logs("json", stream=stream):
        run(test)
    assert "the inner secret of the store" in stream.getvalue()


def test_exit_closes_connections_and_frees_port() -> None:
    async def test() -> None:
        async with listener() as health:
            address = health.address
            reader, writer = await connect(health)
            assert status(await exchange(health, get("/healthz"))) == 200
        assert health.address == ""
        with pytest.raises(ConnectionError):
            if not await reader.read():
                raise ConnectionResetError
        writer.close()
        async with HttpServer(address, App(list, str)) as rebound:
            assert rebound.address == address

    run(test)


def test_port_in_use_is_reported() -> None:
    async def test() -> None:
        async with listener() as first, listener() as second:
            assert first.address != second.address
            with pytest.raises(ConfigError, match=f"cannot listen on {first.address}: Address already in use; use"):
                async with HttpServer(first.address, App(list, str)):
                    pass

    run(test)


@pytest.mark.parametrize(
    "address",
    ["", "9464", ":9464", "localhost:0", "0:0", "127.0.0.1", "127.0.0.1:", "127.0.0.1:65536", "127.0.0.1:-1", "127.0.0.1:0x1",
     "::1:0", "[127.0.0.1]:0", "[::1]", "[::1%lo]:0", "*:0", "127.0.0.1:0\n", "127.0.0.1:\u0661", "256.0.0.1:0"],
)  # fmt: skip
def test_rejects_invalid_address(address: str) -> None:
    async def test() -> None:
        with pytest.raises(ConfigError, match="invalid address"):
            async with HttpServer(address, App(list, str)):
                pass

    run(test)


@pytest.mark.parametrize(
    ("headers", "body", "status", "echoed"),
    [
        (b"Content-Length: 4\r\n", b"abcd", 200, b"abcd"),
        (b"Content-Length: 0\r\n", b"", 200, b""),
        (b"Content-Length: 5\r\n", b"abcde", 413, None),
        (b"Content-Length: " + b"9" * 18 + b"\r\n", b"", 413, None),
        (b"", b"abcd", 411, None),
        (b"Content-Length: -1\r\n", b"", 400, None),
        (b"Content-Length: 1\r\nContent-Length: 2\r\n", b"ab", 400, None),
        (b"Content-Length: 4\r\n", b"ab", 400, None),
        (b"Content-Length: " + b"9" * 5000 + b"\r\n", b"", 400, None),
        (b"Transfer-Encoding: chunked\r\n", b"1\r\na\r\n3\r\nbcd\r\n0\r\n\r\n", 200, b"abcd"),
        (b"Transfer-Encoding: chunked\r\n", b"2\r\nab\r\n3\r\ncde\r\n0\r\n\r\n", 413, None),
    ],
    ids=[
        "at-limit",
        "empty",
        "too-large",
        "huge-length",
        "no-length",
        "negative",
        "two-lengths",
        "truncated",
        "overlong-length",
        "chunked",
        "chunked-too-large",
    ],
)
def test_post_body_is_read_up_to_the_limit(headers, body, status, echoed) -> None:
    received = []

    async def app(scope, receive, send):
        received.append((await receive())["body"])
        await send({"type": "http.response.start", "status": 200})

    async def scenario():
        async with HttpServer("127.0.0.1:0", app, timeout=LONG, max_body=4) as server:
            reader, writer = await connect(server)
            writer.write(b"POST / HTTP/1.1\r\nHost: h\r\n" + headers + b"\r\n" + body)
            writer.write_eof()
            response = await reader.read()
            writer.close()
            return response

    assert int(asyncio.run(scenario()).split()[1]) == status
    assert received == ([] if echoed is None else [echoed])
