"""The JSON bodies of the API, and its error codes. :mod:`.openapi` publishes their schemas."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta

from hansa.device.interface import list_differences
from hansa.device.task import NEVER, Envelope, Positive

MAX_CHECK_IN_BYTES: Final = 64 * 1024

STATUS_OF_ERROR: Final[Mapping[str, int]] = {
    "malformed": 400,
    "truncated": 400,
    "invalid_token": 401,
    "no_model": 404,
    "not_found": 404,
    "unknown_blob": 404,
    "unknown_task": 404,
    "method_not_allowed": 405,
    "slow_upload": 408,
    "token_used": 409,
    "late": 410,
    "too_large": 413,
    "invalid_range": 416,
    "undecryptable": 422,
    "invalid_proof": 422,
    "rate_limited": 429,
    "internal": 500,
    "busy": 503,
}
"""The HTTP status of each error code."""

WaitReason: TypeAlias = Literal["no_round", "full", "resting", "unfit"]
RetryAfter: TypeAlias = Annotated[float, Meta(ge=0, description="The seconds after which to check in again.")]


class CheckIn(msgspec.Struct, frozen=True, gc=False):
    """A device's request for a task.

    Args:
        sdk: the SDK's name and version, such as ``typescript/0.9.0``.
        eligible_from: by run ID, the first round that the device may join; 2147483647 for never. Other runs are open to it.
        protocol: the highest protocol that the device carries out. It gets no task of a higher one.
        interface: the summary of the app's interface. It gets no task whose model differs in one of these parts.
    """

    sdk: Annotated[str, Meta(max_length=100)]
    eligible_from: dict[str, Annotated[int, Meta(ge=0, le=NEVER)]] = {}
    protocol: Positive = 1
    interface: dict[str, str] = {}

    def fits(self, protocol: int, interface: Mapping[str, str]) -> bool:
        """Return whether the device can use a task or a release with this protocol and summary."""
        return protocol <= self.protocol and not list_differences(self.interface, interface)


class TaskAnswer(msgspec.Struct, frozen=True, gc=False, tag_field="status", tag="task"):
    """The device is selected for a round."""

    task: Envelope
    retry_after: RetryAfter


class WaitAnswer(msgspec.Struct, frozen=True, gc=False, tag_field="status", tag="wait"):
    """The device gets no task now.

    Args:
        reason: no round is open, the open round has enough devices, the device may not join it, or its task does not fit the app.
    """

    reason: WaitReason
    retry_after: RetryAfter


class Receipt(msgspec.Struct, frozen=True):
    """The answer to an upload that needs no retry.

    Args:
        status: the report counts, was already counted, or is stored and waits for the helper's verdict.
    """

    status: Literal["accepted", "duplicate", "pending"]


class Error(msgspec.Struct, frozen=True):
    """The answer to a request that has failed.

    Args:
        code: what a program may branch on.
        message: the cause and the remedy, for a developer.
    """

    code: str
    message: str


class Rejection(Exception):
    """Ends a request with an :class:`Error`.

    Args:
        code: a key of :data:`STATUS_OF_ERROR`.
        message: the cause and the remedy. It never quotes the request.
        headers: further headers of the response.
    """

    def __init__(self, code: str, message: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.headers = headers or {}


def _read_number(text: str) -> float:
    number = float(text)
    return int(number) if number.is_integer() else number


_CHECK_IN_DECODER: Final = msgspec.json.Decoder(CheckIn)
_UNTYPED_DECODER: Final = msgspec.json.Decoder(float_hook=_read_number)


def decode_check_in(body: bytes | bytearray) -> CheckIn:
    """Return the check-in in a request's body.

    >>> decode_check_in(b'{"sdk": "kotlin/1", "eligible_from": {"run": 12.0}}').eligible_from
    {'run': 12}

    Raises:
        Rejection: it is invalid.
    """
    try:
        try:
            return _CHECK_IN_DECODER.decode(body)
        except msgspec.ValidationError:
            # For JSON Schema 12.0 is an integer, and some libraries write every number like that.
            return msgspec.convert(_UNTYPED_DECODER.decode(body), CheckIn)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Rejection("malformed", f"the check-in is invalid: {error}") from None
