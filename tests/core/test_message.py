"""The wire format: valid and invalid golden frames, codec invariants, and decoder fuzzing."""

from __future__ import annotations

import importlib
import json
import math
import re
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays_of
from msgspec import structs

import hansa
from hansa.core.message import MAX_BODY, Message, decode, encode, parts, wire_size
from hansa.core.params import Layout, Params
from hansa.core.tensor import BFLOAT16, Dense, Tensor, is_half
from hansa.core.terms import Terms
from hansa.errors import MalformedMessage, MessageError, OversizedMessage, UnknownMessage

pytestmark = pytest.mark.essential


class Sample(Message, frozen=True):
    tag = "vector.sample/1"
    discloses = "nothing"

    count: int
    rate: float
    label: str
    values: Tensor


class Pair(Message, frozen=True):
    tag = "vector.pair/1"
    discloses = "nothing"

    first: Tensor
    second: Tensor


class Model(Message, frozen=True):
    tag = "vector.model/1"
    discloses = "nothing"

    params: Params


class Nest(Message, frozen=True):
    tag = "vector.nest/1"
    discloses = "nothing"

    child: Nest | None


class Everything(Message, frozen=True):
    tag = "vector.everything/1"
    discloses = "nothing"

    flag: bool
    count: int
    rate: float
    label: str
    raw: bytes
    maybe: float | None
    numbers: list[int]
    pairs: list[tuple[str, float]]
    scores: dict[str, float]
    tensors: dict[str, Tensor]
    params: Params | None = None
    more: dict[str, list[Tensor]] = {}


KINDS: tuple[type[Message], ...] = (Sample, Pair, Model, Nest, Everything)
ERRORS = {"malformed": MalformedMessage, "unknown": UnknownMessage, "oversized": OversizedMessage}
VECTORS: list[dict[str, Any]] = json.loads((Path(__file__).parent / "vectors" / "message.json").read_text())
GOOD = [vector for vector in VECTORS if vector["expect"] == "ok"]
BAD = [vector for vector in VECTORS if vector["expect"] != "ok"]


def parametrize_vectors(vectors: list[dict[str, Any]]) -> Any:
    return pytest.mark.parametrize("vector", vectors, ids=lambda vector: str(vector["name"]))


def plain(value: Any) -> Any:
    if isinstance(value, Tensor):
        return {"dtype": str(value.dtype), "shape": list(value.shape), "items": value.array.ravel().tolist()}
    if isinstance(value, Params):
        return {name: part.tolist() for name, part in value.tensors().items()}
    return value


@parametrize_vectors(GOOD)
def test_golden_frame_decodes(vector: dict[str, Any]) -> None:
    frame = bytes.fromhex(vector["hex"])
    message = decode(frame, KINDS)
    assert {name: plain(getattr(message, name)) for name in message.__struct_fields__} == vector["fields"]


@parametrize_vectors([vector for vector in GOOD if vector["name"] != "a whole number among floats"])
def test_golden_frame_round_trips(vector: dict[str, Any]) -> None:
    frame = bytes.fromhex(vector["hex"])
    assert encode(decode(frame, KINDS)) == frame


def test_sample_encodes_to_golden_frame() -> None:
    values = Tensor(np.array([[1, -2], [0.5, 0]], np.float32))
    assert encode(Sample(3, 0.25, "ab", values)).hex() == GOOD[0]["hex"]


@parametrize_vectors(BAD)
def test_invalid_frame_raises_expected_error(vector: dict[str, Any]) -> None:
    with pytest.raises(ERRORS[vector["expect"]]):
        decode(bytes.fromhex(vector["hex"]), KINDS)


def test_bad_frames_outnumber_good_ones() -> None:
    assert len(BAD) > 10 * len(GOOD)
    assert len({vector["hex"] for vector in VECTORS}) == len({vector["name"] for vector in VECTORS}) == len(VECTORS)


@parametrize_vectors(GOOD)
def test_truncated_frame_is_malformed(vector: dict[str, Any]) -> None:
    frame = bytes.fromhex(vector["hex"])
    for end in range(len(frame)):
        with pytest.raises(MalformedMessage):
            decode(frame[:end], KINDS)


