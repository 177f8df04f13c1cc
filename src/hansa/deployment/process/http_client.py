"""Outbound HTTP: :func:`request` is the one function through which a hub, node or command calls an outside service.

- **Credentials.** ``user:password@`` in the URL is sent as basic authentication. ``.netrc`` is not read.
- **Secrets.** Services also put API keys into the path or query, so an error shows only ``scheme://host:port``.
- **Proxies** are chosen by :func:`~hansa.core.proxies.find_proxy`, as for a connection to a hub.
- **TLS** trusts the system's CAs (or ``SSL_CERT_FILE``), where the CA of an inspecting proxy is usually installed, and
  those of ``REQUESTS_CA_BUNDLE``, by default certifi's.
- **Redirects.** A GET follows up to five, but none from HTTPS to HTTP, and credentials and the caller's headers stay
  with the first origin. Other methods follow only 307 and 308 within the origin. Any other redirect is the response.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import socket
import ssl
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException, RemoteDisconnected
from typing import Any, Final, final
from urllib.parse import unquote_to_bytes, urljoin, urlsplit

from hansa.core.proxies import find_proxy
from hansa.deployment.process.address import DEFAULT_ROUTE, Route
from hansa.errors import ConfigError, MissingExtra, Unreachable

MAX_REDIRECTS: Final = 5
_REDIRECTS: Final = frozenset((301, 302, 303, 307, 308))
_METHOD_PRESERVING_REDIRECTS: Final = frozenset((307, 308))
_FORWARDED_HEADERS: Final = ("accept", "accept-encoding", "range")
"""The headers that follow a redirect to another origin. They only say which content is wanted."""
_MAX_CAUSES: Final = 12
"""The length up to which a chain of exceptions is followed, since it may be a cycle."""
_THREAD_NAME: Final = "http-client"
_INVALID_URL: Final = (
    "invalid URL: expected http[s]://[user:password@]host[:port][/path], "
    "with special characters in the password percent-encoded"
)


class ResponseTooLarge(Unreachable):
    """The decoded body of a response exceeds the caller's limit."""


