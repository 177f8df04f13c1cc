"""Reads and writes ``model.safetensors``, the file that holds a trained model.

Start with :func:`write` and :func:`read`, which convert between the file and ``Params``. :func:`load_initial_model` also
accepts the safetensors files of other programs. Most of the rest handles the file's metadata.

The file holds all of the model's tensors under their ML library's names, so other tools can load it. That includes the
*unshared* tensors, which training does not exchange, such as counters. Of a large or ``peft`` base model it holds only the
fingerprint. Its metadata records:

- the *layout*, which is the names, shapes and order of the federated tensors, so that the same ``Params`` can be restored;
- the *signature*, which is the input columns, their preprocessing and the classes, and also the learner's settings, so
  that a copy of the file still predicts;
- the *lineage*, which is the runs that the model derives from, so that its DP guarantee follows every copy;
- the version of the format, which is the lowest that can express the model, so that a reader refuses only what it
  would misread; see :mod:`hansa.artifacts.formats`.

A safetensors file begins with the size of its JSON header, as 8 little-endian bytes. The tensors follow the header. The
library can neither change a file's metadata nor write it in a fixed order, so this module edits the header itself. The
header begins with a digest of the file, which :func:`read` and :func:`copy` verify; see
:mod:`hansa.artifacts.model_digest`.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Mapping, Sequence
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import IO, Any, Final

import msgspec
import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import load_file, save_file

from hansa.artifacts import formats, model_digest
from hansa.core.encoded_tensors import decode_tensors, encode_tensors, mark_encoded
from hansa.core.file_format import TENSORS_KEY
from hansa.core.initial_model import LAYOUT_KEY, InitialModel, serialize_layout
from hansa.core.learner import Learner, SupportsUnsharedTensors
from hansa.core.params import Layout, Params
from hansa.core.platforms import replacing
from hansa.core.study.embeddings import is_embedded_whole
from hansa.core.tensor import BFLOAT16, Array, upcast
from hansa.data.signature.signature import UNKNOWN, Signature
from hansa.errors import ConfigError
from hansa.migrations.model_file import assemble

FILE: Final = "model.safetensors"
BEST: Final = "best.safetensors"
"""The model of the run's best round, in the same format."""
LEARNER: Final = "hansa.learner"
"""The metadata key of the plan's ``[learner]`` table, as JSON. Only a model that predicts by itself has it."""
PARTY: Final = "hansa.party"
"""The metadata key of the party that a personalized model belongs to."""
UNFINISHED: Final = "hansa.unfinished"
"""The metadata key that marks the model of a run that ended early. It has the last round that was saved."""
_SIGNATURE: Final = "hansa.signature"
_LINEAGE: Final = "hansa.lineage"
_MAX_HEADER_BYTES: Final = 16 << 20
_SIZE_BYTES: Final = 8
_NEWEST_FORMAT: Final = formats.BENT_MODEL
"""The newest version of the format. Its ``check`` accepts all older ones too."""


def write(
    path: Path,
    params: Params,
    learner: Learner | None = None,
    *,
    lineage: str = "",
    unshared: Mapping[str, Array] = {},
    metadata: Mapping[str, str] = {},
    with_digest: bool = True,
) -> None:
    """Write a model, replacing any existing file atomically.

    Args:
        path: the output file.
        params: the trained parameters.
        learner: supplies the model's non-federated tensors, if it has any.
        lineage: see :meth:`hansa.privacy.statement.Statement.dump_lineage`.
        unshared: the result of :func:`collect_unshared`, for a process without the learner.
        metadata: further entries, such as those of :func:`serialize_signature`.
        with_digest: whether the file holds its own digest. A submitted initial model needs none, because the plan names
            the SHA-256 of its bytes. A digest would also change those bytes, and so void the owners' approvals.
    """
    tensors = {**unshared, **collect_unshared(params, learner), **decode_tensors(params)}

    entries = {**metadata, **_serialize_format(params.layout)}
    if lineage:
        entries[_LINEAGE] = lineage
    save(path, tensors, entries, with_digest=with_digest)


def serialize_signature(signature: Signature) -> dict[str, str]:
    """Return the metadata entry of a signature; none if it is unknown, or too large for a safetensors header."""
    signature = _remove_file_names(signature)

    text = msgspec.json.encode(signature).decode()
    if signature == UNKNOWN or len(text) > _MAX_HEADER_BYTES // 4:
        return {}
    return {_SIGNATURE: text}


def _remove_file_names(signature: Signature) -> Signature:
    """Return the signature with numbers in place of the names of the training files.

    Its preprocessing recipe lists, by file, the formats that were detected in the columns. Prediction needs the formats,
    but the model must not reveal the parties' file names.
    """
    if "detected" not in signature.recipe:
        return signature

    formats_by_file = [entry["columns"] for entry in signature.recipe["detected"].values() if "columns" in entry]
    detected = {str(index): {"columns": columns} for index, columns in enumerate(formats_by_file)}
    return msgspec.structs.replace(signature, recipe=signature.recipe | {"detected": detected})


