"""Hypothesis strategies that mutate a valid sample, keeping enough of its structure to get past the first checks."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable
from typing import Any

from hypothesis import strategies as st

from hansa.crypto.attestation.nitro import read_cbor
from hansa.crypto.attestation.vendor_chain import parse_der
from tests.crypto.attestation.fake_hardware import cbor

Mutator = Callable[[bytes], st.SearchStrategy[bytes]]

FIELDS = [
    # Lengths and counts at their limits: fixed-width, LEB128, DER, CBOR and MessagePack.
    *(byte * width for byte in (b"\0", b"\x7f", b"\x80", b"\xff") for width in (1, 2, 4, 8)),
    b"\xff" * 9 + b"\x01", b"\xfe" + b"\xff" * 126, *(bytes([head]) + b"\xff" * 8 for head in b"\x5b\x9b\xbb\xc6\xdd\xdf"),
    # Nesting and runs of empty items.
    b"\x81" * 3000, b"\x9f" * 3000, b"\x91" * 3000, b"\x08" * 3000, b"\x30\x80" * 1500, bytes(3000),
]  # fmt: skip
TOKENS = [
    b"", b" ", b"\n", b"\n\n", b"\r\n", b"\0", b"\xff", b"\xed\xa0\x80", "٣".encode(), "\u2028".encode(), b"=", b"+", b"0", b"00",
    b"-1", b"1e999", b"NaN", b"null", b"true", b"[]", b"{}", b'"\\ud800"', b'"\xff"', b"9" * 19, b"9" * 5000, b"A" * 66_000,
    b"[" * 3000, b"[" * 3000 + b"]" * 3000, b'"0x' + b"f" * 64 + b'"', b'"0x"',
]  # fmt: skip
VALUES = [
    None,
    0,
    -1,
    2**64 - 1,
    "",
    "zz",
    "0" * 5000,
    "0001-01-01T00:00:00+23:59",
    "2026-06-01",
    [],
    [[]],
    {},
    {"a": None},
]
DER_CONTENTS = [
    b"", b"\0", b"\x80", b"\xff" * 9000 + b"\x01", b"\x05\x00" * 4000, b"000000000000Z", b"99991231235960Z", b"00000101000000Z",
]  # fmt: skip


@st.composite
def mutate_bytes(draw: st.DrawFn, sample: bytes) -> bytes:
    """Overwrite, insert, delete, repeat or truncate, up to three times."""
    for _ in range(draw(st.integers(1, 3))):
        start = draw(st.integers(0, len(sample)))
        field = draw(st.sampled_from(FIELDS) | st.binary(min_size=1, max_size=8))
        head, tail, size = sample[:start], sample[start:], draw(st.integers(1, 48))
        edits = (field + tail[len(field) :], field + tail, tail[size:], tail[:size] * 200 + tail, b"")
        sample = head + edits[draw(st.integers(0, len(edits) - 1))]
    return sample


@st.composite
def mutate_text(draw: st.DrawFn, sample: bytes) -> bytes:
    """Replace, extend or repeat up to two words, separators or quoted strings."""
    tokens = re.findall(rb'"[^"\n]*"|[\w/=.\x80-\xff]+|.', sample, re.DOTALL)
    for _ in range(draw(st.integers(1, 2))):
        index, token = draw(st.integers(0, len(tokens) - 1)), draw(st.sampled_from(TOKENS))
        edits = (token, tokens[index] + token, tokens[index] * 3, base64.b64encode(token))
        tokens[index] = edits[draw(st.integers(0, len(edits) - 1))]
    return b"".join(tokens)


def encode_der(tag: int, content: bytes) -> bytes:
    size = len(content).to_bytes(max(1, -(-len(content).bit_length() // 8)))
    return bytes([tag]) + (size if len(content) < 0x80 else bytes([0x80 + len(size)]) + size) + content


def replace_der(data: bytes, path: tuple[int, ...], edit: Callable[[int, bytes], bytes]) -> bytes:
    """Replace the element at a path of child indices by ``edit(tag, content)``, and correct the enclosing lengths."""
    elements = parse_der(data)
    parts, element = [element.encoded for element in elements], elements[path[0]]
    if path[1:]:
        parts[path[0]] = encode_der(element.tag, replace_der(element.content, path[1:], edit))
    else:
        parts[path[0]] = edit(element.tag, element.content)
    return b"".join(parts)


def list_der_paths(data: bytes) -> list[tuple[int, ...]]:
    return [
        (index, *path)
        for index, element in enumerate(parse_der(data))
        for path in [(), *(list_der_paths(element.content) if element.tag & 0x20 else ())]
    ]


@st.composite
def mutate_der(draw: st.DrawFn, sample: bytes) -> bytes:
    """Drop or repeat one element, or change its tag or content."""

    def edit(tag: int, content: bytes) -> bytes:
        return draw(
            st.sampled_from([0, 2]).map(lambda times: encode_der(tag, content) * times)
            | st.integers(0, 255).map(lambda other: encode_der(other, content))
            | (st.sampled_from(DER_CONTENTS) | mutate_bytes(content)).map(lambda other: encode_der(tag, other))
        )

    return replace_der(sample, draw(st.sampled_from(list_der_paths(sample))), edit)


def _mutate_tree(draw: st.DrawFn, node: Any, leaves: list[Any]) -> Any:
    """Replace or drop one node of nested lists and dictionaries."""
    if not (isinstance(node, list | dict) and node and draw(st.integers(0, 5))):
        return draw(
            mutate_bytes(node) | st.sampled_from(leaves) if isinstance(node, bytes) else st.sampled_from(leaves)
        )
    node, key = node.copy(), draw(st.sampled_from([*node] if isinstance(node, dict) else range(len(node))))
    if draw(st.integers(0, 5)):
        node[key] = _mutate_tree(draw, node[key], leaves)
    else:
        del node[key]
    return node


@st.composite
def mutate_json(draw: st.DrawFn, sample: bytes) -> bytes:
    return json.dumps(_mutate_tree(draw, json.loads(sample), [*VALUES, True, 1e308])).encode()


@st.composite
def mutate_cbor(draw: st.DrawFn, sample: bytes) -> bytes:
    return cbor(
        _mutate_tree(draw, read_cbor(sample), [b"", *(value for value in VALUES if value not in (-1, 2**64 - 1))])
    )