@final
@dataclass(frozen=True)
class Response:
    """A complete HTTP response.

    Args:
        status: the status code.
        headers: the headers, with names in lower case.
        body: the decoded body.
        proxy: the proxy that relayed a plain HTTP request, and so may have written this response; else empty.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    proxy: str = ""

    @property
    def ok(self) -> bool:
        """Whether the status is 2xx."""
        return 200 <= self.status < 300

    @property
    def content_type(self) -> str:
        """The media type, in lower case and without parameters."""
        return self.headers.get("content-type", "").partition(";")[0].strip().lower()

    @property
    def status_text(self) -> str:
        """The status for an error message, such as ``HTTP 403 Forbidden (through the proxy http://squid:3128)``."""
        text = _describe_status(self.status)
        if self.proxy:
            text += f" (through the proxy {self.proxy})"
        return text


def check_url(url: str) -> str:
    """Validate an HTTP(S) URL, and return its origin, which is the only part that is safe to log.

    >>> check_url("https://ops:secret@node.example.org:8545/v3/api-key?token=1")
    'https://node.example.org:8545'

    Raises:
        ConfigError: the URL is invalid. The message does not quote it.
    """
    with contextlib.suppress(ValueError):  # its text may quote the password
        parts = urlsplit(url)
        host = parts.netloc.rpartition("@")[2]

        # In user:123/4@host, an unescaped password passes for a port and a path.
        is_password_cut = "@" not in parts.netloc and parts.port is not None and re.search(r"[^/]@", url)
        # Encoding raises a ValueError for a name that DNS cannot represent.
        has_endpoint = parts.hostname and parts.hostname.encode("idna") and parts.port != 0
        has_invalid_characters = not url.isprintable() or re.search(r"[\s\\]", parts.netloc)

        if parts.scheme in {"http", "https"} and has_endpoint and not is_password_cut and not has_invalid_characters:
            return f"{parts.scheme}://{host.lower()}"
    raise ConfigError(_INVALID_URL)


def join_url(base: str, path: str) -> str:
    """Append a relative path to a valid URL, keeping its query, which may be an access token.

    >>> join_url("https://logs.example.org/hearts/?token=1", "tile/0/000")
    'https://logs.example.org/hearts/tile/0/000?token=1'
    """
    parts = urlsplit(base)
    return parts._replace(path=f"{parts.path.rstrip('/')}/{path}").geturl()


def request(
    method: str,
    url: str,
    *,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    timeout: float = 30.0,
    max_bytes: int = 1 << 20,
    route: Route = DEFAULT_ROUTE,
) -> Response:
    """Send a request and return the response, whatever its status. This blocks, so call it in a thread from asyncio.

    Args:
        method: such as ``"GET"`` or ``"POST"``.
        url: an HTTP or HTTPS URL.
        body: the request's body.
        headers: additional request headers.
        timeout: seconds for everything, from name resolution to the last byte after the last redirect.
        max_bytes: the limit on the body after decompression. The body of a response other than 2xx is cut there.
        route: a proxy for HTTPS and a CA file that replace the environment's, and further hosts to reach directly.

    Raises:
        ConfigError: the URL is invalid.
        MissingExtra: ``requests`` is not installed.
        ResponseTooLarge: the body of a 2xx response exceeds ``max_bytes``.
        Unreachable: the connection failed or timed out, or the proxy refused it.
    """
    check_url(url)
    exchange = _Exchange(timeout, max_bytes, url, route)
    outcome: list[Response | Exception] = []  # receives the thread's result, unless the timeout comes first

    def run() -> None:
        try:
            outcome.append(exchange.follow_redirects(method.upper(), url, body, dict(headers or {})))
        except Exception as error:  # raised in the caller's thread
            outcome.append(error)

    # Socket timeouts bound neither the resolver nor a server that trickles bytes.
    thread = threading.Thread(target=run, name=_THREAD_NAME, daemon=True)
    thread.start()

    try:
        thread.join(timeout)
        if outcome:
            result = outcome[0]
        else:
            result = Unreachable(f"{exchange.destination} does not answer: timed out after {timeout:g} s")
    finally:
        exchange.close()

    if isinstance(result, Exception):
        raise result from None  # the libraries' errors quote the URL
    return result


@final
class _Exchange:
    """One request with its redirects, which another thread can abort.

    It uses the transport adapter of ``requests`` directly: a ``Session`` reads a redirect's body without a limit.
    """

    def __init__(self, timeout: float, max_bytes: int, url: str, route: Route) -> None:
        try:
            import requests
            import urllib3

            from hansa.deployment.process.http_adapter import SocketReportingAdapter
        except ImportError:
            raise MissingExtra("an HTTP request", "site") from None

        self._requests = requests
        self._make_adapter = SocketReportingAdapter
        self._transport_errors = (OSError, ValueError, HTTPException, urllib3.exceptions.HTTPError)
        self._timeout = timeout
        self._max_bytes = max_bytes
        self._route = route

        # The requesting thread registers its sockets, and the caller's thread closes them; the lock guards both fields.
        self._lock = threading.Lock()
        self._closed = False
        self._sockets: list[socket.socket] = []

        self.destination = check_url(url)
        """The current origin and its proxy, as error messages name them. :meth:`_send` updates it for each redirect."""

        for name in ("connection", "connectionpool", "response"):
            logging.getLogger(f"urllib3.{name}").addFilter(_is_from_other_thread)

    def follow_redirects(self, method: str, url: str, body: bytes | None, headers: dict[str, str]) -> Response:
        """Send the request, follow the redirects that the module's rules allow, and return the last response."""
        parts = urlsplit(url)
        auth = None
        if parts.username or parts.password:
            auth = (unquote_to_bytes(parts.username or ""), unquote_to_bytes(parts.password or ""))

        for _ in range(MAX_REDIRECTS + 1):
            origin = check_url(url)
            url = _remove_credentials(url)
            response = self._send(method, url, body, headers, auth)
            if response.status not in _REDIRECTS or "location" not in response.headers:
                return response

            try:
                url = urljoin(url, response.headers["location"])
                new_origin = check_url(url)
            except ValueError, ConfigError:
                return response
            if not _may_follow(method, response.status, origin, new_origin):
                return response

            # Credentials and the caller's headers are meant only for the first origin.
            if new_origin != origin:
                auth = None
                headers = {name: value for name, value in headers.items() if name.lower() in _FORWARDED_HEADERS}

        raise Unreachable(f"{self.destination} redirects more than {MAX_REDIRECTS} times")

    def _send(self, method: str, url: str, body: bytes | None, headers: dict[str, str], auth: Any) -> Response:
        """Send one request, without following a redirect."""
        requests = self._requests
        origin = check_url(url)
        try:
            chosen = find_proxy(origin, self._route.proxy, self._route.no_proxy)
            proxy = check_url(chosen.url) if chosen else ""
        except ConfigError as error:
            raise Unreachable(f"{origin} cannot be reached: {error}") from None

        proxies = {"all": chosen.url} if chosen else {}
        self.destination = f"{origin} (through the proxy {proxy})" if proxy else origin

        headers = {"User-Agent": "hansa", "Accept-Encoding": "gzip", **headers}
        verify = self._route.ca_file or os.environ.get("REQUESTS_CA_BUNDLE") or True  # a CA file, or the default CAs
        try:
            prepared = requests.Request(method, url, headers, data=body, auth=auth).prepare()
            with (
                contextlib.closing(self._make_adapter(self._register)) as adapter,
                adapter.send(prepared, stream=True, timeout=self._timeout, verify=verify, proxies=proxies) as reply,
            ):
                data = _read_limited(reply.raw, self._max_bytes)
        except self._transport_errors as error:
            raise Unreachable(self._explain(error, origin, proxy)) from None

        # For HTTPS a proxy only opens a tunnel, so it cannot have written the response.
        relay = proxy if origin.startswith("http:") else ""
        if relay and reply.status_code == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            raise Unreachable(_describe_refusal(relay, origin, reply.status_code))

        reply_headers = {name.lower(): value for name, value in reply.headers.items()}
        response = Response(reply.status_code, reply_headers, data[: self._max_bytes], relay)
        if response.ok and len(data) > self._max_bytes:
            raise ResponseTooLarge(f"the response of {origin} is larger than {self._max_bytes} bytes")
        return response

    def _register(self, connection: socket.socket) -> None:
        """Keep a duplicate of a new socket for :meth:`close`, or fail if the exchange has been closed already."""
        with self._lock:
            if self._closed:
                connection.close()
                raise TimeoutError
            self._sockets.append(connection.dup())  # the TLS handshake detaches the original

    def close(self) -> None:
        """Shut down all connections, which ends a blocked read."""
        with self._lock:
            self._closed = True
            for connection in self._sockets:
                with connection, contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)

    def _explain(self, error: BaseException, origin: str, proxy: str) -> str:
        """Describe a failure from the types of its causes, since the libraries' messages quote the URL."""
        causes = list(_walk_causes(error))
        names = {type(cause).__name__ for cause in causes}
        reason = "the response is incomplete or not HTTP"
        if "DecodeError" in names:
            reason = "the response's compression is invalid"
        elif names & {"InvalidHeader", "InvalidURL", "UnicodeEncodeError"}:
            reason = "the URL or a header has invalid characters"

        # The causes are ordered from the outside in, so the innermost one that is recognized gives the reason.
        for cause in causes:
            refusal = re.match(r"Tunnel connection failed: (\d{3})", str(cause))
            if refusal:
                return _describe_refusal(proxy, origin, int(refusal[1]))
            if isinstance(cause, ssl.SSLCertVerificationError):
                return (
                    f"the TLS certificate of {self.destination} is not trusted: {cause.verify_message}; "
                    "for a private CA, add it to the system's trust store or set REQUESTS_CA_BUNDLE"
                )

            if isinstance(cause, TimeoutError):
                reason = f"timed out after {self._timeout:g} s"
            elif isinstance(cause, RemoteDisconnected):
                reason = "the connection was closed without a response"
            elif isinstance(cause, OSError) and isinstance(cause.errno, int) and cause.strerror:
                reason = cause.strerror
            elif str(cause).startswith("Could not find a suitable TLS CA"):
                setting = "ca_file" if self._route.ca_file else "REQUESTS_CA_BUNDLE"
                reason = f"the file in {setting} does not exist"

        if proxy and names & {"NewConnectionError", "NameResolutionError", "ConnectTimeoutError"}:
            return f"the proxy {proxy} for {origin} does not answer: {reason}"
        return f"{self.destination} does not answer: {reason}"