def serialize_learner(plan_tables: Mapping[str, Any], party: str = "") -> dict[str, str]:
    """Return the metadata entry of the learner in a plan's tables, or of the one that the protocol gives a party."""
    party_learners = plan_tables.get("protocol", {}).get("learners", {})
    learner = party_learners.get(party, plan_tables.get("learner"))
    if learner is None:
        return {}
    return {LEARNER: json.dumps(learner, sort_keys=True, default=str)}


def select_facts(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the entries of a model file's metadata that every copy keeps, such as its lineage and learner."""
    return {key: metadata[key] for key in (_LINEAGE, LEARNER, PARTY, UNFINISHED) if key in metadata}


def get_lineage(metadata: Mapping[str, str]) -> str:
    """Return the lineage in a model file's metadata; empty if it has none."""
    return metadata.get(_LINEAGE, "")


def read_metadata(path: Path) -> dict[str, str]:
    """Return a model file's metadata.

    Raises:
        ConfigError: the file is damaged.
    """
    try:
        with safe_open(path, framework="np") as file:
            return {key: value for key, value in (file.metadata() or {}).items() if key != model_digest.KEY}
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"{path} is not a valid Hansa model file: {error}") from None


def read_signature(path: Path) -> Signature | None:
    """Return the signature that a model file records; None if it has none.

    Raises:
        ConfigError: the file is damaged.
    """
    text = read_metadata(path).get(_SIGNATURE)
    try:
        return None if text is None else msgspec.json.decode(text, type=Signature)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ConfigError(f"{path} is not a valid Hansa model file: its signature is damaged: {error}") from None


def collect_unshared(params: Params, learner: Learner | None) -> dict[str, Array]:
    """Return the tensors that a model file holds beside ``params``: counters, constants and aliases of tied weights."""
    if not isinstance(learner, SupportsUnsharedTensors) or params.layout.omits_base:
        return {}

    federated_names = frozenset(params.layout.names)
    state_dict = learner.to_state_dict(params)
    return {name: tensor for name, tensor in state_dict.items() if name not in federated_names}


def read_lineage(file: IO[bytes] | mmap) -> str:
    """Return the lineage that an open model file records; empty if it has none or is not a safetensors file."""
    size = _read_header_size(file)
    if size > _MAX_HEADER_BYTES:
        return ""

    try:
        lineage = json.loads(file.read(size))["__metadata__"][_LINEAGE]
    except ValueError, KeyError, TypeError, RecursionError:
        return ""

    # JSON can hold lone surrogates, which could not be written anywhere later.
    if isinstance(lineage, str) and lineage.encode(errors="replace").decode() == lineage:
        return lineage
    return ""


def _read_header_size(file: IO[bytes] | mmap) -> int:
    """Read the first bytes of a safetensors file, which leaves it positioned at the start of its header."""
    return int.from_bytes(file.read(_SIZE_BYTES), "little")


def _read_header(file: IO[bytes] | mmap) -> dict[str, Any]:
    """Read the header of a safetensors file, which leaves it positioned at the start of its tensors."""
    size = _read_header_size(file)
    header: dict[str, Any] = json.loads(file.read(size))
    return header


def replace_lineage(path: Path, lineage: str) -> None:
    """Replace the lineage of a model file."""
    update_metadata(path, {_LINEAGE: lineage})


def update_metadata(path: Path, entries: Mapping[str, str]) -> None:
    """Set entries of a model file's metadata atomically, without loading its tensors.

    Raises:
        ConfigError: the file is damaged, which its new digest would hide.
    """
    model_digest.verify(path)

    with replacing(path) as temporary:
        with path.open("rb") as source, temporary.open("wb") as target:
            header = _read_header(source)
            metadata = {**header.get("__metadata__", {}), **entries}
            text = model_digest.encode_header(header, _update_format_version(metadata))
            text += b" " * (-len(text) % 8)  # keeps the tensors aligned

            target.write(len(text).to_bytes(_SIZE_BYTES, "little") + text)
            shutil.copyfileobj(source, target)  # the tensors, which are all that is left to read

        model_digest.fill_in(temporary)


def _serialize_format(layout: Layout) -> dict[str, str]:
    """Return the metadata entries that every model file has: its format's markers, and the layout."""
    # Owners approve a submitted model by the digest of its file, so a newer version than it needs would void their approvals.
    if layout.bends:
        version = formats.BENT_MODEL
    elif layout.scaling:
        version = formats.SCALED_MODEL
    else:
        version = formats.MODEL

    # "format" is not Hansa's marker, but the one by which Hugging Face's libraries recognize a PyTorch checkpoint.
    return {"format": "pt", TENSORS_KEY: version.marker, LAYOUT_KEY: json.dumps(serialize_layout(layout))}


