"""The client of a gateway's HTTP API, on the standard library alone."""

from __future__ import annotations

import contextlib
import http.client
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from email.utils import parsedate_to_datetime
from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Final, Literal, TypeAlias, TypeVar, final
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from hansa.core.tls import create_client_context
from hansa.core.urllib_proxies import ProxySelector
from hansa.device.backoff import Backoff
from hansa.device.failures import RequestFailed
from hansa.device.task import PROTOCOL, Blob, Envelope
from hansa.errors import ConfigError

A = TypeVar("A")
TokenSource: TypeAlias = Callable[[], str]

MAX_WAIT_SECONDS: Final = 86_400.0
"""The longest wait that a gateway can demand, so that one wrong answer cannot silence a device for good."""
_MAX_BACKOFF_SECONDS: Final = 60.0
_MAX_DOCUMENT_BYTES: Final = 4_000_000
_CHUNK_BYTES: Final = 65_536
_TIMEOUT_SECONDS: Final = 30.0
_SLOW_BYTES_PER_SECOND: Final = 10_000
"""A request may take the timeout, plus the time for its bytes at this rate."""
_LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


class CheckInAnswer(msgspec.Struct, frozen=True):
    """A task, or else the reason for waiting; and the seconds until the next check-in."""

    status: Literal["task", "wait"]
    retry_after: Annotated[float, msgspec.Meta(ge=0)]
    task: Envelope | None = None
    reason: str = ""


class _Receipt(msgspec.Struct):
    status: Literal["accepted", "duplicate", "pending"]


class _Error(msgspec.Struct):
    code: str
    message: str


@final
class GatewayClient:
    """Sends a population's requests to a gateway. Any number of threads and devices may share one.

    Args:
        url: the gateway's or its load balancer's, without ``/v1``.
        population: the name under which the devices check in.
        backoff: how downloads and uploads are repeated.
        wait: sleeps for some seconds, and returns True if the device was stopped meanwhile.
        ca_file: the certificate of a private CA in PEM, which is then trusted in place of the system's.
        interface: the summary of the app's interface, by which the gateway selects tasks and releases.

    Raises:
        ConfigError: the URL or the certificate is invalid.
    """

    def __init__(
        self,
        url: str,
        population: str,
        backoff: Backoff,
        wait: Callable[[float], bool],
        ca_file: Path | None = None,
        *,
        interface: Mapping[str, str] | None = None,
    ) -> None:
        self._interface = dict(interface or {})
        self._url = url.rstrip("/")
        self._population_path = f"populations/{quote(population, safe='')}"
        self._backoff = backoff
        self._wait = wait
        self._opener = _build_opener(url, ca_file)
        self._sdk_name = f"python/{version('hansa')}"

    def check_in(self, token: TokenSource, eligible_from: Mapping[str, int]) -> CheckInAnswer:
        """Ask for a task. A failure is not repeated here, because the caller's schedule decides when to return."""
        body = msgspec.json.encode(
            {"sdk": self._sdk_name, "protocol": PROTOCOL, "interface": self._interface, "eligible_from": eligible_from}
        )
        request = self._make_request("POST", f"{self._population_path}/check-in", token, body, "application/json")
        return _parse_answer(self._send(request), CheckInAnswer)

    def fetch_model(self, token: TokenSource) -> Envelope | None:
        """Return the envelope of the newest release that fits the app; None if there is none."""
        query = urlencode({"protocol": PROTOCOL, **self._interface})
        try:
            answer = self._send(self._make_request("GET", f"{self._population_path}/model?{query}", token))
        except RequestFailed as error:
            if error.code == "no_model":
                return None
            raise
        return _parse_answer(answer, Envelope)

    def download(self, blob: Blob) -> bytes:
        """Return a blob's verified content. An interrupted download continues where it stopped."""
        received = bytearray()

        def attempt() -> bytes:
            request = self._make_request("GET", f"blobs/{blob.sha256}")
            if 0 < len(received) < blob.size:
                request.add_header("Range", f"bytes={len(received)}-")
            return self._send(request, blob.size, received)

        content = self._repeat(attempt)
        if Blob.of(content) != blob:
            remedy = "check the gateway and any cache before it"
            raise RequestFailed("bad_blob", f"the download of {blob.sha256} lacks the signed size or digest; {remedy}")
        return content

    def upload(self, token: TokenSource, task_digest: bytes, report_id: bytes, body: bytes) -> str:
        """Upload a report, and return the receipt's status. Every attempt sends the same bytes, so it counts at most once."""
        path = f"tasks/{task_digest.hex()}/reports/{report_id.hex()}"

        def attempt() -> str:
            # A token may expire during training or backoff, so each attempt asks for one.
            request = self._make_request("PUT", path, token, body, "application/octet-stream")
            return _parse_answer(self._send(request), _Receipt).status

        return self._repeat(attempt)

    def has_round_closed(self, task_digest: bytes) -> bool:
        """Return whether the gateway says that a task's round is over. One that does not answer says no such thing."""
        try:
            self._send(self._make_request("GET", f"rounds/{task_digest.hex()}"))
        except RequestFailed as error:
            return error.code == "late"
        return False

    def decline(self, token: TokenSource, code: str) -> None:
        """Tell the gateway why the device drops a task. That is only counted, so a failure is ignored."""
        with contextlib.suppress(RequestFailed):
            self._send(self._make_request("POST", f"{self._population_path}/declines/{code}", token))

    def _repeat(self, attempt: Callable[[], A]) -> A:
        failures = 0
        while True:
            try:
                return attempt()
            except RequestFailed as error:
                failures += 1
                if not error.is_transient or failures >= self._backoff.attempts:
                    raise

                is_stopped = self._wait(self._backoff.draw_delay(failures, _MAX_BACKOFF_SECONDS, error.retry_after))
                if is_stopped:
                    raise

    def _make_request(
        self,
        method: str,
        path: str,
        token: TokenSource | None = None,
        body: bytes | None = None,
        content_type: str = "",
    ) -> urllib.request.Request:
        request = urllib.request.Request(f"{self._url}/v1/{path}", body, method=method)  # noqa: S310 (http or https)
        request.add_header("User-Agent", f"hansa-{self._sdk_name}")
        if content_type:
            request.add_header("Content-Type", content_type)
        if token is not None:
            request.add_unredirected_header("Authorization", f"Bearer {_ask_for_token(token)}")
        return request

    def _send(
        self, request: urllib.request.Request, expected_bytes: int | None = None, received: bytearray | None = None
    ) -> bytes:
        """Return the body of a successful answer.

        Args:
            request: what to send.
            expected_bytes: the size of a blob.
            received: the start of the blob, from an earlier attempt. What arrives is appended even if the connection breaks.
        """
        sent_bytes = len(request.data) if isinstance(request.data, bytes) else 0
        timeout = _TIMEOUT_SECONDS + sent_bytes / _SLOW_BYTES_PER_SECOND
        deadline = time.monotonic() + timeout + (expected_bytes or 0) / _SLOW_BYTES_PER_SECOND
        max_bytes = _MAX_DOCUMENT_BYTES if expected_bytes is None else expected_bytes
        content = bytearray() if received is None else received

        try:
            try:
                response = self._opener.open(request, timeout=timeout)
            except urllib.error.HTTPError as error:
                with error:
                    raise _read_error(error) from None

            with response:
                if response.status != http.HTTPStatus.PARTIAL_CONTENT:
                    content.clear()  # the answer starts from the beginning, even if a range was requested
                _read_body(response, content, max_bytes, deadline)
        except (OSError, http.client.HTTPException) as error:
            raise self._explain(error) from error

        return bytes(content)

    def _explain(self, error: Exception) -> RequestFailed:
        cause = error.reason if isinstance(error, urllib.error.URLError) else error
        remedy = "check the network and the URL"
        if isinstance(cause, ssl.SSLCertVerificationError):
            remedy = "check this device's clock, and name the certificate of a private CA"
        return RequestFailed("unreachable", f"the gateway at {self._url} did not answer ({cause}); {remedy}")


