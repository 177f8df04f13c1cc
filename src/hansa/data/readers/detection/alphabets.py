"""How plausible a word is as text in a code page, judged by the alphabets of the languages that use that code page.

A table often has only a few words beyond ASCII, such as those for yes and no. That is too little for letter frequencies,
but a misreading usually mixes the letters of several languages, or puts symbols and capitals inside a word.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

_WESTERN: Final = (
    "äöüßé",  # German
    "àâæçéèêëîïôœùûüÿ",  # French
    "áéíñóúü",  # Spanish
    "àáâãçéêíóôõúü",  # Portuguese
    "àçèéìíïòóùúü",  # Italian and Catalan
    "áäèéëíïóöúü",  # Dutch
    "åæøéóòô",  # Danish and Norwegian
    "åäöõüéšž",  # Swedish, Finnish and Estonian
    "áæðéíóöúýþ",  # Icelandic
)
_CENTRAL: Final = (
    "áčďéěíňóřšťúůýž",  # Czech
    "áäčďéíĺľňóôŕšťúýž",  # Slovak
    "ąćęłńóśźż",  # Polish
    "áéíóöőúüű",  # Hungarian
    "čćđšž",  # Croatian and Slovene
    "ăâîşţ",  # Romanian
)
_CYRILLIC: Final = ("абвгдеёжзийклмнопрстуфхцчшщъыьэюяіїєґў", "абвгдђежзијклљмнњопрстћуфхцчџшѓќѕ")
_ALPHABETS: Final = {
    "cp1252": _WESTERN,
    "cp1254": ("âçğıi̇îöşûü",),
    "cp1250": _CENTRAL,
    "cp1257": ("ąčęėįšųūž", "āčēģīķļņšūž"),
    "gbk": (),
    "cp932": (),
    "cp949": (),
    "cp950": (),
    "cp1251": _CYRILLIC,
    "cp1253": ("αβγδεζηθικλμνξοπρστυφχψωςάέήίόύώϊϋΐΰ",),
    "cp1255": ("אבגדהוזחטיכךלמםנןסעפףצץקרשת",),
    "cp1256": ("ءآأؤإئابةتثجحخدذرزسشصضطظعغفقكلمنهوىيپچژکگ",),
    "iso-8859-2": _CENTRAL,
    "cp850": _WESTERN,
    "macintosh": _WESTERN,
    "cp866": _CYRILLIC,
    "koi8-r": _CYRILLIC,
}
"""The letters beyond ASCII of each language, by code page. The East Asian ones are in :data:`_COMMON_LEAD_BYTES`."""
CODE_PAGES: Final = tuple(_ALPHABETS)
"""The code pages that are guessed, by names that iconv knows too. Of two that are equally plausible, the earlier one is the more likely."""

_COMMON_LEAD_BYTES: Final = {
    "gbk": (0xA1, 0xA3, *range(0xB0, 0xD8)),
    "cp932": (0x81, 0x82, 0x83, *range(0x88, 0x99)),
    "cp949": (0xA1, 0xA3, *range(0xB0, 0xC9)),
    "cp950": (0xA1, *range(0xA4, 0xC7)),
}
"""The first bytes of the punctuation and the everyday characters, which each standard lists before the rare ones."""
_SYMBOLS: Final = "€£¥¢§©®™°±²³µ¼½¾ªº«»¿¡´‘’“”„–—…•‰№×÷·\xa0\xad"
_SEPARATORS: Final = re.compile("[’´–—°²µ·×\xa0\xad]")
"""The symbols that may stand between two letters."""
_VOWELS: Final = frozenset("аеёиоуыэюяіїєъαεηιουωάέήίόύώ")
_IMPOSSIBLE: Final = re.compile(r"^[ьыъ]|[аеиоуыэюя][ьыъ]|[бвгджзклмнпрстфхцчшщ]й|[ςךםןףץ].|[άέήίόύώ].*[άέήίόύώ]")
"""Letters in positions that the spelling rules of their script forbid."""
_UNUSUAL: Final = re.compile(r"[ýìù].|[õþ]$|ã[^eiosz]|ñ[^aeiouáéíóúãê]|^[^àáåèéíóöø]$")
"""Rare positions of Western letters, which are common for the letters that the same bytes mean in other code pages."""


def rate_word(word: str, codec: str) -> float:
    """Return how plausible a word is in a code page, from 0 to 1.

    >>> rate_word("kuřák", "cp1250"), rate_word("kuøák", "cp1252"), rate_word("òàê", "cp1252")
    (1.0, 0.0, 0.0)
    """
    if codec in _COMMON_LEAD_BYTES:
        return _rate_east_asian(word, codec)

    parts = _SEPARATORS.split(word.strip(_SYMBOLS))
    has_letters_and_symbols = word.strip(_SYMBOLS) not in ("", word)
    rating = min(_rate_letters(part, _ALPHABETS[codec]) for part in parts)

    # A symbol beside a word, as in m² or °C, is usual only if the word is ASCII.
    return min(rating, 0.75) if has_letters_and_symbols and not "".join(parts).isascii() else rating


def _rate_letters(word: str, alphabets: tuple[str, ...]) -> float:
    """Rate a word without symbols in an alphabetic script."""
    lower = word.lower()
    letters = {letter for letter in lower if not letter.isascii()}
    if not letters:
        return 1.0

    is_in_one_language = any(letters.issubset(alphabet) for alphabet in alphabets)
    has_inner_capital = any(
        before.islower() and letter.isupper() and not letter.isascii() for before, letter in pairwise(word)
    )
    if not is_in_one_language or has_inner_capital or _IMPOSSIBLE.search(lower):
        return 0.0

    # Latin words have some ASCII letters, and those of other scripts have none.
    has_ascii = any(letter.isascii() for letter in word)
    is_latin = max(letters) < "\N{GREEK CAPITAL LETTER HETA}"
    if is_latin:
        if not has_ascii and len(word) > 1:
            return 0.0
        return 0.75 if _UNUSUAL.search(lower) else 1.0

    writes_vowels = lower != word.upper()  # Hebrew and Arabic have neither capitals nor letters for all vowels
    if has_ascii:
        return 0.0
    if writes_vowels and len(word) > 1 and _VOWELS.isdisjoint(letters):
        return 0.5
    return 1.0


def _rate_east_asian(word: str, codec: str) -> float:
    """Rate a word by its share of everyday characters. One with ASCII letters may be a misread Western word."""
    encoded = [character.encode(codec, "replace") for character in word if not character.isascii()]
    lowest_trail_byte = 0xA1 if codec in ("gbk", "cp949") else 0x40  # the lower ones extend these two standards
    is_common = [pair[0] in _COMMON_LEAD_BYTES[codec] and pair[1:] >= bytes([lowest_trail_byte]) for pair in encoded]

    share = sum(is_common) / len(encoded)
    return share if len(encoded) == len(word) else share / 2
