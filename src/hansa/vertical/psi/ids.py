"""Id normalization and hashing for PSI.

The plan's ``key`` names one normalization rule per id column:

==========  ===========================================================================================
rule        canonical form
==========  ===========================================================================================
``exact``   the string unchanged, in Unicode NFC
``text``    case-folded, in Unicode NFKC, with whitespace trimmed and collapsed, and one kind of dash
``number``  an integer: ``007``, ``7`` and the integer 7 are equal
``digits``  the digits only, for phone and document numbers: ``+49 30-123`` becomes ``4930123``
==========  ===========================================================================================

Every rule first restores ids that were saved as floating-point numbers; see :mod:`hansa.vertical.psi.id_damage`. All but
``exact`` also ignore invisible characters, and the marks by which a spreadsheet keeps digits as text.

An id is *unusable* if it is empty, is a placeholder such as ``unknown``, or has no canonical form. It matches nothing, not
even itself. :mod:`hansa.vertical.psi.id_review` tells the table's owner of such ids before the run.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Final

import numpy as np

from hansa.config import validation
from hansa.core.tensor import Array
from hansa.data.id_services import NORMALIZE_IDS
from hansa.errors import ConfigError, DataError
from hansa.vertical.psi.byte_rows import as_byte_strings, has_distinct_prefixes
from hansa.vertical.psi.id_damage import restore_id

_CHUNK: Final = 1 << 16
"""Ids converted to Python strings at a time; millions at once would exhaust memory."""
_UNUSABLE: Final = bytes(16)
"""What :func:`hash_ids` gives for an unusable id."""
_PLACEHOLDERS: Final = frozenset(
    {"", "n/a", "n.a", "nan", "null", "none", "missing", "undefined", "tbd", "no id", "no email", "no phone"}
    | {"unknown", "unbekannt", "inconnu", "desconocido", "sconosciuto", "onbekend"}
    | {f"not {word}" for word in ("applicable", "available", "given", "known", "provided", "specified")}
)
_AROUND_PLACEHOLDER: Final = " -_.?*#/()<>[]"
_NAMES: Final = ("Nan", "Null")
"""With this capitalization, these placeholders are people's names."""
_FILLER: Final = re.compile(r"0{6,}|9{6,}|x{6,}", re.IGNORECASE)

INVISIBLE: Final = re.compile(
    "[\x00-\x08\x0e-\x1b\x7f\xad\u034f\u061c\u115f\u1160\u180b-\u180f\u200b-\u200f\u202a-\u202e\u2060-\u206f"
    "\u3164\ufe00-\ufe0f\ufeff\uffa0\U000e0000-\U000e01ef]"
)
"""Control characters, and those that Unicode calls default-ignorable, such as the zero-width space and direction marks."""
_TYPOGRAPHY: Final = str.maketrans("\u2010\u2012\u2013\u2014\u2015\u2212\u2018\u2019\u02bc", "------'''")
_KEPT_AS_TEXT: Final = re.compile(r"""'(\d+)|="(\d+)["]""", re.ASCII)


def _remove_marks(text: str) -> str:
    """Return an id without invisible characters, and without the apostrophe or formula that a spreadsheet has added."""
    if not (text.isascii() and text.isprintable()):
        text = INVISIBLE.sub("", text)

    marked = _KEPT_AS_TEXT.fullmatch(text) if text.startswith(("'", "=")) else None
    return text if marked is None else marked[1] or marked[2]


def _normalize_number(text: str) -> str:
    """Return an integer without leading zeros, a plus sign or a fraction of zeros."""
    plain = unicodedata.normalize("NFKC", _remove_marks(text)).strip()
    if not re.fullmatch(r"[-+]?\d+(\.0*)?", plain, re.ASCII):
        raise ValueError
    return str(int(plain.partition(".")[0]))


def _normalize_digits(text: str) -> str:
    """Return only the decimal digits, those of any script converted to ASCII."""
    return "".join(str(unicodedata.digit(char)) for char in text if char.isdecimal())


def _normalize_text(text: str) -> str:
    """Return the text case-folded and in NFKC, with single spaces between its words."""
    text = _remove_marks(text)
    if text.isascii():  # ASCII is already in NFKC
        return " ".join(text.lower().split())

    # Case folding can undo the normalization, which is therefore repeated.
    folded = unicodedata.normalize("NFKC", text).casefold()
    return " ".join(unicodedata.normalize("NFKC", folded).translate(_TYPOGRAPHY).split())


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

    The encoding of an unusable id is empty.

    Args:
        ids: strings or integers, shape (n,), or (n, k) for a composite key of k columns.
        key: the normalization rule of each column.
        restore: whether to restore ids that were saved as floating-point numbers.

    Raises:
        DataError: the number of columns differs from the key's, or an id has lost digits.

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

    if len(columns) == 1:
        return _normalize_column(columns[0], key[0], restore, _find_fillers(columns[0]))

    encoded_columns = [_normalize_column(column, rule, restore) for column, rule in zip(columns, key, strict=True)]
    return (b"".join(parts) if all(parts) else b"" for parts in zip(*encoded_columns, strict=True))


