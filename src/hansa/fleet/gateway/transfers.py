"""Request and response bodies under a deadline, so that a slow peer cannot hold a connection or spool space for long."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from aiohttp import hdrs, web
from aiohttp.http import HttpProcessingError

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.fleet.gateway.bodies import Rejection

_CHUNK_BYTES: Final = 512 * 1024
_IMMUTABLE: Final = "public, max-age=31536000, immutable"


async def receive_body(
    request: web.Request, settings: GatewaySettings, max_bytes: int, take: Callable[[bytes], object]
) -> int:
    """Pass each piece of a request's body to ``take``, and return the body's length.

    The body may stall for ``request_timeout``, and may fall behind ``min_transfer_rate`` by as much.

    Raises:
        Rejection: the body is too slow, is longer than ``max_bytes``, or breaks off.
    """
    content = request.content
    start = time.monotonic()
    length = 0

    while not content.at_eof():
        try:
            piece = content.read_nowait()
            if not piece:  # only a read that has to wait pays for a timer
                lag = max(time.monotonic() - start - length / settings.min_transfer_rate, 0.0)
                async with asyncio.timeout(settings.request_timeout - lag):
                    piece = await content.readany()
        except TimeoutError:
            raise Rejection(
                "slow_upload",
                f"the body stalled, or arrived at less than {settings.min_transfer_rate} bytes per second; retry on a "
                "better connection",
            ) from None
        except ConnectionError, HttpProcessingError, web.RequestPayloadError:
            raise Rejection("truncated", "the body broke off; send it again") from None

        length += len(piece)
        if length > max_bytes:
            raise Rejection("too_large", f"the body must not be longer than {max_bytes} bytes")
        take(piece)

    return length


def is_cached(request: web.Request, etag: str) -> bool:
    """Return whether a request's ``If-None-Match`` names the entity tag ``etag``, which is given without quotes."""
    return any(candidate.value in (etag, "*") for candidate in request.if_none_match or ())


async def send_blob(request: web.Request, settings: GatewaySettings, path: Path) -> web.StreamResponse:
    """Send a file that is named after its digest, or the requested range of it.

    aiohttp's own file response derives the entity tag from the file's time, which differs between gateways.

    Raises:
        Rejection: there is no such file, or the range lies outside it.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        raise Rejection("unknown_blob", "this gateway has no such file, or not yet; retry a few times") from None

    try:
        etag = f'"{path.name}"'
        headers = {"ETag": etag, "Cache-Control": _IMMUTABLE, "Accept-Ranges": "bytes"}
        if is_cached(request, path.name):
            return web.Response(status=304, headers=headers)

        size = os.fstat(descriptor).st_size
        response = web.StreamResponse(headers=headers)
        response.content_type = "application/octet-stream"

        span = _find_range(request, size, etag)
        if span is None:
            span = range(size)
        else:
            response.set_status(206)
            response.headers[hdrs.CONTENT_RANGE] = f"bytes {span.start}-{span.stop - 1}/{size}"

        response.content_length = len(span)
        await _stream(request, response, settings, descriptor, span)
        return response
    finally:
        os.close(descriptor)


def _find_range(request: web.Request, size: int, etag: str) -> range | None:
    """Return the bytes that a request asks for; None for the whole file.

    Raises:
        Rejection: the range lies outside the file.
    """
    if hdrs.RANGE not in request.headers or request.headers.get(hdrs.IF_RANGE, etag) != etag:
        return None

    try:
        span = range(size)[request.http_range]
    except ValueError:  # RFC 9110 lets a server ignore a range that it does not understand
        return None

    if not span:
        raise Rejection("invalid_range", f"the file has only {size} bytes", {hdrs.CONTENT_RANGE: f"bytes */{size}"})
    return span


async def _stream(
    request: web.Request, response: web.StreamResponse, settings: GatewaySettings, descriptor: int, span: range
) -> None:
    """Send the headers and a span of a file. Drop the connection if the device reads too slowly."""
    try:
        await response.prepare(request)
        if request.method == hdrs.METH_HEAD:
            return

        for offset in span[::_CHUNK_BYTES]:
            chunk = os.pread(descriptor, min(_CHUNK_BYTES, span.stop - offset), offset)
            async with asyncio.timeout(settings.request_timeout + len(chunk) / settings.min_transfer_rate):
                await response.write(chunk)
    except OSError:  # includes the timeout. The headers have left, so no error can be sent any more.
        if request.transport is not None:
            request.transport.abort()
