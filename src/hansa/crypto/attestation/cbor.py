"""A strict CBOR decoder for attestation documents: integers, byte strings, text, arrays, maps and null.

It rejects other types, duplicate keys and trailing bytes, so that two parsers cannot see different documents.

Reference: RFC 8949, section 3.
"""

from __future__ import annotations

from typing import Any, Final

from hansa.errors import TrustError

_MAX_DEPTH: Final = 8
_INDEFINITE: Final = 31  # additional information for an indefinite length
_BREAK: Final = 0xFF


def read_cbor(data: bytes) -> Any:
    """Decode the single CBOR item in ``data``.

    Raises:
        TrustError: it is malformed, truncated or unsupported.

    >>> read_cbor(bytes.fromhex("a2616101616282f643010203"))
    {'a': 1, 'b': [None, b'\\x01\\x02\\x03']}
    """
    try:
        value, end = _read_item(data, 0, 0)
    except (IndexError, UnicodeDecodeError, TypeError):  # TypeError: an unhashable map key
        raise TrustError("invalid CBOR in the evidence") from None

    if end != len(data):
        raise TrustError("trailing bytes after the CBOR in the evidence")
    return value


def write_bytes(data: bytes) -> bytes:
    """Encode a byte string of at most 65,535 bytes, for building the input of a signature.

    >>> write_bytes(b"ab").hex()
    '426162'
    """
    size = len(data)
    if size < 24:
        head = bytes((0x40 + size,))
    elif size < 256:
        head = b"\x58" + bytes((size,))
    else:
        head = b"\x59" + size.to_bytes(2)

    return head + data


def _read_item(data: bytes, offset: int, depth: int) -> tuple[Any, int]:
    """Decode the item at ``offset``; return it and the end offset."""
    major, info = divmod(data[offset], 32)
    argument, offset = _read_argument(data, offset + 1, info)
    if depth > _MAX_DEPTH:
        raise TrustError(f"the CBOR in the evidence is nested deeper than {_MAX_DEPTH} levels")
    if major == 0 and info != _INDEFINITE:
        return argument, offset
    if major == 1 and info != _INDEFINITE:
        return -1 - argument, offset

    if major in (2, 3) and info != _INDEFINITE:
        if offset + argument > len(data):
            raise IndexError
        part = data[offset : offset + argument]
        return part if major == 2 else part.decode(), offset + argument

    if major in (4, 5):
        return _read_container(data, offset, depth, argument if info != _INDEFINITE else None, paired=major == 5)
    if (major, info) == (7, 22):
        return None, offset
    raise TrustError(f"unsupported CBOR item of major type {major} in the evidence")


def _read_argument(data: bytes, offset: int, info: int) -> tuple[int, int]:
    """Decode the argument of an item's head; return it and the end offset."""
    if info < 24 or info == _INDEFINITE:
        return info, offset
    if info > 27:
        raise IndexError

    end = offset + (1 << info - 24)
    if end > len(data):
        raise IndexError
    return int.from_bytes(data[offset:end]), end


def _read_container(data: bytes, offset: int, depth: int, length: int | None, *, paired: bool) -> tuple[Any, int]:
    """Decode an array, or a map if ``paired``. Without a ``length``, it ends at a break code."""
    values: list[Any] = []
    while len(values) != length if length is not None else data[offset] != _BREAK:
        value, offset = _read_item(data, offset, depth + 1)
        if paired:
            key = value
            value, offset = _read_item(data, offset, depth + 1)
            value = (key, value)
        values.append(value)

    if length is None:
        offset += 1

    if not paired:
        return values, offset

    mapping = dict(values)
    if len(mapping) != len(values):
        raise TrustError("duplicate CBOR map key in the evidence")
    return mapping, offset
