"""The files of a checkpoint, and the *manifest* that lists them. A checkpoint's digest is the SHA-256 of its manifest.

The names are an allowlist. No code or pickle can therefore be part of a checkpoint, and neither can a data file that happens to
be in a user's folder.
"""

from __future__ import annotations

import json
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
_FILE_NAME: Final = re.compile(
    r"""
    (\d{1,2}_[A-Za-z]{1,40}/)?  # a module of sentence-transformers
    ( model(-\d{1,6}-of-\d{1,6})?\.safetensors | model\.safetensors\.index\.json
    | ((generation|preprocessor|processor|video_preprocessor|tokenizer|sentence_bert)_)?config\.json
    | (config_sentence_transformers|modules|tokenizer|special_tokens_map|added_tokens|vocab|normalizer)\.json
    | chat_template\.(json|jinja) | (vocab|merges)\.txt | bpe\.codes | (source|target)\.spm
    | (tokenizer|spiece|spm|sentencepiece|sentencepiece\.bpe)\.model )
    """,
    re.VERBOSE | re.ASCII,
)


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
        paths = [path for path in (*folder.glob("*"), *folder.glob("[0-9]*_*/*")) if path.is_file()]
        names = select_files(path.relative_to(folder).as_posix() for path in paths)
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
        if not names or names != select_files(names):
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


def select_files(names: Iterable[str]) -> list[str]:
    """Return those of some relative paths that belong to a checkpoint, sorted."""
    return sorted({name for name in names if _FILE_NAME.fullmatch(name)})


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


def _check_references(config: dict[str, Any], names: Collection[str]) -> None:
    # transformers unpickles a weight file that has another suffix.
    shards = [name for name in names if name.endswith(".safetensors")]
    if any(file not in shards for file in config.get("weight_map", {}).values()):
        raise ValueError("it lists weights outside the checkpoint's safetensors files")
    if config.get("transformers_weights") not in (None, "model.safetensors.index.json", *shards):
        raise ValueError("transformers_weights is none of the checkpoint's safetensors files")

    # Many published tokenizers still name a path on their author's machine, which does no harm unless it exists here.
    for key, value in config.items():
        if key.endswith("_file") and isinstance(value, str) and value not in names and os.path.exists(value):
            raise ValueError(f"{key} names a file outside the checkpoint")
