"""What a table's owner is told of its ids: which rows cannot be matched, and which spellings would lose matches.

No party sees another's ids, so a different spelling looks like a different person. A party can still notice it in two
ways. Before the run, its own table may write ids in two ways. After the PSI, all ids of one spelling may be unmatched.
Neither finding leaves the party.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.core.plurals import format_count
from hansa.core.tensor import Array
from hansa.data.dataset import Dataset
from hansa.errors import DataError
from hansa.vertical.psi.id_damage import are_truncated
from hansa.vertical.psi.ids import INVISIBLE, RULES, is_placeholder, normalize_ids

_SAMPLE: Final = 100_000
"""About how many ids of a column are examined for their spelling."""
_FALSE_ALARM: Final = 0.01
"""A spelling without any match is reported only if chance would explain that with a lower probability than this."""


class _Spelling(NamedTuple):
    """A way to write ids that another party may not share.

    Args:
        description: completes "ids with".
        pattern: finds it in an id.
        rules: the normalization rules that do not remove it.
        remedy: what to do about it.
        rival: the other way to write such ids; None if this one is suspect in any table.
    """

    description: str
    pattern: str
    rules: tuple[str, ...]
    remedy: str
    rival: str | None = None


_TEXT_RULES: Final = ("exact", "text")
_ONE_PREFIX: Final = "give all numbers the international form at every site, as in +49 30 123456"
_SPELLINGS: Final = (
    _Spelling("an invisible character", INVISIBLE.pattern, ("exact",), "remove it, or set the key to 'text'"),
    _Spelling(
        "a damaged character",
        "\ufffd|[\xc2\xc3][\x80-\xbf]|\xe2\u20ac|\xef\xbb\xbf",
        _TEXT_RULES,
        "export the table again in UTF-8",
    ),
    _Spelling(
        "a Cyrillic or Greek letter beside Latin letters or digits",
        "[A-Za-z][\u0370-\u04ff]|[\u0370-\u04ff][A-Za-z0-9]",
        _TEXT_RULES,
        "check that it does not stand for a Latin letter that looks alike",
        rival="^[ -~]+$",
    ),
    _Spelling(
        "digits of another script", r"(?![0-9\uff10-\uff19])\d", _TEXT_RULES, "set the key to 'digits'", rival="[0-9]"
    ),
    _Spelling("a country prefix", r"^\W*\+\W*\d", (*_TEXT_RULES, "digits"), _ONE_PREFIX, rival=r"^[^\w+]*\d"),
    _Spelling("a country prefix such as 0049", r"^\W*00[1-9](\W*\d){9}", ("digits",), _ONE_PREFIX, r"^\W*0[1-9]"),
    _Spelling("(0) after the country prefix", r"\d\W*\(0\)", ("digits",), _ONE_PREFIX),
    _Spelling(
        "separators between digits",
        r"^\+?\d+([ .,'/()-]+\d+)+$",
        _TEXT_RULES,
        "if the separators mean nothing, set the key to 'digits'",
        rival=r"^\+?\d+$",
    ),
)
_LEADING_ZERO: Final = _Spelling(
    "a leading zero",
    r"^0\d+$",
    (*_TEXT_RULES, "digits"),
    "if some ids were saved as numbers, set the key to 'number'",
)


class ReviewsIds:
    """Gives a protocol with the normalization rules ``key`` the check that both runtimes make before a run."""

    key: tuple[str, ...]

    def review_ids(self, dataset: Dataset, *, may_drop: bool) -> list[str]:
        """Return the warnings for a table's owner. They quote ids.

        Args:
            dataset: a party's table.
            may_drop: whether the plan leaves out rows with unusable ids even if the source has ``missing=error``.

        Raises:
            DataError: an id is unusable and its row may not be left out, no id is usable, or the ids are truncated.
        """
        assert dataset.ids is not None
        columns = dataset.ids.reshape(len(dataset.ids), -1).T
        if len(columns) != len(self.key):  # the protocol explains that
            return []

        findings = list(_describe_unusable(dataset, self.key, may_drop))
        for column, rule in zip(columns, self.key, strict=True):
            _require_all_digits(dataset, column, rule)
            findings += _describe_spellings(column, rule)
        return [f"{dataset.name}: {finding}" for finding in findings]


def _require_all_digits(dataset: Dataset, column: Array, rule: str) -> None:
    """Reject ids that a spreadsheet has truncated. Sound ids can end in zeros too, so the rule ``exact`` accepts them."""
    if rule != "exact" and are_truncated(column):
        raise DataError(
            f"{dataset.name}: all long ids have only zeros after their 15th digit, as when a spreadsheet such as Excel"
            " has saved them as numbers, so they would match the wrong rows or none; export the id column again as"
            " text, or set the plan's key to 'exact' if the ids really end in zeros"
        )


def _describe_unusable(dataset: Dataset, key: Sequence[str], may_drop: bool) -> Iterator[str]:
    """Yield the number of rows that PSI leaves out, if there are any."""
    ids = dataset.ids
    assert ids is not None
    unusable = [row for row, encoded in enumerate(normalize_ids(ids, key)) if not encoded]
    if not unusable:
        return

    source = dataset.raw.source
    may_drop = may_drop or (source is not None and source.options.missing != "error")
    if not may_drop:
        for row in unusable:
            cells = np.atleast_1d(ids[row : row + 1][0]).tolist()
            faults = list(filter(None, map(_explain_fault, map(str, cells), key, strict=True)))
            if faults:
                raise DataError(
                    f"{dataset.name}: the id in {_locate(dataset, row)} {faults[0]}; correct it or the plan's key, or"
                    " leave such rows out with missing=drop in the source"
                )

    if len(unusable) == len(ids):
        raise DataError(f"{dataset.name}: no id is usable under the key {list(key)}; check ids= and the plan's key")

    yield (
        f"left out {len(unusable):,} of {format_count(len(ids), 'row')} whose id is empty, a placeholder or invalid"
        f" under the key {list(key)}, first in {_locate(dataset, unusable[0])}"
    )


def _explain_fault(text: str, rule: str) -> str:
    """Return why a cell is an error under ``missing=error``. A placeholder that the rule can read is none."""
    if not text.strip():
        return "is empty"

    try:
        canonical = RULES[rule](text)
    except ValueError:
        canonical = ""
    return "" if canonical else f"cannot be normalized by the rule '{rule}'"


def _locate(dataset: Dataset, row: int) -> str:
    """Return the file and line of a dataset's row, or else its index."""
    if dataset.raw.source is None:
        return f"row {row}"

    table_row = row if dataset.raw.kept is None else int(dataset.raw.kept[row])
    return str(dataset.raw.source.table.origins[table_row])