def test_parts_are_zero_copy() -> None:
    values = np.arange(6, dtype=np.float32)
    decoded = parts(Sample(1, 0.5, "a", Tensor(values)))
    assert b"".join(decoded) == encode(Sample(1, 0.5, "a", Tensor(values)))
    assert sum(map(len, decoded)) % 16 == 0
    (view,) = (part for part in decoded if isinstance(part, memoryview))
    assert np.shares_memory(np.frombuffer(view, np.float32), values)


def test_only_listed_message_types_are_accepted() -> None:
    frame = encode(Nest(None))
    with pytest.raises(UnknownMessage, match=r"vector\.nest/1"):
        decode(frame, [Sample, Model])
    with pytest.raises(UnknownMessage):
        decode(frame, [])


def test_only_locally_stored_frames_may_omit_new_fields() -> None:
    class Before(Message, frozen=True):
        tag = "test.grown/1"
        discloses = "a number"
        count: int

    class Now(Message, frozen=True):
        tag = "test.grown/1"
        discloses = "a number and a note"
        count: int
        note: str = ""

    stored_frame = encode(Before(3))
    assert decode(stored_frame, Now, own=True) == Now(3)
    with pytest.raises(MalformedMessage, match="not canonical"):
        decode(stored_frame, Now)


class Offered(Message, frozen=True):
    tag = "test.offered/1"
    discloses = "a run's terms"
    terms: Terms


def replace_in_body(frame, old, new):
    body_start = 20 + frame[5]
    body = frame[body_start:][: int.from_bytes(frame[8:12], "little")]
    assert body.count(old) == 1
    body = body.replace(old, new)
    head = frame[:8] + len(body).to_bytes(4, "little") + frame[12:body_start] + body
    return head + bytes(-len(head) % 16)


@pytest.mark.parametrize("timeout", [600, 600.0])
@pytest.mark.parametrize("header", [b"\x8c", b"\xde\x00\x0c"])
def test_small_map_may_have_either_header(header, timeout):
    frame = replace_in_body(encode(Offered(Terms(2, timeout))), b"\xa5terms\x8c", b"\xa5terms" + header)
    assert decode(frame, Offered) == Offered(Terms(2, 600.0))


@pytest.mark.parametrize(
    "start",
    [
        b"\xdf\x00\x00\x00\x0c\xa6rounds\x02",
        b"\xde\x00\x0c\xa6rounds\xcc\x02",
        b"\xde\x00\x0c\xd9\x06rounds\x02",
        b"\xde\x00\x0d\xa6rounds\x02\xa6rounds\x02",
    ],
    ids=["map 32", "long number", "long key", "duplicate key"],
)
def test_long_map_header_excuses_nothing_else(start):
    frame = replace_in_body(encode(Offered(Terms(2, 600))), b"\x8c\xa6rounds\x02", start)
    with pytest.raises(MalformedMessage, match="not canonical"):
        decode(frame, Offered)


def test_oversized_frame_is_rejected_before_parsing() -> None:
    frame = encode(Nest(None))
    assert decode(frame, Nest, max_bytes=len(frame)) == Nest(None)
    with pytest.raises(OversizedMessage, match=f"{len(frame)} bytes"):
        decode(frame, Nest, max_bytes=len(frame) - 1)
    with pytest.raises(OversizedMessage):
        decode(b"x" * 100, Nest, max_bytes=99)


def header(tag: bytes, body: int, tensors: int) -> bytes:
    return b"HNSA" + bytes([1, len(tag), 0, 0]) + body.to_bytes(4, "little") + tensors.to_bytes(8, "little") + tag


def make_frame(tag: bytes, body: bytes) -> bytes:
    head = header(tag, len(body), 0) + body
    return head + bytes(-len(head) % 16)


def test_oversized_body_is_rejected_by_encoder_and_decoder() -> None:
    with pytest.raises(OversizedMessage):
        decode(header(b"vector.nest/1", MAX_BODY + 1, 0) + bytes(64), Nest)
    with pytest.raises(OversizedMessage, match="Everything"):
        encode(Everything(True, 0, 0.0, "", bytes(MAX_BODY), None, [], [], {}, {}))


