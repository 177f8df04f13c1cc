"""Detection of the text encoding of a file that has no byte-order mark and is not UTF-8.

charset-normalizer supplies the candidate code pages, and a *reading* is the text under one of them. The best reading has
the most *known words*, such as the codebook's categories, and then the most plausible spelling. A few words are ambiguous
for any detector, so a guess always comes with a warning that shows the alternatives.
"""

from __future__ import annotations

import re
import warnings
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from hansa.data.readers.detection.alphabets import CODE_PAGES, rate_word
from hansa.data.readers.raw_table import RawTable

_SAMPLE_BYTES: Final = 4096
_MAX_TOKENS: Final = 10_000
_MAX_DISTINCT_TOKENS: Final = 500
_MAX_ALTERNATIVES: Final = 4
_MAX_QUOTED_CHARS: Final = 24
_MAX_PREFIX_BYTES: Final = 30
_MAX_UTF8_SHARE: Final = 0.05
_NON_ASCII_TAIL: Final = re.compile(rb"[\x80-\xff][\x40-\x7e\x80-\xff]*")
"""A token from its first byte beyond ASCII. In East Asian code pages, a character's second byte may be from @ to ~."""
_ASCII_PREFIX: Final = re.compile(rb"[A-Za-z]*\Z")
_WORD: Final = re.compile(r"[^\x00-\x40\x5b-\x60\x7b-\x7f]+")
"""ASCII letters and anything beyond ASCII. The same set without the negation takes milliseconds to compile."""


class Guess(NamedTuple):
    """A detected codec, which is empty for UTF-8, and the warning that a guessed code page calls for."""

    codec: str = ""
    doubt: str = ""


class _Reading(NamedTuple):
    """The sampled tokens under one code page, with the evidence for it."""

    codec: str
    texts: Mapping[bytes, str]
    known_words: int
    plausibility: float
    chaos: float


def detect_utf16(raw: bytes) -> str:
    """Return ``utf-16-le`` or ``utf-16-be`` if NUL bytes alternate with ASCII ones; else an empty string."""
    even = raw[:_SAMPLE_BYTES:2]
    odd = raw[1:_SAMPLE_BYTES:2]
    for codec, low, high in (("utf-16-le", even, odd), ("utf-16-be", odd, even)):
        if high.count(0) > len(high) / 4 and low.count(0) < high.count(0) / 10:
            return codec

    return ""


def is_utf8(raw: bytes) -> bool:
    """Return whether bytes are valid UTF-8."""
    try:
        return raw.isascii() or bool(raw.decode())
    except UnicodeDecodeError:
        return False


def split_words(text: str) -> list[str]:
    """Return a text's words that are not ASCII, with any symbols that they touch."""
    return [word for word in _WORD.findall(text) if not word.isascii()]


def guess_code_page(chunks: Iterable[bytes], known_words: Mapping[str, int]) -> Guess:
    """Guess the code page of a text. There is none if the text is UTF-8, damaged UTF-8, or binary.

    >>> guess_code_page(["kuřák,nekuřák".encode("cp1250")], {}).codec
    'cp1250'

    Args:
        chunks: the text, in pieces that end with whole lines.
        known_words: case-folded words that it may hold, each with the number of occurrences from which it counts.
    """
    tokens = _sample_tokens(chunks)
    if all(map(is_utf8, tokens)):
        return Guess()

    readings = [_read(tokens, codec, chaos, known_words) for codec, chaos in _list_candidates(tokens).items()]
    readings.sort(key=_rank)
    if not readings or _is_damaged_utf8(readings[0]):
        return Guess()
    return Guess(readings[0].codec, _describe_doubt(readings))


def warn_of_guess(table: RawTable, where: object) -> None:
    """Warn if the code page of a table's file was guessed; ``where`` names the file."""
    doubt = table.layouts[0].encoding_doubt
    if doubt:
        warnings.warn(f"{where} {doubt}", stacklevel=2)