def _describe_spellings(column: Array, rule: str) -> Iterator[str]:
    """Yield a warning for each spelling that is suspect, or that the column mixes with its rival."""
    rows, texts = _sample(column)
    texts = [text for text in texts if not is_placeholder(text)]
    about = "" if len(rows) == len(column) else " in a sample"

    for spelling in (*_SPELLINGS, _describe_padding(texts)):
        found = list(filter(re.compile(spelling.pattern).search, texts)) if rule in spelling.rules else []
        if not found:
            continue

        others = set(texts).difference(found)
        if spelling.rival is None or any(map(re.compile(spelling.rival).search, others)):
            yield (
                f"{len(found):,} of {format_count(len(texts), 'id')}{about}, such as {found[0][:40]!a}, are written with"
                f" {spelling.description}, and match only ids that are written alike; {spelling.remedy}"
            )


def _describe_padding(texts: Sequence[str]) -> _Spelling:
    """Return the spelling with leading zeros. Its rivals are the shorter numbers, which may have lost theirs."""
    width = min(map(len, filter(re.compile(_LEADING_ZERO.pattern).search, texts)), default=2)
    return _LEADING_ZERO._replace(rival=rf"^\d{{1,{width - 1}}}$")


def _sample(column: Array) -> tuple[Array, list[str]]:
    """Return evenly spaced rows of a column, and their ids. Integers have only one spelling, so none is returned."""
    n_rows = len(column) if column.dtype.kind in "TU" else 0
    rows = np.arange(0, n_rows, max(1, n_rows // _SAMPLE))
    return rows, column[rows].tolist()


def warn_of_unmatched_spellings(ids: Array, key: Sequence[str], matched: Array) -> None:
    """Warn of each spelling that no id in the intersection has, although too many other ids are in it for chance.

    Args:
        ids: the party's ids, shape (n,) or (n, k).
        key: the normalization rule of each column.
        matched: the indices of its rows in the intersection.
    """
    for column, rule in zip(ids.reshape(len(ids), -1).T, key, strict=True):
        rows, texts = _sample(column)
        is_matched = np.isin(rows, matched)
        n_unmatched = np.count_nonzero(~is_matched)
        if not 0 < n_unmatched < len(rows):
            continue

        for spelling in (*_SPELLINGS, _LEADING_ZERO):
            if rule not in spelling.rules:
                continue

            has_spelling = np.fromiter(map(bool, map(re.compile(spelling.pattern).search, texts)), bool, len(texts))
            count = np.count_nonzero(has_spelling)
            if not count or (has_spelling & is_matched).any():
                continue

            # The probability that as many ids, drawn without replacement, would all be unmatched.
            draws = np.arange(count)
            probability = np.exp(np.log((n_unmatched - draws) / (len(rows) - draws)).sum())
            if probability < _FALSE_ALARM:
                warnings.warn(
                    f"none of this site's {format_count(int(count), 'id')} with {spelling.description} is in the"
                    f" intersection; {spelling.remedy}",
                    stacklevel=2,
                )