@pytest.mark.parametrize(
    "size", [b"\xdd\xff\xff\xff\xff", b"\xdd\x10\x00\x00\x00", b"\xdf\x10\x00\x00\x00", b"\xc6\xff\xff\xff\xff"]
)
@pytest.mark.parametrize("field", ["numbers", "pairs", "scores", "raw", "label", "tensors"])
def test_declared_size_does_not_allocate(size: bytes, field: str) -> None:
    frame = make_frame(b"vector.everything/1", b"\x81" + bytes([0xA0 | len(field)]) + field.encode() + size)
    tracemalloc.start()
    try:
        with pytest.raises(MalformedMessage):
            decode(frame, Everything)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_declared_tensor_shape_does_not_allocate() -> None:
    frame = encode(Sample(3, 0.25, "ab", Tensor(np.zeros((2, 2), np.float32))))
    giant = frame.replace((2).to_bytes(8, "little"), (1 << 20).to_bytes(8, "little"))
    assert giant != frame
    tracemalloc.start()
    try:
        with pytest.raises(MalformedMessage):
            decode(giant, Sample)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


TOO_DEEP = 50_000
"""Beyond the C recursion limit, which is 1,000 in Python 3.11 and about 10,000 in later versions."""


@pytest.mark.parametrize("bomb", [b"\x91", b"\x81\xa5child", b"\x81\x01", b"\x81\xa4more\x91"])
@pytest.mark.parametrize("kind", [Nest, Everything])
def test_depth_is_bounded(bomb: bytes, kind: type[Message]) -> None:
    for depth in (TOO_DEEP, 1_000_000):
        with pytest.raises(MalformedMessage):
            decode(make_frame(kind.tag.encode(), bomb * depth + b"\xc0"), [kind])


def test_encode_rejects_unsupported_values() -> None:
    deep: Any = None
    for _ in range(TOO_DEEP):
        deep = Nest(deep)
    with pytest.raises(MalformedMessage):
        encode(deep)
    # Free the chain iteratively; the interpreter would recurse.
    while deep is not None:
        deep = deep.child

    class Untagged(Message, frozen=True):
        discloses = "nothing"

    class Foreign(Message, frozen=True):
        tag = "vector.größe/1"
        discloses = "nothing"

    for message in (Untagged(), Foreign()):
        with pytest.raises(MalformedMessage, match="tag"):
            encode(message)
    for wrong in (
        object(),
        1j,
        np.complex128(1),
        np.zeros(3),
        np.longdouble(1),
        np.datetime64(0, "s"),
        1 << 64,
        "\ud800",
    ):
        with pytest.raises(MalformedMessage):
            encode(Sample(wrong, 0.0, "", Tensor(np.zeros(1))))  # type: ignore[arg-type]
    for array in (np.zeros(2, complex), np.array(["a"]), np.array([None]), np.zeros(1, "M8[s]"), np.zeros((1,) * 9)):
        with pytest.raises(MalformedMessage):
            encode(Pair(Tensor(array), Tensor(array)))


def test_numpy_scalars_encode_as_numbers() -> None:
    message = Everything(
        np.bool_(True), np.int32(3), np.float32(0.5), "", b"", np.float64(2.5), [np.uint8(7)], [("a", np.float64(1.5))],  # type: ignore[arg-type, list-item]
        {"loss": np.float64(0.125)}, {},
    )  # fmt: skip
    decoded = decode(encode(message), Everything)
    assert (decoded.flag, decoded.count, decoded.rate, decoded.maybe, decoded.numbers) == (True, 3, 0.5, 2.5, [7])
    assert decoded.pairs == [("a", 1.5)] and decoded.scores == {"loss": 0.125}
    assert wire_size(message) == len(encode(message))


def test_wire_size_rejects_unsupported_values() -> None:
    with pytest.raises(MalformedMessage):
        wire_size(Sample(3, 0.0, np.zeros(4), Tensor(np.zeros(1))))  # type: ignore[arg-type]


names = st.text(max_size=8)
floats = st.floats(allow_nan=False)
ints = st.integers(-(1 << 63), (1 << 64) - 1)
dtypes = st.sampled_from(
    [b + c for c in ("f4", "f8", "f2", "i2", "i4", "i8", "u2", "u4", "u8") for b in "<>"]
    + ["i1", "u1", "?", "bfloat16"]
)


@st.composite
def tensors(draw: st.DrawFn) -> Tensor:
    name = draw(dtypes)
    dtype = np.dtype("f4" if name == "bfloat16" else name)
    shape = draw(arrays_of.array_shapes(min_dims=0, max_dims=8, min_side=0, max_side=3))
    array = draw(arrays_of.arrays(dtype, shape, elements={"allow_nan": False} if dtype.kind == "f" else None))
    if array.ndim and draw(st.booleans()):
        array = array[tuple(slice(None, None, draw(st.sampled_from([1, -1, 2]))) for _ in array.shape)].T
    return Tensor(array).cast(BFLOAT16) if name == "bfloat16" else Tensor(array)


