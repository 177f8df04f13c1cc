"""Numbers as spreadsheets and locales write them: with separators, currency signs, units and accounting negatives.

A cell is read in two steps, because its value depends on the decimal mark, which only the whole column can decide.
:func:`split_quantity` separates the sign, the digits and the unit. :meth:`Quantity.parse` then gives the value under one
decimal mark.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple
from unicodedata import normalize

DECIMAL_MARKS: Final = (".", ",")
TIME_UNITS: Final = frozenset(("ms", "s", "min", "h", "day", "week", "month", "year"))
SCALING_UNITS: Final = frozenset(("%", "‰", "k", "K", "M", "B", "bn", "mn"))
"""Suffixes that scale a number, so that it cannot be compared with a bare one, which may be 0.35 or 35 for 35%."""
_CURRENCY_SIGNS: Final = "$€£¥₹₩₽₺₪₫฿₴₦₱"
_CURRENCY_CODES: Final = "USD EUR GBP CHF JPY CNY INR CAD AUD NZD SEK NOK DKK PLN CZK HUF BRL MXN ZAR KRW SGD HKD"
_UNIT_SPELLINGS: Final = (
    "kg kgs kilo kilos, g, mg, μg ug mcg, ng, lb lbs, oz, km, m, cm, mm, μm, nm, mi mile miles, ft, in inch inches, "
    "l L, ml, dl, cl, cc, m2 sqm, sqft, ha, mmHg, kPa, hPa, bar, psi, bpm, Hz, kHz, MHz, GHz, kcal, kJ, kW, kWh, MWh, "
    "°C, °F, °, mph, kB, MB, GB, TB, IU, Gy, ppm, dB, ms, s sec secs second seconds, min mins minute minutes, "
    "h hr hrs hour hours, day days d, week weeks wk wks, month months mo mos, year years y yr yrs, "
    "$ USD US$, € EUR euro euros, £ GBP, ₹ INR Rs Rs., CHF Fr., kr kr., zł PLN, Kč CZK, R$ BRL, 円, 元, %"
)
"""Groups of spellings, separated by commas. The first spelling of a group is the canonical one."""


def _index_units() -> dict[str, str]:
    """Map each spelling to its canonical unit. Case is ignored except in single letters: 4G is not 4 grams."""
    units = {code.casefold(): code for code in _CURRENCY_CODES.split()}
    for group in _UNIT_SPELLINGS.split(", "):
        spellings = group.split()
        for spelling in spellings:
            key = spelling.casefold() if len(spelling) > 1 else spelling
            units[key] = spellings[0]
    return units


def _compile_digits(decimal: str, thousands: str, other_grouping: str = "") -> re.Pattern[str]:
    """Return the pattern of an unsigned number. Apostrophes or spaces may also group digits, but only one kind."""
    # One to three digits, and then groups of three that all follow the same separator, as in 1,234,567.
    grouped = rf"[1-9]\d{{0,2}}(?P<group>[{thousands}' ])\d{{3}}(?:(?P=group)\d{{3}})*"
    return re.compile(
        rf"(?P<integer>\d*|{grouped}{other_grouping})(?:[{decimal}](?P<fraction>\d+))?(?P<exponent>[eE][-+]?\d+)?"
    )


_UNITS: Final = _index_units()
_KNOWN_UNITS: Final = frozenset((*_UNITS.values(), *_CURRENCY_SIGNS))
_RATIO_UNIT: Final = re.compile(r"([mμunpkc]?(g|m|mol|l|eq|u|iu)|cells|beats)?/([mμudkc]?(l|g|m[23]?|mol)|h|s|min|day)")
"""Matches concentrations and rates, such as mg/dl, kg/m2 and beats/min."""
_QUANTITY: Final = re.compile(
    # A sign and a currency, as in -$5.
    rf"(?P<outer>[-+]?) ?(?P<prefix>[A-Z]{{0,2}}[{_CURRENCY_SIGNS}]|{_CURRENCY_CODES.replace(' ', '|')}|Rs\.?|Fr\.|kr\.?)? ?"
    # The digits, or a dash for zero, with a sign or parentheses next to them, as in $-5, $(5) and 5.00-.
    r"(?P<inner>[-+(]?)(?P<digits>(?:\d+(?:[.,' ]\d+)*|[.,]\d+)(?:[eE][-+]?\d+)?|-)(?P<close>[-)]?) ?"
    # A unit, such as kg, % or ml/min/1.73 m2.
    rf"(?P<suffix>(?:[^\W\d_]|[%‰°/\"{_CURRENCY_SIGNS}])(?:[^\W\d_]|/1\.73 ?|[./ ]){{0,19}}(?:(?<=m)\^?[23])?)?"
)
_INDIAN_GROUPING: Final = r"|[1-9]\d?(?:,\d\d)+,\d{3}"  # as in 12,34,567
_DIGITS: Final = {
    ".": _compile_digits(decimal=".", thousands=",", other_grouping=_INDIAN_GROUPING),
    ",": _compile_digits(decimal=",", thousands="."),
}
_PERIOD_GROUPED: Final = re.compile(r"[-+]?[1-9]\d{0,2}\.\d{3}%?")
"""Matches a number such as 21.500, whose period may be a thousands separator."""
_PUNCTUATION: Final = str.maketrans({"\N{MINUS SIGN}": "-", "\N{EN DASH}": "-", "’": "'", "\u200b": None})


class Quantity(NamedTuple):
    """A cell split into its sign, its digits with their separators, and its canonical unit (empty for none)."""

    sign: int
    digits: str
    unit: str

    def parse(self, decimal: str) -> float | None:
        """Return the value under a decimal mark, or None if the separators contradict it."""
        match = _DIGITS[decimal].fullmatch(self.digits)
        if not match:
            return None

        integer = re.sub(r"\D", "", match["integer"]) or "0"
        fraction = match["fraction"] or "0"
        exponent = match["exponent"] or ""
        return self.sign * float(f"{integer}.{fraction}{exponent}")


def split_quantity(text: str) -> Quantity | None:
    """Split a cell into a quantity, or return None if it is not one.

    >>> split_quantity("($8,600.00)"), split_quantity("86 KG")
    (Quantity(sign=-1, digits='8,600.00', unit='$'), Quantity(sign=1, digits='86', unit='kg'))
    """
    if not text.isascii():
        text = normalize("NFKC", text).translate(_PUNCTUATION)

    is_enclosed = text.startswith("(") and text.endswith(")")
    if is_enclosed:
        text = text[1:-1]

    match = _QUANTITY.fullmatch(" ".join(text.split()))
    if not match:
        return None

    outer_sign, prefix, inner_sign, digits, close, suffix = match.groups("")
    unit = canonicalize_unit(prefix) + canonicalize_unit(suffix)

    # Parentheses must be balanced, and the sign may be written in only one way.
    if (inner_sign == "(") != (close == ")"):
        return None
    has_trailing_minus = close == "-"
    sign_notations = [is_enclosed, outer_sign != "", inner_sign != "", has_trailing_minus]
    if sign_notations.count(True) > 1:
        return None

    if digits == "-":  # the accounting format's zero
        return Quantity(1, "0", unit) if is_currency(unit) else None
    if has_trailing_minus and digits.isdigit():  # a grade such as 2-; ERP exports with a trailing minus have decimals
        return None

    # Only accountants write a negative number in parentheses. A laboratory's (4.2) is a doubtful positive one.
    has_parentheses = is_enclosed or inner_sign == "("
    if has_parentheses and not is_currency(unit):
        return None

    is_negative = has_parentheses or has_trailing_minus or "-" in (outer_sign, inner_sign)
    sign = -1 if is_negative else 1
    return Quantity(sign, digits, unit)


def canonicalize_unit(unit: str) -> str:
    """Return one spelling for the case variants, plurals and abbreviations of a unit."""
    unit = normalize("NFKC", unit)
    if len(unit) < 2:
        return _UNITS.get(unit, unit)

    folded = unit.casefold()
    if folded in _UNITS:
        return _UNITS[folded]
    return folded if "/" in unit else unit


def is_known_unit(unit: str) -> bool:
    """Return whether a canonical suffix is certainly a unit, unlike the letter of the stage 3a."""
    return unit in _KNOWN_UNITS or is_currency(unit) or bool(_RATIO_UNIT.fullmatch(unit))


def is_currency(unit: str) -> bool:
    """Return whether a canonical unit is a currency."""
    return bool(unit) and (unit[-1] in _CURRENCY_SIGNS or unit in _CURRENCY_CODES.split())


def find_unit_conflict(units: Iterable[str]) -> tuple[str, str] | None:
    """Return two incompatible units of one column in different tables. A bare number fits any unit but a scaling one."""
    distinct = sorted(set(units))
    if not any(_is_scaling(unit) for unit in distinct):
        distinct = [unit for unit in distinct if unit]

    if len(distinct) > 1:
        return distinct[0], distinct[1]
    return None


def _is_scaling(unit: str) -> bool:
    """Return whether a suffix scales its number, as k and $M do, and kB and MB do not."""
    return unit[-1:] in SCALING_UNITS and (unit == "%" or not is_known_unit(unit))


def find_thousands_mark(quantities: Iterable[Quantity], decimal: str) -> str:
    """Return the first thousands separator among quantities that are valid under ``decimal``; empty for none."""
    for quantity in quantities:
        for mark in ".,' ":
            if mark != decimal and mark in quantity.digits:
                return mark
    return ""


def find_period_grouped(texts: Iterable[str]) -> str:
    """Return a cell such as 21.500 if every period in a column may be a thousands separator; else an empty string."""
    example = ""
    for text in texts:
        if "." in text and text != ".":
            if not _PERIOD_GROUPED.fullmatch(text):
                return ""
            example = example or text

    return example
