"""The SHA-256 digests of a folder's files, kept in a *listing*: a JSON object from each relative path to its digest."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from hansa.core.platforms import write_atomically


def hash_file(path: Path) -> str:
    """Return the SHA-256 of a file in hex.

    Raises:
        OSError: it cannot be read.
    """
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def hash_files(folder: Path) -> dict[str, str]:
    """Return the digest of each file in and below a folder, by relative path.

    Raises:
        OSError: a file cannot be read.
    """
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder).as_posix(): hash_file(path) for path in files}


def write_listing(folder: Path, listing: Path) -> None:
    """Write the digests of a folder's files to the file ``listing``, durably and atomically. It may be in the folder."""
    temporary = listing.with_name(f"{listing.name}.new")
    digests = {name: digest for name, digest in hash_files(folder).items() if folder / name not in (listing, temporary)}

    write_atomically(listing, json.dumps(digests).encode(), durable=True)


def find_damage(folder: Path, listing: Path) -> str:
    """Return what is wrong with the first listed file that is missing or has changed; empty if none is.

    A folder without a listing passes.
    """
    if not listing.exists():
        return ""

    try:
        recorded = dict(json.loads(listing.read_bytes()))
    except OSError, ValueError, TypeError:
        return f"{listing} is damaged"

    try:
        actual = hash_files(folder)
    except OSError as error:
        return f"{error.filename} cannot be read: {error.strerror}"

    for name, digest in recorded.items():
        if name not in actual:
            return f"{folder / name} is missing, although {listing.name} lists it"
        if actual[name] != digest:
            return f"{folder / name} does not match its digest in {listing.name}"
    return ""
