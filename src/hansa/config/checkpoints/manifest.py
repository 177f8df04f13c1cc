"""The files of a checkpoint, and the *manifest* that lists them. A checkpoint's digest is the SHA-256 of its manifest.

A checkpoint has only files with standard names, and the safetensors files that its index lists. No code or pickle can therefore
be part of it, and neither can a data file that happens to be in a user's folder.
"""

from __future__ import annotations

import json
import ntpath
import os
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple, final

import msgspec

from hansa.core.platforms import FileVersion, read_file_version
from hansa.errors import ConfigError

MAX_MANIFEST_BYTES: Final = 1 << 17
_CHUNK_BYTES: Final = 1 << 19
INDEX: Final = "model.safetensors.index.json"
"""The file that says which weight file has each tensor of a sharded model."""
_FIXED_NAMES: Final = (
    *("model.safetensors", INDEX),
    *("config.json", "generation_config.json", "preprocessor_config.json", "processor_config.json"),
    *("video_preprocessor_config.json", "sentence_bert_config.json", "config_sentence_transformers.json"),
    *("modules.json", "chat_template.json", "chat_template.jinja"),
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "normalizer.json"),
    *("vocab.json", "vocab.txt", "merges.txt", "bpe.codes", "source.spm", "target.spm"),
    *("tokenizer.model", "spiece.model", "spm.model", "sentencepiece.model", "sentencepiece.bpe.model"),
)
_STANDARD_NAME: Final = re.compile(
    r"(\d{1,2}_[A-Za-z]{1,40}/)?"  # a module of sentence-transformers
    rf"({'|'.join(map(re.escape, _FIXED_NAMES))}|model-\d{{1,6}}-of-\d{{1,6}}\.safetensors)",
    re.ASCII,
)
STANDARD_PATTERNS: Final = tuple(
    module + name
    for module in ("", "[0-9]_*/", "[0-9][0-9]_*/")
    for name in (*_FIXED_NAMES, "model-[0-9]*-of-*[0-9].safetensors")
)
"""Wildcard patterns for all files of a checkpoint, except for weight files that only :func:`list_shards` knows."""
_SHARD_NAME: Final = re.compile(r"\w[\w.-]{0,200}\.safetensors", re.ASCII)


class Entry(NamedTuple):
    """A file of a checkpoint: its relative path, its size in bytes, and its SHA-256 in hex."""

    name: str
    size: Annotated[int, msgspec.Meta(ge=0)]
    sha256: str


@final
@dataclass(frozen=True)
class Manifest:
    """The files of a checkpoint, in the order of their names."""

    entries: tuple[Entry, ...]

    @staticmethod
    def scan(folder: Path) -> Manifest:
        """Return the manifest of those files in a folder that belong to a checkpoint."""
        names = _list_files(folder)
        entries = [Entry(name, (folder / name).stat().st_size, hash_file(folder / name).hex()) for name in names]
        return Manifest(tuple(entries))

    @staticmethod
    def decode(content: bytes, digest: str) -> Manifest:
        """Return the manifest in the first line of ``content``.

        Raises:
            ConfigError: it is malformed, has another digest, or lists a file that a checkpoint may not have.
        """
        line, _, _ = content[:MAX_MANIFEST_BYTES].partition(b"\n")
        try:
            manifest = Manifest(msgspec.json.decode(line, type=tuple[Entry, ...]))
        except msgspec.DecodeError, UnicodeError:
            raise ConfigError("its list of files is malformed") from None

        if manifest.digest != digest or manifest.encoded != line + b"\n":
            raise ConfigError("digest mismatch in its list of files")

        names = [entry.name for entry in manifest.entries]
        are_allowed = all(_STANDARD_NAME.fullmatch(name) or _is_shard_name(name) for name in names)
        if not names or not are_allowed or names != sorted(set(names)):
            raise ConfigError("a checkpoint may hold only safetensors weights, configs and tokenizer files")
        return manifest

    @property
    def encoded(self) -> bytes:
        """One line of JSON."""
        return json.dumps(self.entries, separators=(",", ":")).encode() + b"\n"

    @property
    def digest(self) -> str:
        """The checkpoint's digest, ``"sha256:..."``."""
        return f"sha256:{sha256(self.encoded).hexdigest()}"

    @property
    def size(self) -> int:
        """The bytes of the checkpoint's *archive*, in which it is sent: the manifest, and then each file."""
        return len(self.encoded) + sum(entry.size for entry in self.entries)

    def find_offset(self, entry: Entry) -> int:
        """Return the position of a file in the archive."""
        earlier = self.entries[: self.entries.index(entry)]
        return len(self.encoded) + sum(other.size for other in earlier)


