"""Messages between parties, and their wire format.

A message class is a frozen struct with a versioned ``tag`` and a ``discloses`` string, which states what the receiver
learns. A frame is::

    offset  size  content
    0       4     "HNSA"
    4       1     format version, 1
    5       1     length of the tag, T
    6       2     zero
    8       4     length of the body, B, little-endian
    12      8     length of the tensor section, little-endian
    20      T     the tag, ASCII
    20+T    B     the fields, a MessagePack map; each tensor is an extension of type 1 (see below)
    ...           zeros up to a multiple of 16 from the start of the frame
    ...           the tensors' bytes in order of appearance, little-endian, C order, each padded to a multiple of 16

A tensor's extension holds: dtype code (1 byte), number of dimensions (1 byte), each dimension (8 bytes), and its offset
in the tensor section (8 bytes). The encoding is canonical: the body is minimal MessagePack, with struct fields in
declaration order and other maps sorted by key, so frames can be compared, hashed and signed. There are two exceptions. An
integral value in a float field is sent as the int or the float that the sender stored. A map with fewer than 16 entries
may have the header "map 16", because msgspec chooses a struct's header before it omits unset fields.

:func:`wire_size` computes a frame's length for the simulator without building the frame. It repeats the arithmetic of
:func:`parts`, so the two must change together. :func:`tag_in`, :func:`fields_of` and :func:`open_fields` read a frame
without knowing its class, and check less than :func:`decode`.

*Guarantees of decoding*: the receiver lists the classes that it accepts, and any other tag is rejected. Sizes are
checked before memory is allocated. Tensors are read-only views into the frame, except 16-bit floats, which are widened.
Any invalid input raises a :class:`MessageError`.
"""

from __future__ import annotations

import math
import struct
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, ClassVar, Final, Literal, TypeAlias, overload

import msgspec
import numpy as np

from hansa.core.lazy_vectors import iterate_stored
from hansa.core.params import Layout, Params
from hansa.core.tensor import BFLOAT16, Tensor, dtype_of
from hansa.errors import MalformedMessage, MessageError, OversizedMessage, UnknownMessage

MAX_FRAME: Final = 1 << 33
"""The default frame size limit of :func:`decode`: 8 GiB."""
MAX_BODY: Final = 1 << 26
"""The size limit of a frame's body, excluding tensors: 64 MiB."""

_HEADER: Final = struct.Struct("<4sBBHIQ")
"""The magic, the version, the tag's length, two zero bytes, the body's length and the tensor section's length."""
_HEADER_SIZE: Final = _HEADER.size
_MAGIC: Final = b"HNSA"
_VERSION: Final = 1
_TAG_LENGTH_OFFSET: Final = 5
_ALIGN: Final = 16

_MAP_16: Final = b"\xde"
_MIN_LONG_MAP: Final = 16
"""The first byte of MessagePack's "map 16" header, and the number of entries from which a map needs it."""
_OUTER_LEVEL: Final = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw] | list[msgspec.Raw] | int | float)
"""Decodes a map, an array or a number, and leaves the items of the first two encoded."""

_TENSOR_EXTENSION: Final = 1
_EXTENSION_FIXED_BYTES: Final = 10
"""The bytes of a tensor's extension besides its dimensions: the dtype code, the number of dimensions and the offset."""
_DIMENSION_BYTES: Final = 8
_MAX_DIMENSIONS: Final = 8
_MAX_ELEMENTS: Final = 1 << 48
_DTYPES: Final[dict[int, np.dtype[Any]]] = {
    1: np.dtype("<f4"),
    2: np.dtype("<f8"),
    3: np.dtype("<f2"),
    4: np.dtype("i1"),
    5: np.dtype("<i2"),
    6: np.dtype("<i4"),
    7: np.dtype("<i8"),
    8: np.dtype("u1"),
    9: np.dtype("<u2"),
    10: np.dtype("<u4"),
    11: np.dtype("<u8"),
    12: np.dtype("?"),
    13: BFLOAT16,
}
_CODES: Final = {dtype: code for code, dtype in _DTYPES.items()}