def _update_format_version(metadata: Mapping[str, str]) -> Mapping[str, str]:
    """Return the metadata with a newer format version if the model embeds whole images or texts (``embed_whole``).

    :func:`_serialize_format` cannot decide this, because only the signature tells, which may be added to the file later.
    """
    marker = metadata.get(TENSORS_KEY)
    if marker is None or marker == formats.BENT_MODEL.marker:  # that version is newer still
        return metadata

    signature = metadata.get(_SIGNATURE, "")
    may_be_whole = '"whole":true' in signature  # most signatures then need no parsing
    if may_be_whole and is_embedded_whole(json.loads(signature)["recipe"]):
        return {**metadata, TENSORS_KEY: formats.WHOLE_MODEL.marker}
    return metadata


def build_params(layout_json: Mapping[str, Any], tensors: Sequence[Array]) -> Params:
    """Build ``Params`` from a serialized layout and its tensors, given in layout order.

    Raises:
        KeyError, TypeError, ValueError: the tensors do not match the layout.
    """
    shapes = tuple(tuple(shape) for shape in layout_json["shapes"])
    layout = Layout(
        names=tuple(layout_json["names"]),
        shapes=shapes,
        dtype=layout_json["dtype"],
        buffers=frozenset(layout_json["buffers"]),
        frozen=bytes.fromhex(layout_json["frozen"]),
        groups={group: tuple(names) for group, names in dict(layout_json.get("groups", {})).items()},
        scaling=bytes.fromhex(layout_json.get("scaling", "")),
        bends=tuple(layout_json.get("bends", ())),
    )

    if tensors:
        flat = np.concatenate([np.ravel(tensor) for tensor in tensors])
    else:
        flat = np.zeros(0, np.float32)
    return Params(flat, layout).replaced(flat)  # `replaced` casts the values to the layout's dtype.


def copy(source: Path, target: Path, params: Params) -> None:
    """Copy a model file with new parameter values, keeping its non-federated tensors.

    Raises:
        ConfigError: the source is damaged, or the copy cannot be written.
    """
    model_digest.verify(source)
    with safe_open(source, framework="np") as file:
        metadata = {**(file.metadata() or {}), **_serialize_format(params.layout)}
    try:
        save(target, {**load_file(source), **decode_tensors(params)}, metadata)
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"{target} cannot be written: {error}") from None


def save(path: Path, tensors: Mapping[str, Array], metadata: Mapping[str, str], *, with_digest: bool = True) -> None:
    """Write tensors and metadata deterministically, replacing any existing file atomically."""
    metadata = _update_format_version(metadata)
    with replacing(path) as temporary:
        arrays = {name: np.asarray(tensor, order="C") for name, tensor in tensors.items()}

        if with_digest:
            # The header is rewritten in place, so it needs room for the digest, and for the space that marks it.
            placeholder = {model_digest.KEY: "0" * (model_digest.DIGEST_LENGTH + 1)}
            save_file(arrays, temporary, {**metadata, **placeholder})
            _rewrite_header(temporary, model_digest.encode_header)
            model_digest.fill_in(temporary)
        else:
            save_file(arrays, temporary, dict(metadata))
            _rewrite_header(temporary, _encode_plain_header)


def _encode_plain_header(header: Mapping[str, Any], metadata: Mapping[str, str]) -> bytes:
    """Return the JSON of a safetensors header without a digest, with the given metadata sorted by key."""
    header = {**header, "__metadata__": dict(sorted(metadata.items()))}
    return json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()


def _rewrite_header(path: Path, encode: Callable[[Mapping[str, Any], Mapping[str, str]], bytes]) -> None:
    """Rewrite the header, because safetensors writes metadata in any order and equal models must give equal files."""
    with path.open("r+b") as file:
        size = _read_header_size(file)
        header = json.loads(file.read(size))
        text = encode(header, header["__metadata__"])
        assert len(text) <= size, "safetensors writes the same compact JSON"

        file.seek(_SIZE_BYTES)
        file.write(text.ljust(size))  # spaces may follow the header


def load_tensors(path: Path) -> dict[str, Array]:
    """Load all tensors from any safetensors file.

    Raises:
        ConfigError: the file is missing or invalid, or has a dtype that NumPy does not support.
    """
    try:
        return load_file(path)
    except (OSError, SafetensorError, KeyError, TypeError) as error:
        raise ConfigError(
            f"{path} is not a valid safetensors file, or has a dtype that NumPy does not support: {error}"
        ) from None


