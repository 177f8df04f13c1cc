"""Length-prefixed framing between an owner process and its worker. The prefix is a little-endian uint64.

A frame has one of four forms. The two in plain MessagePack cost less than Hansa's codec, so they serve every round.

- Any message in Hansa's codec, in either direction.
- ``HNSD`` and the fields of a delivery in MessagePack, to the worker.
- ``HNSR`` and a MessagePack array of (class index, fields) pairs, from the worker. These are its *reports* of what the
  party's program has done.
- No bytes at all, which is :data:`RESET`.
"""

from __future__ import annotations

import asyncio
import struct
from typing import Final, TypeAlias, final

import msgspec

from hansa.core.message import Message, decode, encode
from hansa.deployment.wire.worker_messages import FROM_WORKER, TO_WORKER, Delivery
from hansa.errors import MalformedMessage, OversizedMessage

MAX_FRAME_BYTES: Final = 1 << 28
"""Maximum frame size, 256 MiB, sized for a setup's messages. A party's large messages go through the spool."""
RESET: Final = b""
"""The frame that asks a reusable worker to forget its run, and with which the worker confirms that it has."""

_LENGTH = struct.Struct("<Q")
_REPORTS_MAGIC: Final = b"HNSR"
_DELIVERY_MAGIC: Final = b"HNSD"
_INDICES: Final = {kind: index for index, kind in enumerate(FROM_WORKER)}
"""The index by which a frame of several reports names each one's class."""
_ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=lambda scalar: scalar.item())  # a time or round may be NumPy's
_PAIRS_DECODER: Final = msgspec.msgpack.Decoder(list[tuple[int, msgspec.Raw]])
_DELIVERY_DECODER: Final = msgspec.msgpack.Decoder(Delivery)


@final
class CoalescingWriter:
    """Joins the frames of one event-loop iteration into one write.

    A write wakes the worker, which often takes over the writer's core. Messages that arrive together would otherwise
    cost a switch to the worker and back for each.
    """

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        self._frames: list[bytes] = []

    def write(self, frame: bytes) -> None:
        """Queue a frame with its length prefix."""
        if not self._frames:
            asyncio.get_running_loop().call_soon(self.flush)
        self._frames.append(frame)

    def flush(self) -> None:
        """Write the queued frames, unless the pipe has been closed."""
        frames = self._frames
        self._frames = []
        if frames and not self._writer.is_closing():
            self._writer.write(b"".join(frames))


Writer: TypeAlias = asyncio.StreamWriter | CoalescingWriter


async def read(reader: asyncio.StreamReader) -> bytes | None:
    """Return the next frame, or None if the peer has closed the pipe.

    Raises:
        OversizedMessage: the frame exceeds the maximum size of 256 MiB.
        MalformedMessage: the peer closed the pipe mid-frame.
    """
    try:
        (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
        if length > MAX_FRAME_BYTES:
            raise OversizedMessage(f"frame too large: {length} bytes, limit {MAX_FRAME_BYTES}")
        return await reader.readexactly(length)
    except asyncio.IncompleteReadError as error:
        is_between_frames = not error.partial and error.expected == _LENGTH.size
        if is_between_frames:
            return None
        raise MalformedMessage("truncated frame: the peer closed the pipe") from None
    except ConnectionError:
        return None


def write(writer: Writer, message: Message) -> None:
    """Send a message, buffering it in memory until the peer reads it."""
    _write_frame(writer, encode(message))


def write_delivery(writer: Writer, delivery: Delivery) -> None:
    """Send a delivery to a worker, as :func:`write` does."""
    _write_frame(writer, _DELIVERY_MAGIC + _ENCODER.encode(delivery))


def encode_report(report: Message) -> msgspec.Raw:
    """Encode one of a worker's reports for :func:`write_reports`."""
    class_index = _INDICES[type(report)]
    return msgspec.Raw(_ENCODER.encode((class_index, report)))


def write_reports(writer: Writer, reports: list[msgspec.Raw]) -> None:
    """Send encoded reports to the owner process, in one frame."""
    _write_frame(writer, _REPORTS_MAGIC + _ENCODER.encode(reports))


def write_reset(writer: Writer) -> None:
    """Send :data:`RESET`."""
    _write_frame(writer, RESET)


def _write_frame(writer: Writer, frame: bytes) -> None:
    writer.write(_LENGTH.pack(len(frame)) + frame)


def decode_from_owner(frame: bytes) -> Message:
    """Decode an owner process's frame.

    Raises:
        MessageError: it is malformed, or holds a message that a worker does not accept.
    """
    if not frame.startswith(_DELIVERY_MAGIC):
        return decode(frame, TO_WORKER, own=True)

    try:
        return _DELIVERY_DECODER.decode(memoryview(frame)[len(_DELIVERY_MAGIC) :])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise MalformedMessage(f"malformed delivery: {error}") from None


def decode_reports(frame: bytes) -> list[Message]:
    """Decode a worker's frame.

    Raises:
        MessageError: it is malformed, or holds a message that a worker does not send.
    """
    if not frame.startswith(_REPORTS_MAGIC):
        return [decode(frame, FROM_WORKER)]

    try:
        pairs = _PAIRS_DECODER.decode(memoryview(frame)[len(_REPORTS_MAGIC) :])
        return [msgspec.msgpack.decode(fields, type=FROM_WORKER[index]) for index, fields in pairs]
    except (msgspec.DecodeError, IndexError, UnicodeDecodeError, RecursionError, TypeError, ValueError) as error:
        raise MalformedMessage(f"malformed reports: {error}") from None