def _read_limited(stream: Any, max_bytes: int) -> bytes:
    """Read and decompress a body up to one byte beyond ``max_bytes``, which shows whether it exceeds that limit."""
    data: bytes = stream.read(max_bytes + 1, decode_content=True)
    if len(data) <= max_bytes:
        data += stream.read(1, decode_content=True)  # raises if the body ended early
    return data


def _remove_credentials(url: str) -> str:
    """Return a URL without its ``user:password@``."""
    parts = urlsplit(url)
    _, _, host = parts.netloc.rpartition("@")
    return parts._replace(netloc=host).geturl()


def _may_follow(method: str, status: int, origin: str, new_origin: str) -> bool:
    """Return whether a redirect is safe: it keeps TLS, and sends a request's body again only to the same origin."""
    drops_tls = origin.startswith("https:") and not new_origin.startswith("https:")
    if drops_tls:
        return False
    if method in {"GET", "HEAD"}:
        return True
    return new_origin == origin and status in _METHOD_PRESERVING_REDIRECTS


def _walk_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its causes, outermost first."""
    for _ in range(_MAX_CAUSES):
        if error is None:
            return
        yield error

        # requests and urllib3 also wrap a cause in an argument or in the attribute "reason".
        parts = (getattr(error, "reason", None), *error.args)
        wrapped = [part for part in parts if isinstance(part, BaseException)]
        if wrapped:
            error = wrapped[0]
        else:
            error = error.__cause__ or error.__context__


def _describe_status(status: int) -> str:
    try:
        return f"HTTP {status} {HTTPStatus(status).phrase}"
    except ValueError:
        return f"HTTP {status}"


def _describe_refusal(proxy: str, origin: str, status: int) -> str:
    remedy = "; put user:password@ into the proxy's URL" if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED else ""
    return f"the proxy {proxy} refused the connection to {origin}: {_describe_status(status)}{remedy}"


def _is_from_other_thread(record: logging.LogRecord) -> bool:
    """Drop urllib3's log records of our requests, which contain the path and query."""
    return record.threadName != _THREAD_NAME
