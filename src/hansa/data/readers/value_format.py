"""The options that say how a table writes numbers, dates and missing values."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final, final

from hansa.config.schema import ASIDE
from hansa.data.readers.cells.typed import are_labels
from hansa.data.readers.detection.evidence import Evidence
from hansa.data.readers.detection.numbers import DECIMAL_MARKS
from hansa.errors import DataError

MISSING: Final = frozenset(
    (
        "",
        "?",
        "NA",
        "N/A",
        "n/a",
        "na",
        "NaN",
        "nan",
        "NAN",
        "Nan",
        "-NaN",
        "-nan",
        "NaT",
        "NULL",
        "null",
        "<NA>",
        "#N/A",
        "#NA",
        "#N/A N/A",
        "1.#QNAN",
        "-1.#QNAN",
        "1.#IND",
        "-1.#IND",
        "#DIV/0!",
        "#VALUE!",
        "#REF!",
        "#NAME?",
        "#NUM!",
        "#NULL!",
        "#SPILL!",
        "#CALC!",
        "#NV",
        "#WERT!",
        "#BEZUG!",
        "#ZAHL!",
        "#VALEUR!",
        "#N/D",
        "\\N",
    )
)
"""Strings that mean a missing value in any column, among them Excel's error cells."""
BLANKS: Final = frozenset((".", "..", "-", "--", "---", "–", "—", "*", "n.a.", "N.A.", "N/a", "n/A", "Null"))
"""Placeholders that name no class, so they also mean a missing label."""
NUMERIC_MISSING: Final = BLANKS | {"missing", "Missing", "MISSING", "unknown", "Unknown", "UNKNOWN"}
"""Strings that mean a missing value in a numeric column, but may be categories in a categorical one."""
ABSENT_WORDS: Final = NUMERIC_MISSING | {"none", "None", "NONE"}
"""Strings that identify nobody, and may be no class. Among numbers, "none" may also be zero, so it is an error there."""
_YEAR_FIRST: Final = re.compile(r"^(\d{4})[-/.](\d{1,2})[-/.](\d{1,2})(?!\d)")
_SECONDS_PER_DAY: Final = 86400


@final
@dataclass(frozen=True, slots=True)
class ValueFormat:
    """The format of a table's numbers, dates and missing values. The option names follow ``pandas.read_csv``.

    Args:
        decimal: the decimal separator.
        thousands: the thousands separator; empty for none.
        na_values: additional strings that mean a missing value; a mapping sets them per column.
        keep_default_na: whether :data:`MISSING` and :data:`NUMERIC_MISSING` also mean a missing value.
        parse_dates: date columns, converted to days since 1970-01-01.
        date_format: their ``strptime`` format; empty detects it.
        evidence: the context of the table being read, for detection; no part of a recipe.

    Raises:
        DataError: a separator is not a single character, or both are the same.
    """

    decimal: str = "."
    thousands: str = ""
    na_values: tuple[str, ...] | Mapping[str, Sequence[str]] = ()
    keep_default_na: bool = True
    parse_dates: tuple[str, ...] = ()
    date_format: str = ""
    evidence: Evidence = field(default_factory=Evidence, repr=False, compare=False, metadata={ASIDE: True})
    date_columns: frozenset[str] = field(init=False, repr=False, compare=False)
    _translation: Mapping[int, str | None] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if len(self.decimal) != 1 or self.decimal.isdigit():
            raise DataError(f"decimal must be a single character such as '.' or ',', not {self.decimal!r}")
        if len(self.thousands) > 1 or self.thousands.isdigit() or self.thousands == self.decimal:
            raise DataError(f"thousands must be empty or a single character other than decimal, not {self.thousands!r}")

        marks: dict[int, str | None] = {ord("\N{MINUS SIGN}"): "-"}
        if self.decimal != ".":
            # A period becomes an underscore, which `parse_number` rejects.
            marks |= {ord("."): "_", ord(self.decimal): "."}

        object.__setattr__(self, "_translation", marks)
        object.__setattr__(self, "date_columns", frozenset(self.parse_dates))  # a wide table has too many names to scan

    @property
    def decimal_marks(self) -> tuple[str, ...]:
        """The decimal marks that the options leave possible."""
        if self.decimal != ".":
            return (self.decimal,) if self.decimal in DECIMAL_MARKS else ()
        return (".",) if self.thousands == "," else DECIMAL_MARKS

    @property
    def placeholders(self) -> frozenset[str]:
        """The further strings that mean a missing value among numbers and dates."""
        return NUMERIC_MISSING if self.keep_default_na else frozenset()

    def missing_markers(self, column: str, cells: Sequence[str] = ()) -> frozenset[str]:
        """Return the strings that mean a missing value in a column. If its ``cells`` are typed labels, NA is a label."""
        defaults = MISSING if self.keep_default_na and not are_labels(cells) else frozenset([""])
        custom = self.custom_markers(column)
        return custom | defaults if custom else defaults

    def custom_markers(self, column: str) -> frozenset[str]:
        """Return the strings that the user's ``na_values`` list for a column."""
        custom = self.na_values.get(column, ()) if isinstance(self.na_values, Mapping) else self.na_values
        return frozenset(str(text).strip() for text in custom)

    def parse_number(self, text: str) -> float:
        """Parse a number; a percent sign is a unit, so 12% is 12.

        >>> ValueFormat(decimal=",", thousands=".").parse_number("1.234,5")
        1234.5

        Raises:
            ValueError: the string is not a number in this format.
        """
        if self.thousands:
            text = self._remove_thousands(text)

        text = text.translate(self._translation)
        if "_" in text:  # Python reads 1_000 as a number
            raise ValueError(text)
        return float(text.removesuffix("%"))

    def _remove_thousands(self, text: str) -> str:
        """Remove the thousands separators, or raise ``ValueError`` unless they separate groups of three digits."""
        # All kinds of space are one separator.
        thousands = " " if self.thousands.isspace() else self.thousands
        text = re.sub(r"\s", " ", text)
        if thousands not in text:
            return text

        mark = re.escape(thousands)
        point = re.escape(self.decimal)
        sign = rf"[^\d{mark}{point}]?"
        groups = rf"\d{{1,3}}({mark}\d{{3}})+"
        fraction = rf"({point}\d*)?"
        if not re.fullmatch(f"{sign}{groups}{fraction}%?", text):
            raise ValueError(text)
        return text.replace(thousands, "")

    def parse_date(self, text: str) -> float:
        """Parse a date as days since 1970-01-01, assuming UTC if it has no time zone.

        >>> ValueFormat().parse_date("1970-01-02 12:00")
        1.5

        Raises:
            ValueError: the string is not a date in this format.
        """
        if self.date_format:
            moment = datetime.strptime(text, self.date_format)
        else:
            # ISO 8601 needs hyphens and two-digit fields, so 2024/1/5 becomes 2024-01-05.
            iso_text = _YEAR_FIRST.sub(lambda date: "{}-{:0>2}-{:0>2}".format(*date.groups()), text)
            moment = datetime.fromisoformat(iso_text)

        if moment.tzinfo is None:
            moment = moment.replace(tzinfo=UTC)
        return moment.timestamp() / _SECONDS_PER_DAY
