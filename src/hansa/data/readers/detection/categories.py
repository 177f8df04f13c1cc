"""Spellings of categories: which cells are one category, and which only look alike.

A cell's *label* is the spelling of the category that it stands for. Labels are chosen in one of two ways:

- Without a codebook, each file's cells are labelled on their own (:func:`label_cells` or :func:`merge_stray_spellings`),
  and :func:`align_vocabularies` then gives the labels of all files one spelling.
- With a codebook, :class:`DeclaredCategories` matches each cell to one of its categories.

A *code* is an identifier that is written in digits, such as the ZIP code 01234, and that must not be read as a number.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Final, final

from hansa.core.table import spelling

# The readers take all their rules on spellings from this module. SQL expressions share these.
BOOLEAN_WORDS: Final = spelling.BOOLEAN_WORDS
fold: Final = spelling.fold
fold_category: Final = spelling.fold_category
fold_spaces: Final = spelling.fold_spaces
parse_boolean: Final = spelling.parse_boolean

_DECIMAL: Final = re.compile(r"[-+]?[0-9]{1,400}([.,][0-9]{1,400})?")
_ZERO_PADDED: Final = re.compile(r"0[0-9]+(\.[0-9]+)?")
_EXPONENT_CODE: Final = re.compile(r"[0-9]+[eE][0-9]+")
_ROUNDED_CODE: Final = re.compile(r"[1-9](?:[.,](?P<decimals>[0-9]+))?E\+(?P<exponent>[1-9][0-9])")
_MIN_TYPO_LETTERS: Final = 5
_MAX_TYPO_LETTERS: Final = 30
_TYPO_RATIO: Final = 10
"""A name is only taken for a misspelling of one that is at least this many times as frequent."""


def is_zero_padded(text: str) -> bool:
    """Return whether a cell is a number with leading zeros."""
    return text.startswith("0") and bool(_ZERO_PADDED.fullmatch(text))


def is_verbatim_code(text: str) -> bool:
    """Return whether a cell parses as a number but would lose its identity as one, as 042 and 12E3 would."""
    return is_zero_padded(text) or bool(_EXPONENT_CODE.fullmatch(text))


def is_rounded_code(text: str) -> bool:
    """Return whether a cell is a long code that Excel has rounded to scientific notation, such as 4.00123E+11."""
    match = _ROUNDED_CODE.fullmatch(text)
    if match is None:
        return False

    # Excel shows numbers of twelve or more digits in this way. Digits are lost if the mantissa is shorter than that.
    decimals = match["decimals"] or ""
    exponent = int(match["exponent"])
    return exponent >= 11 and len(decimals) < exponent


def find_unparsed_value(texts: Collection[str]) -> str:
    """Return an example if most cells follow one pattern of digits, as 120/80 and 5'11" do; else an empty string."""
    patterns = {text: _to_pattern(text) for text in texts}
    if not patterns:
        return ""

    pattern, count = Counter(patterns.values()).most_common(1)[0]
    looks_numeric = re.match(r"\W*9\W", pattern) or "9:9" in pattern  # it starts with a number, or holds a time
    if count > 0.8 * len(texts) and looks_numeric:
        return next(text for text in texts if patterns[text] == pattern)
    return ""


def _to_pattern(text: str) -> str:
    """Replace each number by 9 and each word by a, so that "120/80 mmHg" becomes "9/9 a"."""
    text = re.sub(r"\d+(?:[.,]\d+)*", "9", text)
    return re.sub(r"[^\W\d]+", "a", text)


def find_numeric_collision(texts: Iterable[str]) -> tuple[str, str] | None:
    """Return two different cells that are equal as numbers, or None."""
    first_by_key: dict[object, str] = {}
    for text in texts:
        first = first_by_key.setdefault(_spelling_key(text), text)
        if first != text:
            return first, text
    return None


def label_cells(texts: Collection[str], canonicalize: Callable[[str], str]) -> dict[str, str]:
    """Map one file's distinct cells to categories. 1 and 1.0 are one, but 345.1 and 345.10 are two if both occur."""
    decimals = (text for text in texts if "." in text and not is_zero_padded(text))
    if find_numeric_collision(decimals):
        return {text: text for text in texts}
    return {text: canonicalize(text) for text in texts}