@st.composite
def models(draw: st.DrawFn) -> Params:
    shapes = draw(st.lists(st.lists(st.integers(0, 3), max_size=3).map(tuple), max_size=3))
    parts = [f"{draw(names)}{index}" for index in range(len(shapes))]
    dtype = draw(st.sampled_from(["float32", "float64", "float16", "bfloat16"]))
    buffers = frozenset(parts[draw(st.integers(0, len(parts))) :])
    layout = Layout(tuple(parts), tuple(shapes), dtype, buffers, draw(st.binary(max_size=9)))
    storage_dtype = "float64" if dtype == "float64" else "float32"
    params = Params(np.zeros(layout.size, storage_dtype), layout)
    return params.replaced(draw(arrays_of.arrays(storage_dtype, layout.size, elements={"allow_nan": False})))


messages = st.builds(
    Everything,
    st.booleans(), ints, floats, names, st.binary(max_size=20), st.none() | floats, st.lists(ints, max_size=3),
    st.lists(st.tuples(names, floats), max_size=3), st.dictionaries(names, floats | st.integers(-100, 100), max_size=3),
    st.dictionaries(names, tensors(), max_size=3), st.none() | models(), st.dictionaries(names, st.lists(tensors(), max_size=2), max_size=2),
)  # fmt: skip


def messages_equal(first: Everything, other: Everything) -> bool:
    """Return whether two messages are equal, comparing models by value."""
    if (first.params is None) != (other.params is None):
        return False
    if first.params is not None and other.params is not None and first.params.layout != other.params.layout:
        return False
    if (
        first.params is not None
        and other.params is not None
        and not np.array_equal(first.params.flat, other.params.flat)
    ):
        return False
    fields = [name for name in first.__struct_fields__ if name != "params"]
    return all(getattr(first, name) == getattr(other, name) for name in fields)


def test_rejects_buffers_before_trainable_tensors() -> None:
    layout = Layout(("w", "mean"), ((2,), (1,)), buffers=frozenset({"mean"}))
    object.__setattr__(layout, "buffers", frozenset({"w"}))
    with pytest.raises(MalformedMessage, match="must follow the trained"):
        decode(encode(Model(Params(np.zeros(3, np.float32), layout))), Model)


@given(messages)
def test_decoding_inverts_encoding(message: Everything) -> None:
    frame = encode(message)
    decoded = decode(frame, Everything)
    assert messages_equal(decoded, message)
    assert len(frame) == wire_size(message)
    assert wire_size(decoded) <= len(encode(decoded))


@given(messages)
def test_tensors_are_read_only_views_into_the_frame(message: Everything) -> None:
    frame = bytearray(encode(message))
    decoded = decode(frame, Everything)
    tensors = [*decoded.tensors.values()] + ([decoded.params.tensor] if decoded.params is not None else [])
    buffer = np.frombuffer(frame, np.uint8)
    for tensor in tensors:
        array = tensor.array
        assert array.size == 0 or not array.flags.writeable
        if array.size and not is_half(tensor.dtype):
            assert np.shares_memory(array, buffer) and (array.ctypes.data - buffer.ctypes.data) % 16 == 0


@given(messages, st.data())
def test_encoding_ignores_dict_order(message: Everything, data: st.DataObject) -> None:
    shuffled = dict(data.draw(st.permutations(list(message.scores.items()))))
    other = structs.replace(message, scores=shuffled)
    assert encode(other) == encode(message)


@given(st.integers(1, 4), st.data())
def test_lazy_row_encodes_as_its_values(count: int, data: st.DataObject) -> None:
    matrix = data.draw(arrays_of.arrays(np.float32, (count, 3), elements=st.floats(-100, 100, width=32)))
    row = Tensor(
        None, Dense(matrix), data.draw(st.integers(0, count - 1)), data.draw(st.sampled_from([1.0, 0.5, -2.0]))
    )
    message = Pair(row, Tensor(np.zeros(0)))
    assert wire_size(message) == len(encode(message))
    np.testing.assert_array_equal(decode(encode(message), Pair).first.array, matrix[row.index] * np.float32(row.scale))