ContentKind: TypeAlias = Literal["data", "test metrics", "overlap", "sizes", "control"]
"""What a message holds: a party's test metrics, the IDs that the parties share, only counts of rows or columns, only
keys and signals, or any other data."""
CONTROL: Final = "control signals and any keys"
"""The plain contents of a message that holds nothing about a party's data."""
SummandForm: TypeAlias = Literal["readable", "masked"]
"""How an aggregation's message carries a party's summands: for its receiver to read, or only as a part of a secure sum."""


class Message(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The base class of all messages.

    A subclass sets ``tag`` (``"name/version"``, unique in Hansa) and ``discloses``. Fields may be bool, int, float,
    str, bytes, :class:`~hansa.core.tensor.Tensor`, :class:`~hansa.core.params.Params` or other structs, and optionals,
    lists, tuples or string-keyed dicts of these. NumPy scalars are encoded as Python numbers.

    A node's owner reads a list of what leaves the site, which is built from these declarations. It has ``plain_contents``
    if the class sets them, in a few words from the sender's side, and otherwise ``discloses``. An aggregation's message
    cannot know what it carries, so it sets ``summand_form``, and the list has the receiving role's ``summands``.

    The encoding of a released tag is frozen, so a message whose fields change gets a new tag.
    """

    tag: ClassVar[str] = ""
    discloses: ClassVar[str] = ""
    content_kind: ClassVar[ContentKind] = "data"
    plain_contents: ClassVar[tuple[str, ...]] = ()
    summand_form: ClassVar[SummandForm | None] = None


Frame: TypeAlias = bytes | bytearray | memoryview


def encode(message: Message) -> bytes:
    """Encode ``message`` as a frame. Equal content gives equal bytes.

    Raises:
        MalformedMessage: the class has no tag, or a value cannot be encoded.

    >>> class Ping(Message, frozen=True):
    ...     tag = "doc.ping/1"
    ...     discloses = "nothing"
    ...     count: int
    >>> decode(encode(Ping(3)), Ping)
    Ping(count=3)
    """
    return b"".join(parts(message))


def parts(message: Message) -> list[bytes | memoryview]:
    """Return the chunks that :func:`encode` concatenates: the header and body, then the tensors, zero-copy if possible.

    Use it to write a large message without copying. The views stay valid as long as the message exists.

    Raises:
        MalformedMessage: as :func:`encode` does.
    """
    head, tensors, _ = _encode_head(message)
    if not tensors:
        return [head]
    return list(_iterate_chunks(head, tensors))


def stream_parts(message: Message) -> tuple[int, Iterable[bytes | memoryview]]:
    """Return the length of a message's frame, and its :func:`parts`. A streamed tensor is computed while they are read.

    Raises:
        MalformedMessage: as :func:`encode` does.
    """
    head, tensors, section_length = _encode_head(message)
    return len(head) + section_length, _iterate_chunks(head, tensors) if tensors else [head]


def _encode_head(message: Message) -> tuple[bytes, list[Tensor], int]:
    """Return a frame up to its tensor section, the tensors of that section, and its length."""
    tag = _encode_tag(type(message))
    tensors: list[Tensor] = []
    section_length = 0

    def encode_custom(value: Any) -> Any:
        nonlocal section_length
        if isinstance(value, Params):
            return _to_wire_params(value)
        if not isinstance(value, Tensor):
            return _to_python_number(value)

        # The body only describes the tensor. Its bytes follow in the tensor section.
        offset = section_length
        section_length += _align(value.nbytes)
        tensors.append(value)
        return _make_extension(value, offset)

    try:
        body = _encode_body(message, encode_custom)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise MalformedMessage(f"cannot encode {type(message).__name__}: {error}") from None
    if len(body) > MAX_BODY:
        raise OversizedMessage(f"{type(message).__name__}: a body of {len(body)} bytes; at most {MAX_BODY} can be sent")

    head = _HEADER.pack(_MAGIC, _VERSION, len(tag), 0, len(body), section_length) + tag + body
    return head + bytes(_align(len(head)) - len(head)), tensors, section_length


def _iterate_chunks(head: bytes, tensors: Iterable[Tensor]) -> Iterator[bytes | memoryview]:
    """Yield the head of a frame, and then the bytes of each tensor with their padding."""
    yield head

    for tensor in tensors:
        nbytes = 0
        for array in iterate_stored(tensor):
            if array.size:
                nbytes += array.nbytes
                yield array.data.cast("B")

        padding = _align(nbytes) - nbytes
        if padding:
            yield bytes(padding)


@overload
def decode[M: Message](frame: Frame, kinds: type[M], max_bytes: int = MAX_FRAME, own: bool = False) -> M: ...
@overload
def decode(frame: Frame, kinds: Iterable[type[Message]], max_bytes: int = MAX_FRAME, own: bool = False) -> Message: ...
def decode(
    frame: Frame, kinds: type[Message] | Iterable[type[Message]], max_bytes: int = MAX_FRAME, own: bool = False
) -> Message:
    """Decode ``frame`` as a message of one of ``kinds``.

    Args:
        frame: one complete frame. The result's tensors are read-only views into it.
        kinds: the message class or classes to accept.
        max_bytes: the frame size limit.
        own: whether this machine stored the frame itself. This skips the check for
            canonical form, so that fields added since take their defaults.

    Raises:
        OversizedMessage: the frame, its body or a tensor exceeds its limit.
        UnknownMessage: the tag matches none of ``kinds``.
        MalformedMessage: the frame differs in any other way from what :func:`encode` produces.
    """
    view = memoryview(frame).cast("B").toreadonly()
    if len(view) > max_bytes:
        raise OversizedMessage(f"a frame of {len(view)} bytes; at most {max_bytes} are accepted here")
    if len(view) < _HEADER.size:
        raise MalformedMessage(f"a frame of {len(view)} bytes is shorter than its header")

    # Validate the header, and then the lengths that it states, before any part of the frame is parsed.
    magic, version, tag_length, zero, body_length, tensor_length = _HEADER.unpack_from(view)
    if magic == _MAGIC and version > _VERSION:
        raise MalformedMessage(f"not a Hansa frame of version 1: version {version} was written by a newer Hansa")
    if magic != _MAGIC or version != _VERSION or zero != 0:
        raise MalformedMessage("not a Hansa frame of version 1")
    if body_length > MAX_BODY:
        raise OversizedMessage(f"a body of {body_length} bytes; at most {MAX_BODY} are accepted")

    body_start = _HEADER.size + tag_length
    body_end = body_start + body_length
    tensor_start = _align(body_end)
    if len(view) != tensor_start + tensor_length or any(view[body_end:tensor_start]):
        raise MalformedMessage(
            f"frame length mismatch or non-zero padding: header says {tensor_start + tensor_length} bytes, got {len(view)}"
        )

    accepted = (kinds,) if isinstance(kinds, type) else tuple(kinds)
    tag = bytes(view[_HEADER.size : body_start])
    kind = _index_by_tag(accepted).get(tag)
    if kind is None or not tag:
        raise UnknownMessage(f"a message tagged {tag.decode('ascii', 'replace')[:80]!r} is not accepted here")

    # The decoder calls the reader for each tensor that the body describes, in the order of the tensor section.
    reader = _TensorReader(view[tensor_start:])
    body = view[body_start:body_end]
    try:
        message = msgspec.msgpack.Decoder(kind, ext_hook=reader.read, dec_hook=_decode_custom).decode(body)
        reader.finish()
        if not own:  # a stored frame may lack newer fields, and would fail this check
            _check_canonical(body, message)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, OverflowError, TypeError, ValueError) as error:
        raise MalformedMessage(f"{kind.tag}: {error}") from None

    return message


def fields_of(frame: Frame) -> dict[str, Any]:
    """Return the raw fields of a frame of any class, without decoding its tensors.

    Raises:
        MalformedMessage: the input is not a frame.
    """
    view = memoryview(frame).cast("B")
    try:
        body_start, body_end = _locate_body(view)
        fields = msgspec.msgpack.decode(view[body_start:body_end])
    except (struct.error, msgspec.DecodeError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise MalformedMessage(f"not a Hansa frame: {error}") from None

    return fields if isinstance(fields, dict) else {}


def tag_in(frame: Frame) -> str:
    """Return the tag of a frame of any class.

    Raises:
        MalformedMessage: the input is not a frame.
    """
    view = memoryview(frame).cast("B")
    if len(view) < _HEADER.size or bytes(view[:4]) != _MAGIC:
        raise MalformedMessage("not a Hansa frame of version 1")

    tag_end = _HEADER.size + view[_TAG_LENGTH_OFFSET]
    return bytes(view[_HEADER.size : tag_end]).decode("ascii", "replace")


def open_fields(frame: Frame) -> dict[str, Any]:
    """Return the fields of a frame with its tensors, for a migration; a ``Params`` stays a map of its wire fields."""
    view = memoryview(frame).cast("B").toreadonly()
    body_start, body_end = _locate_body(view)

    reader = _TensorReader(view[_align(body_end) :])
    fields = msgspec.msgpack.decode(view[body_start:body_end], type=dict[str, Any], ext_hook=reader.read)
    reader.finish()
    return fields


def from_fields[S: msgspec.Struct](fields: Mapping[str, Any], kind: type[S]) -> S:
    """Build a message, or a struct with some of its fields, from the result of :func:`open_fields`. Missing fields take their defaults."""
    return msgspec.convert(fields, kind, dec_hook=_decode_custom)


def _locate_body(frame: memoryview) -> tuple[int, int]:
    """Return where the body starts and ends according to the header, which is not validated."""
    _, _, tag_length, _, body_length, _ = _HEADER.unpack_from(frame)
    start = _HEADER.size + tag_length
    return start, start + body_length


def _check_canonical(body: memoryview, message: Message) -> None:
    """Reject a non-canonical encoding of ``message``: duplicate or unordered keys, or non-minimal forms."""
    section_length = 0

    # This is the hook of `parts`, except that a decoded message holds no NumPy scalars and its tensors are not collected.
    def encode_custom(value: Any) -> Any:
        nonlocal section_length
        if isinstance(value, Params):
            return _to_wire_params(value)

        offset = section_length
        section_length += _align(value.nbytes)
        return _make_extension(value, offset)

    # A memoryview compares byte by byte, which takes far longer than this copy.
    if not _are_equivalent(bytes(body), _encode_body(message, encode_custom)):
        raise MalformedMessage(f"{type(message).tag}: the body is not canonical MessagePack")


def _encode_body(message: Message, encode_custom: Callable[[Any], Any]) -> bytes:
    return msgspec.msgpack.Encoder(enc_hook=encode_custom, order="deterministic").encode(message)


def _are_equivalent(sent: bytes, expected: bytes) -> bool:
    """Return whether two MessagePack values differ at most by the two exceptions to the canonical encoding."""
    if sent == expected:
        return True

    try:
        sent_value = _OUTER_LEVEL.decode(sent)
        expected_value = _OUTER_LEVEL.decode(expected)
    except msgspec.ValidationError:  # any other value has a single encoding
        return False

    # Encoding the outer level again reveals a duplicate key, and a key, length or number in a longer form than it needs.
    minimal = msgspec.msgpack.encode(sent_value)
    is_short_map = isinstance(sent_value, dict) and len(sent_value) < _MIN_LONG_MAP
    has_long_header = is_short_map and sent == _MAP_16 + len(sent_value).to_bytes(2) + minimal[1:]
    if sent != minimal and not has_long_header:
        return False

    if isinstance(sent_value, dict) and isinstance(expected_value, dict):
        if list(sent_value) != list(expected_value):
            return False
        pairs = zip(sent_value.values(), expected_value.values(), strict=True)
    elif isinstance(sent_value, list) and isinstance(expected_value, list):
        if len(sent_value) != len(expected_value):
            return False
        pairs = zip(sent_value, expected_value, strict=True)
    else:
        return type(sent_value) is int and type(expected_value) is float and sent_value == expected_value

    return all(_are_equivalent(bytes(sent_item), bytes(expected_item)) for sent_item, expected_item in pairs)


@lru_cache(maxsize=256)
def _index_by_tag(kinds: tuple[type[Message], ...]) -> dict[bytes, type[Message]]:
    return {kind.tag.encode(): kind for kind in kinds}


@lru_cache(maxsize=1024)
def _encode_tag(kind: type[Message]) -> bytes:
    if not (kind.tag.isascii() and 0 < len(kind.tag) < 256):
        raise MalformedMessage(
            f"{kind.__name__} has no tag of 1 to 255 ASCII characters; set tag = 'name/1' on the class"
        )
    return kind.tag.encode("ascii")


def _to_python_number(value: Any) -> bool | int | float:
    """Return a NumPy scalar as a Python number."""
    if isinstance(value, np.bool_ | np.integer | np.floating):
        number: Any = value.item()
        if isinstance(number, bool | int | float):
            return number
    raise MalformedMessage(f"cannot encode a {type(value).__name__}")


class _TensorReader:
    """A sequential reader of the tensor section that rejects gaps, overlaps, wrong sizes and non-zero padding."""

    def __init__(self, section: memoryview) -> None:
        self.section = section
        self.offset = 0

    def read(self, extension_type: int, data: memoryview) -> Tensor:
        """Return the tensor that a MessagePack extension describes, which must be the next in the section."""
        extension = bytes(data)
        if extension_type != _TENSOR_EXTENSION or len(extension) < _EXTENSION_FIXED_BYTES:
            raise MalformedMessage("an extension that is not a tensor")

        dtype_code = extension[0]
        n_dimensions = extension[1]
        if n_dimensions > _MAX_DIMENSIONS or len(extension) != _EXTENSION_FIXED_BYTES + _DIMENSION_BYTES * n_dimensions:
            raise MalformedMessage("an extension that is not a tensor")

        dtype = _DTYPES.get(dtype_code)
        if dtype is None:
            raise MalformedMessage(f"a tensor of unknown dtype code {dtype_code}")

        _, _, *shape, start = _extension_format(n_dimensions).unpack(extension)
        count = math.prod(shape)
        nbytes = count * dtype.itemsize
        if math.prod(max(side, 1) for side in shape) >= _MAX_ELEMENTS:  # a dimension of 0 must not hide the others
            raise MalformedMessage("a tensor with an impossible dimension")
        if start != self.offset or start + nbytes > len(self.section):
            raise MalformedMessage(
                f"invalid tensor offset or size: {nbytes} bytes at {start}, expected at {self.offset}"
            )

        self.offset = start + _align(nbytes)
        if any(self.section[start + nbytes : self.offset]):
            raise MalformedMessage("a tensor whose padding is not zero")

        if not count:
            return Tensor(np.zeros(0, dtype).reshape(shape))

        array = np.frombuffer(self.section, dtype, count, start)
        if dtype.kind == "b" and array.view(np.uint8).max() > 1:
            raise MalformedMessage("a boolean tensor with a byte other than 0 or 1")
        return Tensor(array.reshape(shape))

    def finish(self) -> None:
        """Check that the body has described the whole section. Call it after the last :meth:`read`."""
        if self.offset != len(self.section):
            raise MalformedMessage("bytes after the last tensor")


def _decode_custom(expected: type, value: Any) -> Any:
    """Convert a decoded value to a field's type that MessagePack lacks: ``Tensor`` or ``Params``."""
    if expected in (Tensor, Params) and isinstance(value, expected):
        return value
    if expected is not Params:
        raise MalformedMessage(f"expected a {expected.__name__}")

    wire = msgspec.convert(value, _WireParams, dec_hook=_decode_custom)
    names = set(wire.names)
    if len(names) != len(wire.names) or not wire.buffers <= names:
        raise MalformedMessage("parameters with duplicate names or unknown buffers")

    has_negative_dimension = any(side < 0 for shape in wire.shapes for side in shape)
    if has_negative_dimension or len(wire.shapes) != len(wire.names):
        raise MalformedMessage("parameters whose shapes do not fit their names")
    if not all(map(names.issuperset, wire.groups.values())):
        raise MalformedMessage("parameters whose layer groups name unknown tensors")

    layout = Layout(
        wire.names,
        wire.shapes,
        wire.dtype,
        wire.buffers,
        wire.frozen,
        groups=wire.groups,
        scaling=wire.scaling,
        bends=wire.bends,
    )
    if wire.flat.shape != (layout.size,) or wire.flat.dtype != dtype_of(wire.dtype):
        raise MalformedMessage("parameters whose values do not fit their layout")
    return Params(wire.flat.array, layout)


class _WireParams(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The form in which :class:`Params` are sent: the flat vector, and the fields of its layout."""

    flat: Tensor
    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    dtype: Literal["float32", "float64", "float16", "bfloat16"]
    buffers: frozenset[str]
    frozen: bytes = b""
    groups: dict[str, tuple[str, ...]] = {}
    scaling: bytes = b""
    bends: tuple[int, ...] = ()


def _to_wire_params(params: Params) -> _WireParams:
    layout = params.layout
    dtype: Any = layout.dtype

    return _WireParams(
        flat=params.tensor,
        names=layout.names,
        shapes=layout.shapes,
        dtype=dtype,
        buffers=layout.buffers,
        frozen=layout.frozen,
        groups=dict(layout.groups),
        scaling=layout.scaling,
        bends=layout.bends,
    )


def _make_extension(tensor: Tensor, offset: int) -> msgspec.msgpack.Ext:
    """Describe a tensor whose bytes start at ``offset`` in the tensor section."""
    dtype = tensor.dtype
    little_endian = dtype.newbyteorder("<") if dtype.byteorder == ">" else dtype
    dtype_code = _CODES.get(little_endian)
    if dtype_code is None:
        raise MalformedMessage(f"cannot encode a tensor of dtype {dtype}")

    shape = tensor.shape
    if len(shape) > _MAX_DIMENSIONS:
        raise MalformedMessage(f"cannot encode a tensor of {len(shape)} dimensions; the limit is {_MAX_DIMENSIONS}")

    extension = _extension_format(len(shape)).pack(dtype_code, len(shape), *shape, offset)
    return msgspec.msgpack.Ext(_TENSOR_EXTENSION, extension)


@lru_cache(maxsize=_MAX_DIMENSIONS + 1)
def _extension_format(dimensions: int) -> struct.Struct:
    """Return the format of a tensor's extension: the dtype code, the number of dimensions, each one, and the offset."""
    return struct.Struct(f"<BB{dimensions}QQ")


def _align(size: int) -> int:
    """Round ``size`` up to a multiple of 16."""
    return -(-size // _ALIGN) * _ALIGN


# Measuring frames without building them.


def wire_size(message: Message) -> int:
    """Return ``len(encode(message))`` without materializing any tensor."""
    try:
        sizer: _Sizer = _thread_state.sizer
    except AttributeError:
        sizer = _Sizer()
        _thread_state.sizer = sizer

    sizer.tensor_bytes = 0
    body = sizer.encoder.encode(message)
    head_bytes = _HEADER_SIZE + len(type(message).tag) + len(body)

    # The simulator measures every message, so the functions that measure repeat the formula of _align instead of calling it.
    return -(-head_bytes // _ALIGN) * _ALIGN + sizer.tensor_bytes


def list_wire_sizes(messages: Sequence[Message]) -> list[int]:
    """Return the :func:`wire_size` of each message.

    A vectorized simulation sends many messages of one class, whose only tensor is a row of one shared batch; see
    :class:`~hansa.core.tensor.Tensor`. These tensors all have the same size, so such messages are measured without a
    call of Python code for each. Any other messages are measured one by one.
    """
    body_lengths, tensors = _measure_single_tensor_bodies(messages)
    has_one_tensor_each = len(body_lengths) == len(messages)
    has_one_class = len(set(map(type, messages))) == 1
    if not (has_one_tensor_each and has_one_class and _are_rows_of_one_batch(tensors)):
        return list(map(wire_size, messages))

    # In a real body, the extension of a tensor of one dimension takes the place of the nil.
    extension_bytes = len(msgspec.msgpack.encode(_PLACEHOLDERS[1])) - _NIL_BYTES
    other_head_bytes = _HEADER_SIZE + len(messages[0].tag) + extension_bytes
    tensor_bytes = _align(tensors[0].nbytes)
    return [-(-(other_head_bytes + length) // _ALIGN) * _ALIGN + tensor_bytes for length in body_lengths]


def _measure_single_tensor_bodies(messages: Sequence[Message]) -> tuple[list[int], list[Any]]:
    """Encode each message's body with a nil in place of each value that MessagePack lacks, usually a tensor.

    Returns:
        The bodies' lengths, and the replaced values. There is a length for every message only if each has exactly one
        such value.
    """
    # As the encoder's hook, `append` collects the value and returns None, and it runs no Python code.
    values: list[Any] = []
    encode_body = msgspec.msgpack.Encoder(enc_hook=values.append).encode

    # The map is lazy, so after n bodies `values` holds the values of exactly the first n messages.
    bodies = enumerate(map(encode_body, messages), start=1)
    body_lengths = [len(body) for n_encoded, body in bodies if len(values) == n_encoded]
    return body_lengths, values


def _are_rows_of_one_batch(values: Sequence[Any]) -> bool:
    """Return whether the values are all tensors of one dtype that refer to rows of the same batch."""
    if set(map(type, values)) != {Tensor}:
        return False

    rows = values[0].rows
    dtype = values[0].dtype
    if rows is None:
        return False
    others = [value for value in values if value.rows is not rows or value.dtype is not dtype]
    return not others


class _Sizer:
    """The encoder of :func:`wire_size`, which writes a placeholder for each tensor and adds its size to ``tensor_bytes``.

    Each thread reuses one instance, so the caller must reset ``tensor_bytes`` before it encodes a message.
    """

    __slots__ = ("_form", "_layout", "_params_body", "_params_bytes", "encoder", "tensor_bytes")

    def __init__(self) -> None:
        self.tensor_bytes = 0
        self.encoder = msgspec.msgpack.Encoder(enc_hook=self._encode_custom)

        # The last model's layout and its buffer's shape and dtype, which determine the lengths of its fields and values.
        self._layout: Layout | None = None
        self._form: object = None
        self._params_body = msgspec.Raw()
        self._params_bytes = 0

    def _encode_params(self, params: Params) -> msgspec.Raw:
        """Return a model's encoded fields. They are cached, because a server may send each client a task of its own."""
        form = (params.flat.shape, params.flat.dtype)
        if params.layout is not self._layout or form != self._form:
            sizer = _Sizer()
            self._params_body = msgspec.Raw(sizer.encoder.encode(_to_wire_params(params)))
            self._params_bytes = sizer.tensor_bytes
            self._layout = params.layout
            self._form = form

        self.tensor_bytes += self._params_bytes
        return self._params_body

    def _encode_custom(self, value: Any) -> Any:
        if not isinstance(value, Tensor):
            return self._encode_params(value) if isinstance(value, Params) else _to_python_number(value)

        rows = value.rows
        if rows is None:
            nbytes = value.nbytes
            n_dimensions = value.array.ndim
        else:  # a row of a batch, which must not be materialized
            nbytes = rows.size * value.dtype.itemsize
            n_dimensions = 1

        self.tensor_bytes += -(-nbytes // _ALIGN) * _ALIGN
        return _PLACEHOLDERS[n_dimensions]


_NIL_BYTES: Final = 1
_MAX_NUMPY_DIMENSIONS: Final = 64
_PLACEHOLDERS: Final = tuple(
    msgspec.msgpack.Ext(_TENSOR_EXTENSION, bytes(_EXTENSION_FIXED_BYTES + _DIMENSION_BYTES * n_dimensions))
    for n_dimensions in range(_MAX_NUMPY_DIMENSIONS + 1)
)
"""By number of dimensions, an extension as long as a tensor's. Its length depends on nothing else."""
_thread_state = threading.local()
"""Holds each thread's :class:`_Sizer`."""


# Limits on the scalars that a message reports.

MAX_SCALARS = 100
MAX_SCALAR_NAME_LENGTH = 100
"""The maximum number of scalars or metrics in one party's report, and the maximum length of their names."""


def check_scalar_count(numbers: Mapping[str, float]) -> None:
    """Check the number of scalars in a party's report and their names, since each becomes a column of the run's tables.

    Raises:
        MessageError: there are too many, or a name is too long.
    """
    if len(numbers) > MAX_SCALARS:
        raise MessageError(f"{len(numbers)} numbers, where a party may report {MAX_SCALARS}")
    if max(map(len, numbers), default=0) > MAX_SCALAR_NAME_LENGTH:
        raise MessageError(f"a number with a name of more than {MAX_SCALAR_NAME_LENGTH} characters")