def merge_stray_spellings(texts: Collection[str], placeholders: Collection[str]) -> dict[str, str]:
    """Map one file's distinct cells to categories, merging variants in whitespace or a final period, and in a truth value.

    Case variants of other words stay apart, because the genotypes AA, Aa and aa differ.

    >>> merge_stray_spellings(["Yes", "YES", "Y", "no"], ())
    {'Yes': 'yes', 'YES': 'yes', 'Y': 'yes', 'no': 'no'}
    """
    is_boolean = all(text in placeholders or parse_boolean(text) is not None for text in texts)

    labels = {text: text for text in texts}
    for key, variants in _group_variants(texts, placeholders, is_boolean).items():
        if len(variants) < 2:
            continue
        label = _choose_boolean_label(key, variants) if isinstance(key, bool) else str(key)
        if label is not None:
            labels |= dict.fromkeys(variants, label)

    # A merged truth value is in lower case. The other one must follow, so that "no" still sorts before "yes".
    if is_boolean and any(label != text for text, label in labels.items()):
        labels = {text: label if text in placeholders else label.casefold() for text, label in labels.items()}

    return labels


def _group_variants(texts: Collection[str], placeholders: Collection[str], is_boolean: bool) -> dict[object, list[str]]:
    """Group the cells of a boolean column under True or False, and any others under their common spelling."""
    groups = defaultdict[object, list[str]](list)
    for text in texts:
        if is_boolean and text not in placeholders:
            groups[parse_boolean(text)].append(text)
        elif fold(text) in ("yes", "no", "true", "false"):
            groups[fold(text)].append(text)
        else:
            groups[spelling.strip_period(fold_spaces(text))].append(text)
    return groups


def _choose_boolean_label(truth: bool, variants: Sequence[str]) -> str | None:
    """Return the preferred word among the variants of a truth value, or None if they should stay apart."""
    words = {fold(text) for text in variants}
    preference = (*spelling.NON_LATIN_BOOLEAN_WORDS[truth], *BOOLEAN_WORDS[truth])
    label = next((word for word in preference if word in words), "")
    if not spelling.is_whole_word(label) and len(words) > 1:  # N and F need not both mean no
        return None
    return label


def align_vocabularies(vocabularies: Sequence[Collection[str]]) -> dict[str, str]:
    """Map the categories of several files to one spelling each.

    Variants are merged only if no single file tells any apart, and never codes with different amounts of padding.

    >>> align_vocabularies([["Oslo", "01"], ["OSLO", "1"]])
    {'Oslo': 'Oslo', '01': '01', 'OSLO': 'Oslo', '1': '01'}
    """
    texts = list(dict.fromkeys(text for vocabulary in vocabularies for text in vocabulary))
    if len(vocabularies) < 2:
        return {text: text for text in texts}

    # Spellings are variants if they have the same key. Single letters alone, such as T and F, need not be truth values.
    is_boolean = all(parse_boolean(text) is not None for text in texts) and any(map(spelling.is_whole_word, texts))
    key: Callable[[str], object] = parse_boolean if is_boolean else _spelling_key
    is_told_apart = any(len(set(map(key, words))) < len(words) for words in vocabularies)
    if is_told_apart or not _has_one_width(texts):
        return {text: text for text in texts}

    # A zero-padded spelling is preferred, and then one that is neither in capitals nor all digits. In Russian, "yes" sorts
    # before "no", which would swap the positive class, so Latin truth words and digits come first.
    def rank(text: str) -> tuple[bool, bool, bool]:
        return not is_zero_padded(text), spelling.is_non_latin_boolean(text), text.isupper() or text.isdigit()

    preferred: dict[object, str] = {}
    for text in sorted(texts, key=rank):
        preferred.setdefault(key(text), text)

    return {text: preferred[key(text)] for text in texts}


