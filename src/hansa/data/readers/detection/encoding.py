"""Guesses the encoding of a file that has no byte-order mark and is not UTF-8, with chardet.

A few words can be valid in several code pages, so a guess always comes with a warning that shows how it reads them.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from hansa.data.readers.raw_table import RawTable

_ENCODINGS: Final = (
    *("cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp874"),
    *("cp932", "cp949", "big5", "gb18030", "euc-jp"),
    *("mac-roman", "cp850", "cp866", "koi8-r", "iso8859-2", "utf-16-le", "utf-16-be"),
)
"""The encodings in which people save tables. Among all that chardet knows, it often takes a rare one for a short text."""
_MAX_CHUNKS: Final = 8
_MAX_QUOTED_WORDS: Final = 3
_MAX_QUOTED_CHARS: Final = 24
_WORD: Final = re.compile(rb"[\x40-\x7e\x80-\xff]+")
"""In East Asian code pages, a character's second byte may be from @ to ~."""


class Guess(NamedTuple):
    """A guessed codec, and the warning that it calls for, without the file's name. Both are empty if there is no guess."""

    codec: str = ""
    doubt: str = ""


def guess_encoding(chunks: Iterable[bytes]) -> Guess:
    """Guess the encoding of a text in chunks. There is none if the text is UTF-8, damaged UTF-8, or binary.

    >>> guess_encoding(["kuřák,nekuřák".encode("cp1250")]).codec
    'cp1250'
    """
    import chardet  # most files need no guess

    # A file's first letter beyond ASCII may come late. UTF-16 is recognized by the positions of its NUL bytes.
    telling_chunks = (chunk for chunk in chunks if not chunk.isascii() or b"\0" in chunk)
    sample = b"".join(islice(telling_chunks, _MAX_CHUNKS))

    # chardet's models are of prose, whereas a table is mostly digits and repeats its few words. So it gets each word once.
    if b"\0" not in sample:
        telling_lines = [line for index, line in enumerate(sample.splitlines()) if index == 0 or not line.isascii()]
        words = dict.fromkeys(_WORD.findall(b" ".join(telling_lines)))
        if _is_mostly_utf8(words):
            return Guess()
        sample = b" ".join([b"", *words, b""])

    codec = chardet.detect(sample, include_encodings=_ENCODINGS, compat_names=False, no_match_encoding=None)["encoding"]
    if codec is None:
        return Guess()

    examples = [word for word in sample.decode(codec, "replace").split() if not word.isascii()][:_MAX_QUOTED_WORDS]
    reading = (
        f", in which it reads {', '.join(repr(word[:_MAX_QUOTED_CHARS]) for word in examples)}" if examples else ""
    )
    return Guess(
        codec,
        f"is not UTF-8, so its encoding was guessed as {codec}{reading}; set encoding={codec} to confirm it, or set the "
        "right one",
    )


def warn_of_guess(table: RawTable, where: object) -> None:
    """Warn if the encoding of a table's file was guessed; ``where`` names the file."""
    doubt = table.layouts[0].encoding_doubt
    if doubt:
        warnings.warn(f"{where} {doubt}", stacklevel=2)


def _is_mostly_utf8(words: Iterable[bytes]) -> bool:
    """Return whether half of the words beyond ASCII are UTF-8, which any code page would garble.

    A word of two bytes is no evidence, since many Chinese and Korean characters are valid UTF-8 by chance.
    """
    are_valid = [
        len(word) > 2 and "\ufffd" not in word.decode(errors="replace") for word in words if not word.isascii()
    ]
    return 2 * sum(are_valid) >= len(are_valid)