def load_initial_model(path: Path, display_name: str = "") -> InitialModel:
    """Load a run's initial model from a safetensors file written by :func:`write` or by another program.

    Args:
        path: the file.
        display_name: the name to use in error messages; defaults to the path.

    Raises:
        ConfigError: the file does not contain a model.
    """
    source = f"[inputs] {display_name or path}"

    # A Hansa model file records its layout. For any other, the layout is inferred from the tensors.
    tensors: dict[str, Array] = {}
    try:
        with safe_open(path, framework="np") as file:
            metadata = file.metadata() or {}
            _NEWEST_FORMAT.check(metadata.get(TENSORS_KEY), source)
            has_recorded_layout = LAYOUT_KEY in metadata
            if not has_recorded_layout:
                tensors = _map_tensors(path, file)
    except (OSError, SafetensorError, KeyError, TypeError) as error:
        raise ConfigError(
            f"{source} is not a valid safetensors file, or has a dtype that NumPy does not support ({error});"
            " save a PyTorch state_dict with safetensors.torch.save_file"
        ) from None

    model_digest.verify(path)
    if has_recorded_layout:
        try:
            return InitialModel(_read_unverified(path))
        except ConfigError:
            raise ConfigError(f"{source} has tensors that do not match its recorded layout") from None

    return InitialModel(_infer_params(tensors))


def _infer_params(tensors: Mapping[str, Array]) -> Params:
    """Return the ``Params`` of a file that another program wrote, and that therefore records no layout."""
    has_float64 = any(tensor.dtype == np.float64 for tensor in tensors.values())
    params = Params.of(tensors, dtype="float64" if has_float64 else "float32")

    # The file does not say which tensors are trained, but integers cannot be, so they become buffers. `Params` holds
    # only floats, so the layout notes their own dtypes.
    integer_names = [name for name, tensor in tensors.items() if tensor.dtype.kind in "biu"]
    if integer_names:
        params = Params.of(tensors, buffers=integer_names, dtype=params.layout.dtype)
        params = Params(params.flat, mark_encoded(params.layout, tensors))
    return params


def _map_tensors(path: Path, file: Any) -> dict[str, Array]:
    """Return the tensors of a file that ``safe_open`` has validated and opened. The caller must copy those that it keeps.

    The library would copy each tensor, so those in float32 are views of the mapped file instead. It cannot load bfloat16 into
    NumPy at all, so these tensors come last, widened to float32.
    """
    with path.open("rb") as stream:
        pages = mmap(stream.fileno(), 0, access=ACCESS_READ)
    header = _read_header(pages)
    header.pop("__metadata__", None)
    data = memoryview(pages)[pages.tell() :]

    def view(name: str, dtype: Any) -> Array:
        start, end = header[name]["data_offsets"]
        return np.frombuffer(data[start:end], dtype).reshape(header[name]["shape"])

    tensors: dict[str, Array] = {}
    for name in sorted(header):
        if header[name]["dtype"] == "F32":
            tensors[name] = view(name, "<f4")
        elif header[name]["dtype"] != "BF16":
            tensors[name] = file.get_tensor(name)

    for name, entry in header.items():
        if entry["dtype"] == "BF16":
            tensors[name] = upcast(view(name, BFLOAT16))
    return tensors


def has_layout(path: Path) -> bool:
    """Return whether a model file records the order of its tensors; version 1 does not.

    Raises:
        ConfigError: the file is damaged.
    """
    return LAYOUT_KEY in read_metadata(path)


def read(path: Path) -> Params:
    """Return the parameters that :func:`write` wrote.

    Raises:
        ConfigError: the file is missing, is damaged, has a newer format, or another program wrote it.
    """
    if not path.is_file():
        raise ConfigError(f"{path.parent} holds no model: the run has not finished, or produced none")

    params = _read_unverified(path)
    model_digest.verify(path)
    return params


def _read_unverified(path: Path) -> Params:
    """Do the work of :func:`read`, except for checking the digest."""
    try:
        with safe_open(path, framework="np") as file:
            metadata = file.metadata()
            if not metadata:  # Version 1 has no layout, so it is recovered from the run's folder.
                return assemble(load_file(path), path.parent)
            _NEWEST_FORMAT.check(metadata.get(TENSORS_KEY), path)
            layout_json = json.loads(metadata[LAYOUT_KEY])
            tensors = _map_tensors(path, file)

        # The layout names only the federated tensors, so the unshared ones are left behind.
        federated_tensors = [tensors[name] for name in layout_json["names"]]
        params = build_params(layout_json, federated_tensors)

        # The file holds values such as infinities as they are, whereas `Params` encodes them as finite floats.
        if params.layout.encoded:
            return encode_tensors(params.layout, params.tensors())
        return params
    except (OSError, SafetensorError, KeyError, ValueError, TypeError) as error:
        raise ConfigError(f"{path} is not a valid Hansa model file: {error}") from None