def _build_opener(url: str, ca_file: Path | None) -> urllib.request.OpenerDirector:
    """Return an opener for HTTP and HTTPS alone, which follows a CDN's redirects and uses the environment's proxy."""
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ConfigError(f"the gateway must be a URL such as https://fleet.example.org, not {url!r}")

    try:
        tls = create_client_context(ca_file)
    except OSError as error:
        raise ConfigError(f"the CA file {ca_file} is no readable certificate in PEM: {error.strerror}") from None

    handlers = [
        ProxySelector(no_proxy=_LOOPBACK_HOSTS),
        urllib.request.HTTPHandler(),
        urllib.request.HTTPSHandler(context=tls),
        urllib.request.UnknownHandler(),
        urllib.request.HTTPRedirectHandler(),
        urllib.request.HTTPDefaultErrorHandler(),
        urllib.request.HTTPErrorProcessor(),
    ]
    opener = urllib.request.OpenerDirector()
    for handler in handlers:
        opener.add_handler(handler)
    return opener


def _ask_for_token(token: TokenSource) -> str:
    try:
        text = token()
    except Exception as error:  # the callback usually calls the app's backend, which may be down
        raise RequestFailed("token_unavailable", f"the app's token callback has failed: {error}") from error

    if not (isinstance(text, str) and text.isascii() and text.strip().isprintable()):
        raise ConfigError("the app's token callback must return a JWT as a str")
    return text.strip()


def _read_body(response: http.client.HTTPResponse, content: bytearray, max_bytes: int, deadline: float) -> None:
    """Append a body to ``content``, but stop beyond ``max_bytes``. The check of its digest or its JSON then rejects it."""
    while len(content) <= max_bytes:
        if time.monotonic() > deadline:
            raise TimeoutError("the answer arrives too slowly")

        chunk = response.read1(_CHUNK_BYTES)
        if not chunk and response.length:
            raise ConnectionError(f"the connection closed {response.length:,} bytes early")
        if not chunk:
            return
        content += chunk


def _parse_answer[A](body: bytes, kind: type[A]) -> A:
    """Parse a successful answer. One that is malformed usually comes from a captive portal or a proxy."""
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RequestFailed("unreachable", f"the answer is malformed ({error}); is the URL a gateway's?") from None


def _read_error(response: urllib.error.HTTPError) -> RequestFailed:
    try:
        error = _parse_answer(response.read(_MAX_DOCUMENT_BYTES), _Error)
    except RequestFailed:
        error = _Error("unknown", "this is not a gateway's answer; check the URL and the load balancer")

    return RequestFailed(
        error.code,
        f"the gateway answered {response.code}: {error.message}",
        status=response.code,
        retry_after=_parse_retry_after(response.headers.get("Retry-After", "")),
    )


def _parse_retry_after(header: str) -> float:
    """Return the seconds of a ``Retry-After`` header, which holds either seconds or a date.

    >>> _parse_retry_after("120"), _parse_retry_after("Wed, 21 Oct 2015 07:28:00 GMT"), _parse_retry_after("soon")
    (120.0, 0.0, 0.0)
    """
    try:
        seconds = float(header) if header.isdecimal() else parsedate_to_datetime(header).timestamp() - time.time()
    except ValueError, OverflowError:
        return 0.0
    return min(max(seconds, 0.0), MAX_WAIT_SECONDS)