@final
class DeclaredCategories:
    """Matches cells to the categories of a codebook or a recipe. Each cell is matched independently of the others.

    >>> list(map(DeclaredCategories(["no", "yes"]).match, ["YES", "False", "maybe"]))
    ['yes', 'no', None]
    """

    def __init__(self, categories: Sequence[str]) -> None:
        self._exact = frozenset(categories)
        self._has_padding = any(map(is_zero_padded, categories))
        self._ignores_padding = _has_one_width(categories)

        self._by_key = defaultdict[object, list[str]](list)
        for category in categories:
            self._by_key[_spelling_key(category)].append(category)

        # If the categories are distinct truth values, apart from "missing", a cell may spell one in any way.
        truths = {parse_boolean(category): category for category in categories if category != "missing"}
        is_boolean = None not in truths and len(truths) == len(self._exact - {"missing"})
        self._by_truth = truths if is_boolean else {}

    def match(self, text: str) -> str | None:
        """Return the category that a cell means, or None if there is none or more than one."""
        if text in self._exact:
            return text

        # Among padded codes, a number only matches if it has lost its padding and the codes have one width.
        if self._has_padding and _DECIMAL.fullmatch(text):
            may_have_lost_padding = self._ignores_padding and not is_zero_padded(text)
            if not may_have_lost_padding:
                return None

        candidates = self._by_key.get(_spelling_key(text), [])
        if len(candidates) == 1:
            return candidates[0]
        return self._by_truth.get(parse_boolean(text))


def _has_one_width(texts: Iterable[str]) -> bool:
    """Return whether the zero-padded codes have one width that no other code exceeds, as ZIP codes and months do."""
    codes = [text for text in texts if text.isdigit()]
    width = max(map(len, codes), default=0)
    return all(len(code) == width for code in codes if is_zero_padded(code))


def _spelling_key(text: str) -> object:
    """Return the key under which cells are equal if they are the same number, or differ only in spelling."""
    if _DECIMAL.fullmatch(text):
        return Decimal(text.replace(",", "."))
    return fold_category(text)


def match_names(wanted: Iterable[str], names: Collection[str]) -> Mapping[str, str]:
    """Map column names to the ``wanted`` spellings that they match, ignoring case and whitespace, if only they do.

    >>> match_names(["age", "x"], ["AGE", "X", "x"])
    {'AGE': 'age'}
    """
    wanted = dict.fromkeys(wanted)
    absent = [name for name in wanted if name not in names]
    if not absent:
        return {}

    names_by_key = defaultdict[str, list[str]](list)
    for name in names:
        names_by_key[fold(name)].append(name)

    renames = {}
    for name in absent:
        candidates = names_by_key[fold(name)]
        if len(candidates) == 1 and candidates[0] not in wanted:
            renames[candidates[0]] = name
    return renames


def find_typo(counts: Mapping[str, int]) -> tuple[str, str] | None:
    """Return a rare name and the frequent one from which it differs by one letter or by two swapped ones.

    Short words, numbers and Roman numerals are not compared, since their neighbours are usually categories too.

    >>> find_typo({"positive": 90, "postive": 2}), find_typo({"stage II": 90, "stage III": 2})
    (('postive', 'positive'), None)
    """
    # Two such words become equal if at most one letter is deleted from each. Frequent names are indexed first.
    name_by_key: dict[tuple[tuple[str, ...], int, str], str] = {}
    for name in sorted(counts, key=counts.__getitem__, reverse=True):
        for key in _iter_typo_keys(name):
            frequent = name_by_key.setdefault(key, name)
            if counts[name] * _TYPO_RATIO <= counts[frequent]:
                return name, frequent

    return None


def _iter_typo_keys(name: str) -> Iterator[tuple[tuple[str, ...], int, str]]:
    """Yield the keys that a name shares with its misspellings.

    A key holds the name's other words, the position of one word, and that word with at most one letter deleted.
    """
    words = name.split()
    for position, word in enumerate(words):
        if not (word.isalpha() and _MIN_TYPO_LETTERS <= len(word) <= _MAX_TYPO_LETTERS):
            continue

        # The first and last letters stay, because they tell "typical" from "atypical" and "typeA" from "typeB".
        variants = {word, *(word[:index] + word[index + 1 :] for index in range(1, len(word) - 1))}
        other_words = (*words[:position], *words[position + 1 :])
        for variant in sorted(variants):
            yield other_words, position, variant