def test_special_floats_keep_their_bits() -> None:
    values = np.array([np.nan, np.inf, -np.inf, -0.0, 5e-324])
    decoded = decode(encode(Sample(0, math.nan, "", Tensor(values))), Sample)
    assert math.isnan(decoded.rate) and decoded.values.array.tobytes() == values.tobytes()


def assert_rejected_or_round_trips(frame: bytes) -> None:
    """Assert that a frame either raises MessageError or decodes to a message that round-trips."""
    try:
        message = decode(frame, KINDS)
    except MessageError:
        return
    reencoded = encode(message)
    # An integer in a float field is the only value with two encodings.
    assert reencoded == frame or encode(decode(reencoded, KINDS)) == reencoded
    assert len(decode(reencoded, KINDS).__struct_fields__) == len(message.__struct_fields__)


@st.composite
def mutants(draw: st.DrawFn) -> bytes:
    frame = bytearray(
        encode(draw(messages)) if draw(st.booleans()) else bytes.fromhex(draw(st.sampled_from(GOOD))["hex"])
    )
    for _ in range(draw(st.integers(1, 4))):
        index = draw(st.integers(0, len(frame) - 1))
        match draw(st.sampled_from(["flip", "set", "insert", "delete", "copy"])):
            case "flip":
                frame[index] ^= 1 << draw(st.integers(0, 7))
            case "set":
                frame[index] = draw(
                    st.sampled_from([0, 1, 0x7F, 0x80, 0x90, 0xA0, 0xC0, 0xC1, 0xC7, 0xCF, 0xDD, 0xDF, 0xFF])
                )
            case "insert":
                frame[index:index] = draw(st.binary(min_size=1, max_size=16))
            case "delete" if len(frame) > 17:
                del frame[index : index + draw(st.integers(1, 16))]
            case _:
                other = draw(st.integers(0, len(frame) - 1))
                frame[index : index + 8] = frame[other : other + 8]
        if not frame:
            break
    return bytes(frame)


@st.composite
def bodies(draw: st.DrawFn) -> bytes:
    """Generate an arbitrary body with a valid header, so that fuzzing reaches the body parser."""
    kind = draw(st.sampled_from(KINDS))
    return make_frame(kind.tag.encode(), draw(st.binary(max_size=60)))


fuzz = st.one_of(st.binary(max_size=100), mutants(), bodies())


@given(fuzz)
def test_fuzz_decoder(frame: bytes) -> None:
    assert_rejected_or_round_trips(frame)


@pytest.mark.slow
@given(fuzz)
@settings(max_examples=2_000)
def test_fuzz_decoder_extended(frame: bytes) -> None:
    assert_rejected_or_round_trips(frame)


def test_golden_frames_are_not_malleable() -> None:
    """Every bit flip is rejected or decodes to a different message, so the encoding is not malleable."""
    for vector in GOOD:
        frame = bytes.fromhex(vector["hex"])
        for index in range(len(frame)):
            for bit in range(8):
                other = bytearray(frame)
                other[index] ^= 1 << bit
                try:
                    message = decode(bytes(other), KINDS)
                except MessageError:
                    continue
                assert encode(message) != frame


def message_classes() -> list[type[Message]]:
    source = Path(hansa.__file__).parents[1]
    for path in source.glob("hansa/**/*.py"):
        # Importing the adapters of all ML libraries would take ten seconds.
        if not re.search(r"\b(Message|tag|discloses)\b", path.read_text(encoding="utf-8")):
            continue

        name = ".".join(path.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
        try:
            importlib.import_module(name)
        except ModuleNotFoundError as error:
            # A missing optional dependency is fine; a missing Hansa module is not.
            if error.name is None or error.name.startswith("hansa"):
                raise

    def subclasses(kind: type[Message]) -> list[type[Message]]:
        return [k for child in kind.__subclasses__() for k in (child, *subclasses(child))]

    return [kind for kind in subclasses(Message) if kind.__module__.startswith("hansa.") and not kind.__subclasses__()]


def test_every_message_has_unique_tag_and_disclosure() -> None:
    kinds = message_classes()
    assert len(kinds) >= 10
    tags: dict[str, type[Message]] = {}
    for kind in kinds:
        name, slash, version = kind.tag.partition("/")
        assert slash and version.isdigit() and int(version) >= 1, kind
        assert name == name.lower() and name.isascii() and " " not in name, kind
        assert kind.tag not in tags, (kind, tags.get(kind.tag))
        assert len(kind.discloses.split()) >= 2, kind
        tags[kind.tag] = kind
