"""Network messages: golden vectors for specs/wire-protocol.md, and the errors for invalid packets."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

pytest.importorskip("grpc", reason="needs the extra 'site'")

from docs.tools.packets import LISTS, PAGE, SPECIFICATION, about, field_types, meanings, structs, with_table
from hansa.core.message import Message, decode, encode
from hansa.core.patterns.progress import REPORTS
from hansa.core.table.run_schema import ColumnSchema, Scale
from hansa.deployment.transport import rpc
from hansa.deployment.transport.handshake import read_hello
from hansa.deployment.wire import api, packets
from hansa.deployment.wire.catalogue import DatasetEntry
from hansa.deployment.wire.fleet_releases import ReleaseFile
from hansa.deployment.wire.packets import Hello, Received, Sending
from hansa.deployment.wire.versions import require_same_protocol
from hansa.errors import (
    HansaError,
    LinkError,
    MalformedMessage,
    MessageError,
    OversizedMessage,
    UnknownMessage,
    VersionMismatch,
)

GOLDEN: dict[str, list[dict[str, Any]]] = json.loads((Path(__file__).parent / "golden" / "packets.json").read_text())
GOOD = [case for case in GOLDEN["frames"] if case["expect"] == "ok"]
BAD = [case for case in GOLDEN["frames"] if case["expect"] != "ok"]
ACCEPTED: dict[str, Sequence[type[Message]]] = {
    "link": packets.LINK,
    "to-node": packets.TO_NODE,
    "to-hub": packets.TO_HUB,
    "in-run": packets.IN_RUN,
    "call": api.REQUESTS,
    "submit": (ReleaseFile,),
    "fetch": (api.Fetch,),
    "answer": api.ANSWERS,
    "progress": REPORTS,
}
RUN = "00000000000000ff"


def plain(value: Any) -> Any:
    if isinstance(value, bytes | memoryview):
        return {"hex": bytes(value).hex()}
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.asdict(value)
        return {name: plain(field) for name, field in fields.items() if field is not msgspec.UNSET}
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    return [plain(item) for item in value] if isinstance(value, list | tuple) else value


def read(case: dict[str, Any]) -> Message:
    return decode(bytes.fromhex(case["hex"]), ACCEPTED[case["place"]], packets.MAX_PACKET)


def assert_rejected(case: dict[str, Any], read: Callable[[], object]) -> str:
    """Assert that a case raises its expected error class, and return the message."""
    with pytest.raises(MessageError) as caught:
        raise AssertionError(f"{case['name']} is taken as {read()}")
    assert type(caught.value).__name__ == case["expect"], (case["name"], caught.value)
    return str(caught.value)


def test_golden_frames_round_trip() -> None:
    for case in GOOD:
        message = read(case)
        assert (message.tag, plain(message)) == (case["name"], case["fields"])
        assert encode(message).hex() == case["hex"], case["name"]
        assert not packets.is_piece(bytes.fromhex(case["hex"])), case["name"]


def test_invalid_frames_raise_expected_error() -> None:
    for case in BAD:
        assert "\n" not in assert_rejected(case, lambda case=case: read(case))  # type: ignore[misc]


def test_golden_frames_cover_every_class() -> None:
    all_tags = {kind.tag for _, _, kinds in LISTS for kind in kinds}
    assert {case["name"] for case in GOOD} == all_tags
    assert len(BAD) > 7 * len(GOOD)
    assert len({(case["place"], case["hex"]) for case in GOLDEN["frames"]}) == len(GOLDEN["frames"])
    assert len({case["name"] for case in GOLDEN["frames"]}) == len(GOLDEN["frames"])


def test_frame_is_accepted_only_in_its_context() -> None:
    for case in GOOD:
        for place, kinds in ACCEPTED.items():
            if place != case["place"]:
                with pytest.raises(UnknownMessage):
                    decode(bytes.fromhex(case["hex"]), kinds, packets.MAX_PACKET)


def test_truncated_frame_is_malformed() -> None:
    for case in GOOD:
        data = bytes.fromhex(case["hex"]) if case["place"] == "link" else b""
        for end in range(len(data)):
            with pytest.raises(MalformedMessage):
                decode(data[:end], packets.LINK, packets.MAX_PACKET)


def test_oversized_packet_is_rejected_before_parsing() -> None:
    with pytest.raises(OversizedMessage, match=str(packets.MAX_PACKET)):
        decode(b"\xff" * (packets.MAX_PACKET + 1), packets.LINK, packets.MAX_PACKET)


def test_nested_structs_reject_unknown_fields() -> None:
    for kind in {inner for _, _, kinds in LISTS for outer in kinds for inner in structs(outer)}:
        with pytest.raises(msgspec.ValidationError):
            msgspec.convert({"no such field": 1}, kind)
        assert kind.__struct_config__.forbid_unknown_fields and kind.__struct_config__.frozen, kind


# Pieces.


def test_golden_pieces() -> None:
    for case in GOLDEN["pieces"]:
        data = bytes.fromhex(case["hex"])
        assert packets.is_piece(data), case["name"]
        if case["expect"] != "ok":
            assert_rejected(case, lambda data=data: packets.read_piece(data))  # type: ignore[misc]
            continue
        piece = packets.read_piece(data)
        assert plain(piece) == case["fields"]
        assert packets.piece(piece.run, piece.seq, piece.offset, piece.data) == data, case["name"]


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1), st.binary(min_size=1))
def test_piece_round_trips(run: int, seq: int, offset: int, data: bytes) -> None:
    packet = packets.piece(f"{run:016x}", seq, offset, data)
    piece = packets.read_piece(packet)
    assert (piece.run, piece.seq, piece.offset, bytes(piece.data)) == (f"{run:016x}", seq, offset, data)
    assert len(packet) == 32 + len(data)


def test_largest_piece_and_inline_body_fit_in_packet() -> None:
    assert len(packets.piece("f" * 16, 1, 0, bytes(packets.PIECE_BYTES))) <= packets.MAX_PACKET
    longest = Sending("f" * 16, 1, "a" * 63, "b" * 63, True, "t" * 255, 1 << 20, bytes(1 << 20))
    assert len(encode(longest)) <= packets.MAX_PACKET


@given(st.integers().filter(lambda number: not 0 <= number < 2**63 and -(2**63) <= number < 2**64))
def test_integer_outside_int63_is_malformed(number: int) -> None:
    for message, name in ((Received(RUN, number), "seq"), (api.ReadEvents(RUN, number), "after")):
        with pytest.raises(MalformedMessage, match=name):
            decode(encode(message), type(message))


# Versions and refusals.


def test_other_versions_are_refused() -> None:
    async def handshake(frame: bytes) -> Hello:
        async def read() -> bytes:
            return frame

        hello = await read_hello(read)
        require_same_protocol(hello, sender="the node", receiver="the hub")
        return hello

    for case in GOLDEN["versions"]:
        frame = bytes.fromhex(case["hex"])
        hello = decode(frame, Hello)
        if case["expect"] == "ok":
            assert asyncio.run(handshake(frame)) == hello, case["name"]
            continue
        with pytest.raises(VersionMismatch) as caught:
            asyncio.run(handshake(frame))
        assert f"wire protocol {hello.protocol}" in str(caught.value), case["name"]
        # The error keeps its class and message across an RPC.
        received = rpc.parse_error(rpc.error_text(caught.value))
        assert (type(received), str(received)) == (VersionMismatch, str(caught.value)), case["name"]


def test_golden_error_strings() -> None:
    for case in GOLDEN["errors"]:
        error = rpc.parse_error(case["text"])
        assert (type(error).__name__, str(error)) == (case["kind"], case["what"])
        assert (case["kind"] == "LinkError") or case["kind"] in rpc.ERRORS, case["text"]


@pytest.mark.parametrize("kind", [*rpc.ERRORS.values(), MalformedMessage], ids=lambda kind: kind.__name__)
def test_error_class_survives_rpc(kind: type[HansaError]) -> None:
    received = rpc.parse_error(rpc.error_text(kind("what: it was")))
    assert type(received) is (MessageError if kind is MalformedMessage else kind)
    assert str(received) == "what: it was"


def test_unlisted_error_arrives_as_link_error() -> None:
    assert type(rpc.parse_error(rpc.error_text(HansaError("inner")))) is LinkError


# specs/wire-protocol.md and wire-messages.md.


def test_wire_doc_tables_are_current() -> None:
    text = PAGE.read_text(encoding="utf-8")
    assert with_table(text).split() == text.split(), "run: python docs/tools/packets.py && make format"


def test_every_class_and_field_is_documented() -> None:
    for _, _, kinds in LISTS:
        for kind in {*kinds, *(inner for outer in kinds for inner in structs(outer))}:
            assert about(kind)
            assert set(meanings(kind)) == set(kind.__struct_fields__), kind


@pytest.mark.parametrize(
    "value", [ColumnSchema(), Scale(), DatasetEntry("visits")], ids=lambda value: type(value).__name__
)
def test_wire_doc_marks_the_fields_that_the_encoder_omits(value: msgspec.Struct) -> None:
    sent = msgspec.msgpack.decode(msgspec.msgpack.encode(value))
    always_present = [name for name, field_type in field_types(type(value)).items() if "absent" not in field_type]
    assert always_present == list(sent)


def test_wire_doc_constants_match_code() -> None:
    from hansa.deployment.identity import certificates, csr, invitation

    text = SPECIFICATION.read_text(encoding="utf-8")
    for snippet in (
        f"`{rpc.SERVICE}`", certificates.HUB_TLS_NAME, certificates.SEALING_KEYS.dotted_string, csr.PROOF.dotted_string,
        f"{packets.MAX_PACKET:,}", f"{packets.PIECE_BYTES:,}", f"{packets.PROTOCOL}", f"{invitation.MAX_TOKEN:,}",
    ):  # fmt: skip
        assert snippet in text, snippet
    named_errors = re.findall(r"^\| `(\w+)` \|", text.partition("### Errors")[2].partition("\n#")[0], re.MULTILINE)
    assert set(named_errors) == set(rpc.ERRORS)
    options = dict(rpc.SERVER_OPTIONS)
    assert options["grpc.max_receive_message_length"] == packets.MAX_PACKET
