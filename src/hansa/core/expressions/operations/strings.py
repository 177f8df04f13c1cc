"""Functions of text. Each is computed once for each distinct combination of its arguments, not once for each row.

Every search within a string ignores case, as comparisons do.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache, partial, reduce
from typing import Any, Final

import numpy as np

from hansa.core.expressions.limits import MAX_TEXT_LENGTH
from hansa.core.expressions.operations.conversions import encode_distinct
from hansa.core.expressions.operations.vectors import ALL, Kind, Vector, both, look_up, make_null
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array

_MAX_DENSE_COMBINATIONS: Final = 1 << 20
"""Up to this many possible combinations, those that occur are marked in an array, which is faster than sorting."""


def _apply(function: Callable[..., Any], kind: Kind, *arguments: Vector) -> Vector:
    """Apply a function of strings and integers that returns a value of ``kind``, or None for NULL."""
    if any(argument.kind == "text" and not argument.categories for argument in arguments):
        return make_null(kind)

    codes, combinations = _find_combinations(arguments)
    results = [function(*combination) for combination in combinations]

    valid = reduce(both, (argument.valid for argument in arguments))
    if None in results:
        valid = both(valid, look_up(np.array([result is not None for result in results]), codes))

    if kind == "text":
        return Vector("text", codes, valid, [result or "" for result in results])
    table = np.array([result or 0 for result in results], bool if kind == "boolean" else np.int64)
    return Vector(kind, look_up(table, codes), valid, is_whole=True)


def _find_combinations(arguments: Sequence[Vector]) -> tuple[Array, list[tuple[Any, ...]]]:
    """Return each row's index into the distinct combinations of the arguments, and those."""
    codes: Array = np.zeros(1, np.intp)
    combinations: list[tuple[Any, ...]] = [()]
    for argument in arguments:
        argument_codes, values = _encode(argument)
        if len(values) == 1:
            combinations = [(*combination, values[0]) for combination in combinations]
        elif len(combinations) == 1:
            codes = argument_codes
            combinations = [(*combinations[0], value) for value in values]
        elif not values or not combinations:
            return np.zeros(0, np.intp), []
        else:
            outer = np.clip(codes, 0, len(combinations) - 1).astype(np.int64)
            pairs = outer * len(values) + np.clip(argument_codes, 0, len(values) - 1)
            distinct, codes = _renumber(pairs, len(combinations) * len(values))
            combinations = [(*combinations[pair // len(values)], values[pair % len(values)]) for pair in distinct]
    return codes, combinations


def _encode(argument: Vector) -> tuple[Array, Sequence[Any]]:
    if argument.kind == "text":
        return argument.values, argument.categories
    codes, numbers = encode_distinct(argument)
    return codes, [round(number) for number in numbers]


def _renumber(codes: Array, bound: int) -> tuple[list[int], Array]:
    """Return the distinct codes, which lie below ``bound``, and each row's index into them."""
    if bound > _MAX_DENSE_COMBINATIONS:
        distinct, indices = np.unique(codes, return_inverse=True)
        return distinct.tolist(), indices

    occurs = np.zeros(bound, bool)
    occurs[codes] = True
    return np.flatnonzero(occurs).tolist(), (np.cumsum(occurs) - 1)[codes]


def _concatenate(*strings: Vector) -> Vector:
    """Compute CONCAT, which skips NULL."""
    filled = []
    for text in strings:
        codes = np.where(text.valid, text.values, len(text.categories))
        filled.append(Vector("text", codes, ALL, [*text.categories, ""]))
    return reduce(partial(_apply, _join, "text"), filled)


def _join(left: str, right: str) -> str | None:
    is_too_long = len(left) + len(right) > max(MAX_TEXT_LENGTH, len(left), len(right))
    return None if is_too_long else left + right


def _split(text: str, separator: str) -> list[str]:
    return re.split(re.escape(separator), text, flags=re.IGNORECASE)


def _replace(text: str, old: str, new: str) -> str | None:
    if not old:
        return text

    pieces = _split(text, old)
    length = len(text) + (len(pieces) - 1) * (len(new) - len(old))
    return None if length > max(MAX_TEXT_LENGTH, len(text)) else new.join(pieces)


def _take_part(text: str, separator: str, number: int) -> str:
    pieces = _split(text, separator) if separator else list(text)
    if number == 0 or abs(number) > len(pieces):
        return ""
    return pieces[number - 1 if number > 0 else number]


def _find(text: str, part: str) -> int:
    match = re.search(re.escape(part), text, re.IGNORECASE)
    return match.start() + 1 if match else 0


def _take_substring(text: str, start: int, length: int | None = None) -> str:
    """Count from 1, or from the end if ``start`` is negative. A negative length takes the characters before it."""
    first = start - 1 if start >= 0 else len(text) + start
    if length is None:
        return text[max(first, 0) :]

    low, high = sorted((first, first + length))
    return text[max(low, 0) : max(high, 0)]


def _take_right(text: str, count: int) -> str:
    return text[-count:] if count else ""


def _trim(strip: Callable[[str, str | None], str], text: str, characters: str | None = None) -> str:
    if characters is None:
        return strip(text, None)
    return strip(text, characters + "".join(other for other in characters.swapcase() if other.swapcase() in characters))


def _fold_part(part: str) -> str:
    """Fold a part of a string. A space at either end separates it from the rest, so that space stays."""
    return fold(f"|{part}|")[1:-1]


@lru_cache(maxsize=256)
def _compile_pattern(pattern: str, escape: str) -> list[tuple[re.Pattern[str], int]] | None:
    """Return the pieces between a LIKE pattern's percent signs, each with its length; None if it ends in an escape."""
    pieces: list[list[str]] = [[""]]  # each piece is the strings between its underscores
    characters = iter(pattern.strip())
    for character in characters:
        if character == escape:
            escaped = next(characters, None)
            if escaped is None:
                return None
            pieces[-1][-1] += escaped
        elif character == "%":
            pieces.append([""])
        elif character == "_":
            pieces[-1].append("")
        else:
            pieces[-1][-1] += character

    compiled = []
    for piece in pieces:
        strings = [_fold_part(text) for text in piece]
        compiled.append((re.compile(".".join(map(re.escape, strings)), re.DOTALL), len("_".join(strings))))
    return compiled


def _is_like(text: str, pattern: str, escape: str = "") -> bool | None:
    """Match a LIKE pattern. Each piece has a fixed length, so its first occurrence is best, and nothing backtracks."""
    pieces = _compile_pattern(pattern, escape)
    if pieces is None:
        return None

    key = fold(text)
    first, position = pieces[0]
    if len(pieces) == 1:
        return first.fullmatch(key) is not None
    if not first.match(key):
        return False

    for piece, _ in pieces[1:-1]:
        match = piece.search(key, position)
        if match is None:
            return False
        position = match.end()

    last, length = pieces[-1]
    start = len(key) - length
    return start >= position and last.fullmatch(key, start) is not None


OPERATIONS: Final[dict[str, Callable[..., Vector]]] = {
    "||": partial(_apply, _join, "text"),
    "CONCAT": _concatenate,
    "LOWER": partial(_apply, str.lower, "text"),
    "UPPER": partial(_apply, str.upper, "text"),
    "TRIM": partial(_apply, partial(_trim, str.strip), "text"),
    "LTRIM": partial(_apply, partial(_trim, str.lstrip), "text"),
    "RTRIM": partial(_apply, partial(_trim, str.rstrip), "text"),
    "LEFT": partial(_apply, lambda text, count: text[:count], "text"),
    "RIGHT": partial(_apply, _take_right, "text"),
    "SUBSTRING": partial(_apply, _take_substring, "text"),
    "SPLIT_PART": partial(_apply, _take_part, "text"),
    "REPLACE": partial(_apply, _replace, "text"),
    "LENGTH": partial(_apply, len, "number"),
    "STRPOS": partial(_apply, _find, "number"),
    "LIKE": partial(_apply, _is_like, "boolean"),
    "STARTS_WITH": partial(_apply, lambda text, part: fold(text).startswith(_fold_part(part)), "boolean"),
    "ENDS_WITH": partial(_apply, lambda text, part: fold(text).endswith(_fold_part(part)), "boolean"),
    "CONTAINS": partial(_apply, lambda text, part: _fold_part(part) in fold(text), "boolean"),
}
