"""A driver's connection to the server role, which carries out its calls.

The two sides take turns. The server sends a start message, the driver answers with its first call, the server sends
that call's result, and so on. The last call is ``finish`` or ``fail``.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

import numpy as np

from hansa.client.seeding import seed_torch_on_import
from hansa.client.session import get_session
from hansa.client.value_encoding import Extension, decode_value, encode_value

FRAME: Final = "frame"
"""The name of the only tensor in a task for a driver's process, and in its answer."""

Transport: TypeAlias = Callable[[bytes], bytes]
"""Sends an encoded call, and blocks until it can return the encoded result."""
Main: TypeAlias = Callable[["Channel", Mapping[str, Any]], Any]
"""Runs the user's code, given the start message, and returns the final model or None."""


class RunEnded(BaseException):
    """Unwinds a driver whose run has ended. It is no ``Exception``, so that a retry loop does not catch it."""


class Channel:
    """Makes a driver's blocking calls."""

    def __init__(self, transport: Transport, extensions: Mapping[str, Extension] | None = None) -> None:
        self._transport = transport
        self._extensions = extensions

    def call(self, method: str, **arguments: Any) -> Any:
        """Have the server role carry out a call, and return its result."""
        request = encode_call(method, arguments, self._extensions)
        return decode_value(self._transport(request), self._extensions)


def encode_call(method: str, arguments: Mapping[str, Any], extensions: Mapping[str, Extension] | None = None) -> bytes:
    """Encode a call as the name of its method, a line break, and its arguments."""
    return method.encode() + b"\n" + encode_value(arguments, extensions)


def decode_call(call: bytes, extensions: Mapping[str, Extension]) -> tuple[str, dict[str, Any]]:
    """Invert :func:`encode_call`."""
    method, _, arguments = call.partition(b"\n")
    return method.decode(), decode_value(arguments, extensions)


def run_to_end(main: Main, channel: Channel, start: Mapping[str, Any]) -> None:
    """Run a driver, and tell the server role how it ended."""
    try:
        try:
            channel.call("finish", model=main(channel, start))
        except SystemExit as exit_request:
            if exit_request.code:
                channel.call("fail", error=f"SystemExit: {exit_request.code}")
            else:
                channel.call("finish", model=None)
        except Exception as error:
            traceback.print_exc()
            channel.call("fail", error=f"{type(error).__name__}: {error}")
    except RunEnded:
        return


def serve_in_process(main: Main, extensions: Mapping[str, Extension] | None = None) -> None:
    """Run a driver in this launched process. Its calls travel through the exchange folder, as a script's answers do."""
    session = get_session()

    def receive() -> bytes:
        task = session.fetch()
        if task is None:
            raise RunEnded
        return bytes(task.tensors[FRAME])

    def transport(request: bytes) -> bytes:
        if session.task is None:  # the driver's cleanup code makes a call after the run's end
            raise RunEnded
        session.answer({FRAME: np.frombuffer(request, np.uint8)}, 0, {})
        return receive()

    start = decode_value(receive())
    os.chdir(start["folder"])
    seed_torch_on_import(start["seed"])
    run_to_end(main, Channel(transport, extensions), start)