def _sample_tokens(chunks: Iterable[bytes]) -> dict[bytes, int]:
    """Count the first runs of letters that have a byte beyond ASCII, and return the most frequent ones."""
    matches = (match for chunk in chunks if not chunk.isascii() for match in _NON_ASCII_TAIL.finditer(chunk))

    counts = Counter[bytes]()
    for match in islice(matches, _MAX_TOKENS):
        before = match.string[max(match.start() - _MAX_PREFIX_BYTES, 0) : match.start()]
        prefix = _ASCII_PREFIX.findall(before)[0]
        counts[prefix + match[0]] += 1

    return dict(counts.most_common(_MAX_DISTINCT_TOKENS))


def _list_candidates(tokens: Iterable[bytes]) -> dict[str, float]:
    """Return the code pages that can decode the tokens, each with charset-normalizer's measure of noise in the result."""
    from charset_normalizer import from_bytes

    # Its checks of unusual characters only apply to longer texts, so a few tokens are repeated.
    sample = b" ".join(tokens) + b" "
    sample *= max(1, 256 // len(sample))

    candidates = {}
    for codec in CODE_PAGES:
        # Asked for several at once, it skips those that resemble one that it has rejected.
        match = from_bytes(
            sample, cp_isolation=[codec], threshold=float("inf"), preemptive_behaviour=False, enable_fallback=False
        ).best()
        if match is not None and _can_decode(sample, codec):
            candidates[codec] = match.chaos
    return candidates


def _can_decode(raw: bytes, codec: str) -> bool:
    """Return whether a code page has a character for every byte. charset-normalizer may only have tried a part."""
    return "\ufffd" not in raw.decode(codec, "replace")


def _read(tokens: Mapping[bytes, int], codec: str, chaos: float, known_words: Mapping[str, int]) -> _Reading:
    """Decode the tokens, and weigh each word's plausibility by its frequency."""
    texts = {token: token.decode(codec) for token in tokens}

    occurrences = Counter[str]()
    plausibility = 0.0
    for token, count in tokens.items():
        plausibility += count * _rate_text(texts[token], codec)
        for word in split_words(texts[token]):
            occurrences[word.casefold()] += count

    known = sum(word in known_words and count >= known_words[word] for word, count in occurrences.items())
    return _Reading(codec, texts, known, plausibility, chaos)


def _rate_text(text: str, codec: str) -> float:
    return min((rate_word(word, codec) for word in split_words(text)), default=0.0)


def _rank(reading: _Reading) -> tuple[int, float, bool, float, int]:
    """Return a key under which the best reading sorts first.

    Windows-1252 wins a tie, since it is by far the most common. The measure of noise is not asked about it, because it
    penalizes a list of correct but heavily accented words.
    """
    is_western = reading.codec == "cp1252"
    noise = round(reading.chaos, 1)
    return -reading.known_words, -reading.plausibility, not is_western, noise, CODE_PAGES.index(reading.codec)


def _is_damaged_utf8(best: _Reading) -> bool:
    """Return whether the text is partly UTF-8, so that no single encoding reads it.

    Some East Asian words are valid UTF-8 by chance, but they are then plausible in their code page too.
    """
    misread = [token for token, text in best.texts.items() if is_utf8(token) and _rate_text(text, best.codec) < 1]
    has_multibyte_characters = any(len(text) < len(token) for token, text in best.texts.items())
    is_latin = any(character.isascii() for text in best.texts.values() for character in text)
    tolerated = 0 if is_latin and not has_multibyte_characters else _MAX_UTF8_SHARE * len(best.texts)
    return len(misread) > tolerated


def _describe_doubt(readings: Sequence[_Reading]) -> str:
    """Return the warning, which quotes the word on which the best reading differs from the next ones."""
    best, *others = readings

    def list_disagreements(token: bytes) -> list[bool]:
        return [other.texts[token] != best.texts[token] for other in others]

    token = max(best.texts, key=list_disagreements)
    codec_by_text: dict[str, str] = {}
    for reading in readings:
        codec_by_text.setdefault(reading.texts[token], reading.codec)

    quoted = [f"{text[:_MAX_QUOTED_CHARS]!r} in {codec}" for text, codec in codec_by_text.items()]
    alternatives = ", ".join(quoted[1 : _MAX_ALTERNATIVES + 1])
    comparison = f", but {alternatives}" if alternatives else ""
    return (
        f"is not UTF-8, so its encoding was guessed: it reads {quoted[0]}{comparison}; set encoding={best.codec} to "
        "confirm it, or set the right one"
    )