def list_shards(folder: Path) -> set[str]:
    """Return the safetensors files that a folder's index lists. :func:`check_contents` reports an invalid index."""
    try:
        listed = json.loads((folder / INDEX).read_bytes())["weight_map"].values()
        return set(filter(_is_shard_name, set(listed)))
    except FileNotFoundError, ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return set()


def _is_shard_name(name: str) -> bool:
    # Some versions of Windows open a device for a name such as NUL.safetensors.
    return _SHARD_NAME.fullmatch(name) is not None and not ntpath.isreserved(name)


def _list_files(folder: Path) -> list[str]:
    """Return the relative paths of those files in a folder that belong to a checkpoint, sorted."""
    paths = [path for path in (*folder.glob("*"), *folder.glob("[0-9]*_*/*")) if path.is_file()]
    names = {path.relative_to(folder).as_posix() for path in paths}

    shards = list_shards(folder)
    return sorted(name for name in names if _STANDARD_NAME.fullmatch(name) or name in shards)


def read_chunks(path: Path, offset: int, size: int) -> Iterator[bytes]:
    """Yield at most ``size`` bytes of a file."""
    with path.open("rb") as file:
        file.seek(offset)
        while chunk := file.read(min(size, _CHUNK_BYTES)):
            size -= len(chunk)
            yield chunk


def verify_chunks(entry: Entry, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Pass on a file's chunks up to its size, and raise ``ConfigError`` at the end unless they are that file."""
    state = sha256()
    size = 0
    for chunk in chunks:
        size += len(chunk)
        if size > entry.size:
            break
        state.update(chunk)
        yield chunk

    if size != entry.size or state.hexdigest() != entry.sha256:
        raise ConfigError(f"digest mismatch in {entry.name}")


def hash_file(path: Path) -> bytes:
    """Return a file's SHA-256. A process hashes an unchanged file once."""
    return _hash_file_version(path.resolve(), read_file_version(path))


@lru_cache(maxsize=1024)
def _hash_file_version(path: Path, _version: FileVersion) -> bytes:
    """Return a file's SHA-256. ``_version`` is only part of the cache key, so that a changed file is hashed again."""
    with path.open("rb") as file:
        return file_digest(file, "sha256").digest()


def check_contents(folder: Path, manifest: Manifest) -> None:
    """Raise ``ConfigError`` unless the weights are safetensors, and no config makes a library read another file."""
    # Imported lazily, so that a hub starts without this library.
    from safetensors import SafetensorError, safe_open

    names = [entry.name for entry in manifest.entries]
    for name in names:
        try:
            if name.endswith(".safetensors"):
                safe_open(folder / name, framework="np")
            elif name.endswith(("config.json", ".index.json")):
                _check_references(json.loads((folder / name).read_bytes()), names)
        except (SafetensorError, ValueError, TypeError, AttributeError, RecursionError) as error:
            raise ConfigError(f"{name} is invalid ({str(error)[:200]})") from None

    # A manifest from another machine is decoded before its index arrives.
    if names != _list_files(folder):
        raise ConfigError("it has a weight file that its index does not list")


def _check_references(config: dict[str, Any], names: Collection[str]) -> None:
    # transformers unpickles a weight file that has another suffix.
    shards = [name for name in names if name.endswith(".safetensors")]
    for file in config.get("weight_map", {}).values():
        if file not in shards:
            raise ValueError(f"it lists {file!a}, which is missing or is no safetensors file in the same folder")
    if config.get("transformers_weights") not in (None, INDEX, *shards):
        raise ValueError("transformers_weights is none of the checkpoint's safetensors files")

    # Many published tokenizers still name a path on their author's machine, which does no harm unless it exists here.
    for key, value in config.items():
        if key.endswith("_file") and isinstance(value, str) and value not in names and os.path.exists(value):
            raise ValueError(f"{key} names a file outside the checkpoint")
