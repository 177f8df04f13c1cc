"""The digest with which a safetensors file of Hansa's begins, and which covers its metadata and its tensors.

The first entry of the header's metadata is ``hansa.sha256``, the SHA-256 of all bytes of the file after that value::

    SIZE { "__metadata__":{"hansa.sha256":"<64 hex digits>","format":"pt",...},...} TENSORS

Other programs may change a file on purpose and carry its metadata over, with a digest that no
longer applies. They write the header anew, without the space after its first brace. So a digest counts only where the
header begins exactly as above, and any other file is read unverified.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any, Final

from hansa.errors import ConfigError

KEY: Final = "hansa.sha256"
DIGEST_LENGTH: Final = 64

_PREAMBLE: Final = b'{ "__metadata__":{"hansa.sha256":"'
_PREAMBLE_OFFSET: Final = 8
"""The header follows its size."""
_DIGEST_OFFSET: Final = _PREAMBLE_OFFSET + len(_PREAMBLE)


def encode_header(header: Mapping[str, Any], metadata: Mapping[str, str]) -> bytes:
    """Return the JSON of a safetensors header with a blank digest, followed by the given metadata sorted by key."""
    entries = {KEY: "0" * DIGEST_LENGTH} | {key: metadata[key] for key in sorted(metadata) if key != KEY}
    tensors = {name: entry for name, entry in header.items() if name != "__metadata__"}
    text = json.dumps({"__metadata__": entries, **tensors}, separators=(",", ":"), ensure_ascii=False)
    return b"{ " + text.removeprefix("{").encode()


def fill_in(path: Path) -> None:
    """Write the digest into a complete file whose header comes from :func:`encode_header`."""
    with path.open("r+b") as file:
        digest = _hash_rest(file)
        file.seek(_DIGEST_OFFSET)
        file.write(digest)


def verify(path: Path) -> None:
    """Check a file against its digest, if it has one.

    Raises:
        ConfigError: the file has changed since it was written.
        OSError: it cannot be read.
    """
    with path.open("rb") as file:
        file.seek(_PREAMBLE_OFFSET)
        if file.read(len(_PREAMBLE)) != _PREAMBLE:
            return

        recorded = file.read(DIGEST_LENGTH)
        if recorded != _hash_rest(file):
            raise ConfigError(
                f"{path} is damaged: it does not match its digest; "
                "restore the run's original file, fetch the run again, or train the model again"
            )


def _hash_rest(file: IO[bytes]) -> bytes:
    """Return the SHA-256 of what follows the digest, in hex."""
    file.seek(_DIGEST_OFFSET + DIGEST_LENGTH)
    digest = hashlib.sha256()
    while chunk := file.read(1 << 20):
        digest.update(chunk)
    return digest.hexdigest().encode()
