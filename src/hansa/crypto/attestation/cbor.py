"""A strict CBOR decoder for attestation documents: integers, byte strings, text, arrays, maps and null.

It rejects other types, duplicate keys and trailing bytes, so that two parsers cannot see different documents.

An item starts with one byte: three bits of *major type* and five bits of *additional information*. The latter is the
item's argument (its value or length), or says how many of the following bytes hold the argument.

Reference: RFC 8949, section 3.
"""

from __future__ import annotations

from typing import Any, Final

from hansa.errors import TrustError

_MAX_DEPTH: Final = 8
_MALFORMED: Final = "invalid CBOR in the evidence"

# Major types.
_UNSIGNED: Final = 0
_NEGATIVE: Final = 1
_BYTES: Final = 2
_TEXT: Final = 3
_ARRAY: Final = 4
_MAP: Final = 5
_SIMPLE: Final = 7

# Additional information.
_INFO_BITS: Final = 5
_NULL: Final = 22
_ONE_BYTE_ARGUMENT: Final = 24
_TWO_BYTE_ARGUMENT: Final = 25
_ARGUMENT_BYTES: Final = {24: 1, 25: 2, 26: 4, 27: 8}
_INDEFINITE: Final = 31

_BREAK: Final = 0xFF
"""The byte that ends an array or map of indefinite length."""


def read_cbor(data: bytes) -> Any:
    """Decode the single CBOR item in ``data``.

    Raises:
        TrustError: it is malformed, truncated or unsupported.

    >>> read_cbor(bytes.fromhex("a2616101616282f643010203"))
    {'a': 1, 'b': [None, b'\\x01\\x02\\x03']}
    """
    try:
        value, end = _read_item(data, offset=0, depth=0)
    except (IndexError, UnicodeDecodeError, TypeError):  # truncated data, invalid UTF-8, or an unhashable map key
        raise TrustError(_MALFORMED) from None

    if end != len(data):
        raise TrustError("trailing bytes after the CBOR in the evidence")
    return value


def write_bytes(data: bytes) -> bytes:
    """Encode a byte string of at most 65,535 bytes, for building the input of a signature.

    >>> write_bytes(b"ab").hex()
    '426162'
    """
    size = len(data)
    type_bits = _BYTES << _INFO_BITS
    if size < _ONE_BYTE_ARGUMENT:
        head = bytes([type_bits | size])
    elif size < 256:
        head = bytes([type_bits | _ONE_BYTE_ARGUMENT, size])
    else:
        head = bytes([type_bits | _TWO_BYTE_ARGUMENT]) + size.to_bytes(2)

    return head + data


def _read_item(data: bytes, offset: int, depth: int) -> tuple[Any, int]:
    """Decode the item at ``offset``; return it and the end offset."""
    major, info = divmod(data[offset], 2**_INFO_BITS)
    argument, offset = _read_argument(data, offset + 1, info)
    if depth > _MAX_DEPTH:
        raise TrustError(f"the CBOR in the evidence is nested deeper than {_MAX_DEPTH} levels")

    is_definite = info != _INDEFINITE
    if major == _UNSIGNED and is_definite:
        return argument, offset
    if major == _NEGATIVE and is_definite:
        return -1 - argument, offset
    if major == _BYTES and is_definite:
        return _read_bytes(data, offset, argument)
    if major == _TEXT and is_definite:
        encoded, end = _read_bytes(data, offset, argument)
        return encoded.decode(), end
    if major in (_ARRAY, _MAP):
        length = argument if is_definite else None
        return _read_container(data, offset, depth, length, is_map=major == _MAP)
    if major == _SIMPLE and info == _NULL:
        return None, offset
    raise TrustError(f"unsupported CBOR item of major type {major} in the evidence")


def _read_argument(data: bytes, offset: int, info: int) -> tuple[int, int]:
    """Decode the argument of an item's head; return it and the end offset."""
    if info < _ONE_BYTE_ARGUMENT or info == _INDEFINITE:
        return info, offset
    if info not in _ARGUMENT_BYTES:
        raise TrustError(_MALFORMED)

    encoded, end = _read_bytes(data, offset, _ARGUMENT_BYTES[info])
    return int.from_bytes(encoded), end


def _read_bytes(data: bytes, offset: int, length: int) -> tuple[bytes, int]:
    """Return the ``length`` bytes at ``offset``, and the end offset."""
    end = offset + length
    if end > len(data):
        raise TrustError(_MALFORMED)
    return data[offset:end], end


def _read_container(data: bytes, offset: int, depth: int, length: int | None, *, is_map: bool) -> tuple[Any, int]:
    """Decode an array or a map. Without a ``length``, it ends at a break code."""
    entries: list[Any] = []
    while length is None or len(entries) < length:
        if length is None and data[offset] == _BREAK:
            offset += 1
            break

        item, offset = _read_item(data, offset, depth + 1)
        if is_map:
            value, offset = _read_item(data, offset, depth + 1)
            entries.append((item, value))
        else:
            entries.append(item)

    if not is_map:
        return entries, offset

    mapping = dict(entries)
    if len(mapping) != len(entries):
        raise TrustError("duplicate CBOR map key in the evidence")
    return mapping, offset
