"""Id normalization and hashing for PSI.

The plan's ``key`` names one normalization rule per id column:

==========  ===========================================================================================
rule        canonical form
==========  ===========================================================================================
``exact``   the string unchanged, in Unicode NFC
``text``    case-folded, in Unicode NFKC, with whitespace trimmed and collapsed
``number``  an integer: ``007``, ``7`` and the integer 7 are equal
``digits``  the digits only, for phone and document numbers: ``+49 30-123`` becomes ``4930123``
==========  ===========================================================================================

Every rule first restores ids that were saved as floating-point numbers; see :mod:`hansa.vertical.psi.id_damage`.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Final

import numpy as np

from hansa.config import validation
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.vertical.psi.byte_rows import as_byte_strings, has_distinct_prefixes
from hansa.vertical.psi.id_damage import restore_id, warn_if_truncated

_CHUNK: Final = 1 << 16
"""Ids converted to Python strings at a time; millions at once would exhaust memory."""


def _normalize_number(text: str) -> str:
    """Return an integer without leading zeros, a plus sign or a fraction of zeros."""
    plain = text.strip()
    if not re.fullmatch(r"[-+]?\d+(\.0*)?", plain, re.ASCII):
        raise ValueError
    return str(int(plain.partition(".")[0]))


def _normalize_digits(text: str) -> str:
    """Return only the decimal digits, those of any script converted to ASCII."""
    return "".join(str(unicodedata.digit(char)) for char in text if char.isdecimal())


def _normalize_text(text: str) -> str:
    """Return the text case-folded and in NFKC, with single spaces between its words."""
    if text.isascii():  # ASCII is already in NFKC
        return " ".join(text.lower().split())

    # Case folding can undo the normalization, which is therefore repeated.
    folded = unicodedata.normalize("NFKC", text).casefold()
    return " ".join(unicodedata.normalize("NFKC", folded).split())


RULES: Final[Mapping[str, Callable[[str], str]]] = {
    "exact": lambda text: unicodedata.normalize("NFC", text),
    "text": _normalize_text,
    "number": _normalize_number,
    "digits": _normalize_digits,
}
"""The normalization rules by name. A rule raises ``ValueError`` for a string that has no canonical form."""


def check_key(name: str, key: Sequence[str]) -> None:
    """Validate a setting that lists one normalization rule per id column.

    Raises:
        ConfigError: it is empty or names an unknown rule.
    """
    if not key:
        raise ConfigError(f"{name} needs a rule for each column of ids")
    for rule in key:
        validation.choice(name, rule, tuple(RULES))


def normalize_ids(ids: Array, key: Sequence[str], restore: bool = True) -> Iterator[bytes]:
    """Return the canonical, length-prefixed encoding of each id: two ids match if and only if their encodings do.

    Args:
        ids: strings or integers, shape (n,), or (n, k) for a composite key of k columns.
        key: the normalization rule of each column.
        restore: whether to restore ids that were saved as floating-point numbers.

    Raises:
        DataError: the number of columns differs from the key's, or an id cannot be normalized.

    >>> list(normalize_ids(np.array(["Ada  Lovelace", "ADA LOVELACE"]), ["text"]))
    [b'12:ada lovelace', b'12:ada lovelace']
    >>> list(normalize_ids(np.array([["7", "B"], ["007", "b"]]), ["number", "exact"]))
    [b'1:71:B', b'1:71:b']
    """
    columns = [ids] if ids.ndim == 1 else [ids[:, index] for index in range(ids.shape[1])]
    if len(columns) != len(key):
        raise DataError(
            f"id column mismatch: the table has {len(columns)} id columns, but the plan's key has {len(key)} "
            f"({', '.join(key)}); list as many columns in ids="
        )

    encoded_columns = [_normalize_column(column, rule, restore) for column, rule in zip(columns, key, strict=True)]
    return map(b"".join, zip(*encoded_columns, strict=True))


def _normalize_column(column: Array, rule: str, restore: bool) -> Iterator[bytes]:
    """Yield each id of one column as ``length:id`` in UTF-8. An id that normalizes to nothing is an error."""
    normalize = RULES[rule]
    warn_if_truncated(column)

    for start in range(0, len(column), _CHUNK):
        texts = list(map(str, column[start : start + _CHUNK].tolist()))
        if restore and _may_hold_floats(texts):
            texts = [restore_id(text, row) for row, text in enumerate(texts, start)]

        for row, text in enumerate(texts, start):
            try:
                encoded = normalize(text).encode()
            except ValueError:
                encoded = b""

            if not encoded:
                raise DataError(
                    f"the id in row {row} cannot be normalized by the rule '{rule}'; fix the id or the plan's key"
                )

            yield b"%d:%b" % (len(encoded), encoded)


def _may_hold_floats(texts: Sequence[str]) -> bool:
    """Return whether any id has a decimal mark or an exponent's sign. This is much faster than testing each id."""
    joined = "".join(texts)
    return any(character in joined for character in ".,+")


def hash_ids(ids: Array, key: Sequence[str], restore: bool = True) -> Array:
    """Return the BLAKE2b digest of each normalized id, uint8 of shape (n, 16).

    Raises:
        DataError: as in :func:`normalize_ids`.
    """
    buffer = bytearray()
    for encoded in normalize_ids(ids, key, restore):
        buffer += blake2b(encoded, digest_size=16, person=b"hansa.id").digest()
    return np.frombuffer(buffer, np.uint8).reshape(-1, 16)


def hash_with_salt(id_digests: Array, salt: bytes) -> Array:
    """Return the salted 64-byte BLAKE2b hash of each digest, uint8 of shape (n, 64)."""
    # The inputs are built as one bytes object, so that the loop only slices and hashes.
    prefix = np.frombuffer(b"hansa.id" + salt, np.uint8)
    width = len(prefix) + id_digests.shape[1]
    raw = np.hstack([np.tile(prefix, (len(id_digests), 1)), id_digests]).tobytes()
    hashes = [blake2b(raw[offset : offset + width]).digest() for offset in range(0, len(raw), width)]
    return np.frombuffer(b"".join(hashes), np.uint8).reshape(-1, 64)


def deduplicate(id_digests: Array, duplicates: str) -> Array:
    """Return the index of the first row of each distinct id, ascending.

    Raises:
        DataError: an id is duplicated and ``duplicates`` is ``"refuse"``.
    """
    if has_distinct_prefixes(id_digests):
        return np.arange(len(id_digests))

    _, first = np.unique(as_byte_strings(id_digests), return_index=True)
    n_duplicates = len(id_digests) - len(first)
    if n_duplicates and duplicates == "refuse":
        row = np.setdiff1d(np.arange(len(id_digests)), first)[0]
        raise DataError(
            f"duplicate ids in {n_duplicates} of {len(id_digests)} rows, first in row {row}; "
            "remove them or set PSI.duplicates='first'"
        )

    return np.sort(first)


def derive_permutation(secret: bytes, size: int) -> Array:
    """Return a pseudorandom permutation of ``range(size)``, derived from ``secret``."""
    from hansa.crypto import keystream

    return np.argsort(np.frombuffer(keystream(secret, 8 * size), np.uint64), kind="stable")