def _normalize_column(column: Array, rule: str, restore: bool, fillers: Collection[str] = ()) -> Iterator[bytes]:
    """Yield each id of one column as ``length:id`` in UTF-8, or nothing for an unusable id."""
    normalize = RULES[rule]

    for start in range(0, len(column), _CHUNK):
        texts = list(map(str, column[start : start + _CHUNK].tolist()))
        if restore and _may_hold_floats(texts):
            texts = [restore_id(text, row) for row, text in enumerate(texts, start)]

        for text in texts:
            try:
                canonical = normalize(text)
            except ValueError:
                canonical = ""

            if text in fillers or (is_placeholder(canonical) and text not in _NAMES):
                yield b""
            else:
                encoded = canonical.encode()
                yield b"%d:%b" % (len(encoded), encoded)


def is_placeholder(text: str) -> bool:
    """Return whether a text says that there is no id.

    >>> [is_placeholder(text) for text in ("", "(Unknown)", "--", "0", "NA")]
    [True, True, True, False, False]
    """
    return text.lower().strip(_AROUND_PLACEHOLDER) in _PLACEHOLDERS


def _find_fillers(column: Array) -> set[str]:
    """Return the ids such as ``000-00-0000`` that several rows have. A single one may be the first or last of a series."""
    if column.dtype.kind not in "TU":
        return set()

    candidates = Counter(column[np.strings.strip(column, "09xX -") == ""].tolist())
    repeated = [text for text, count in candidates.items() if count > 1]
    return {text for text in repeated if _FILLER.fullmatch(text.replace("-", "").replace(" ", ""))}


def _may_hold_floats(texts: Sequence[str]) -> bool:
    """Return whether any id has a decimal mark or an exponent's sign. This is much faster than testing each id."""
    joined = "".join(texts)
    return any(character in joined for character in ".,+")


def hash_ids(ids: Array, key: Sequence[str], restore: bool = True) -> Array:
    """Return the BLAKE2b digest of each normalized id, uint8 of shape (n, 16); see also :func:`is_usable`.

    Raises:
        DataError: as in :func:`normalize_ids`.
    """
    buffer = bytearray()
    for encoded in normalize_ids(ids, key, restore):
        buffer += blake2b(encoded, digest_size=16, person=b"hansa.id").digest() if encoded else _UNUSABLE
    return np.frombuffer(buffer, np.uint8).reshape(-1, 16)


def is_usable(id_digests: Array) -> Array:
    """Return whether each digest of :func:`hash_ids` is that of a usable id. The others must take part in no match."""
    return np.asarray(np.ascontiguousarray(id_digests).view(np.uint64).any(axis=1))


def hash_with_salt(id_digests: Array, salt: bytes) -> Array:
    """Return the salted 64-byte BLAKE2b hash of each digest, uint8 of shape (n, 64)."""
    # The inputs are built as one bytes object, so that the loop only slices and hashes.
    prefix = np.frombuffer(b"hansa.id" + salt, np.uint8)
    width = len(prefix) + id_digests.shape[1]
    raw = np.hstack([np.tile(prefix, (len(id_digests), 1)), id_digests]).tobytes()
    hashes = [blake2b(raw[offset : offset + width]).digest() for offset in range(0, len(raw), width)]
    return np.frombuffer(b"".join(hashes), np.uint8).reshape(-1, 64)


def deduplicate(id_digests: Array, duplicates: str) -> Array:
    """Return the index of the first row of each distinct usable id, ascending.

    Raises:
        DataError: an id is duplicated and ``duplicates`` is not ``"first"``.
    """
    rows = np.flatnonzero(is_usable(id_digests))
    if len(rows) < len(id_digests):  # otherwise millions of ids need not be copied
        id_digests = id_digests[rows]
    if has_distinct_prefixes(id_digests):
        return rows

    _, first = np.unique(as_byte_strings(id_digests), return_index=True)
    n_duplicates = len(rows) - len(first)
    if n_duplicates and duplicates != "first":
        row = np.setdiff1d(rows, rows[first])[0]
        remedy = "remove them, set PSI.duplicates='first'"
        if duplicates == "guest":
            remedy = "only the guest may repeat an id, so combine each person's rows into one"
        raise DataError(
            f"duplicate ids in {n_duplicates} of {len(rows)} rows, first in row {row}; {remedy}, or list a placeholder in"
            " the source's na_values"
        )

    return rows[np.sort(first)]


def derive_permutation(secret: bytes, size: int) -> Array:
    """Return a pseudorandom permutation of ``range(size)``, derived from ``secret``."""
    from hansa.crypto import keystream

    return np.argsort(np.frombuffer(keystream(secret, 8 * size), np.uint64), kind="stable")


NORMALIZE_IDS.provide(normalize_ids)
