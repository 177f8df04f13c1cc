"""The rule for nearly equal sets of rows within one approval.

If two sums differ in fewer than ``min_rows`` people, their difference is those people's values. One missing covariate is enough
for that. So the server compares the :mod:`footprints <hansa.analytics.disclosure.footprints>` of a run's answers, keeps one of each
such pair exact, and :mod:`rounds <hansa.analytics.disclosure.rounding>` the other. It does so last, so that an analysis which
depends on a model uses the exact fit.

It compares pairs of sums, and the total of an answer's groups counts as one. It finds no other combination of three or more.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import compress
from typing import Final, NamedTuple, TypeAlias, final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.disclosure.footprints import GROUP_SIZES, MODULUS, WITH_GAPS, Footprint
from hansa.analytics.disclosure.rounding import round_answer, round_notes
from hansa.analytics.query import Answer
from hansa.core.tensor import Array
from hansa.presentation.answer_view import FULL_CURVE

_Path: TypeAlias = tuple[str, ...]

_ONLY_COUNTS_COMPARED: Final = (
    "The analyses were checked for nearly equal sets of rows only by their numbers of rows, because a machine of the run has the"
    " site scope."
)


class Outcome(NamedTuple):
    """An answer, and the footprints of its exact numbers."""

    answer: Answer
    footprints: Sequence[Footprint] = ()


class _Unit(NamedTuple):
    """What is rounded as a whole: an analysis, or if ``line`` is not empty, one of its columns."""

    path: _Path
    line: str


def add_to_path(name: str, footprints: Sequence[Footprint]) -> list[Footprint]:
    """Return the footprints of an answer that has this name among others."""
    return [replace(footprint, path=(name, *footprint.path)) for footprint in footprints]


def merge_groups(groups: Mapping[str, Outcome]) -> list[Footprint]:
    """Return the footprints of one query in several groups of rows, and those of the sums over all of the groups."""
    gaps = {line for group in groups.values() for line in _list_gaps(group.answer)}

    merged = []
    terms_by_sum = defaultdict(list)
    for label, (_, footprints) in groups.items():
        for own in footprints:
            has_gap = own.column in gaps if own.has_own_line else bool(gaps)
            footprint = replace(own, rank=WITH_GAPS) if has_gap else own
            merged.append(replace(footprint, within=f"{label}, {footprint.within}"))
            terms_by_sum[own.path, own.column, own.within, own.counted_variable, own.line].append(footprint)

    for terms in terms_by_sum.values():
        checksums = [sum(bucket) % MODULUS for bucket in zip(*(term.checksums for term in terms), strict=False)]
        people = round(sum(term.people for term in terms), 6)
        is_centred = all(term.is_centred for term in terms)
        merged.append(replace(terms[0], people=people, checksums=checksums, is_centred=is_centred))
    return merged


def mark_incomplete(footprints: Sequence[Footprint]) -> list[Footprint]:
    """Return the footprints of groups of which one is withheld. Any other sum of their columns may include that group."""
    return [
        footprint if footprint.rank == GROUP_SIZES else replace(footprint, rank=WITH_GAPS, people=np.nan)
        for footprint in footprints
    ]


def _list_gaps(answer: Answer) -> list[str]:
    """Return the lines of a plain table of counts or means that lack a value. Other kinds do not add up over groups."""
    if answer.kind or not answer.names:
        return []
    return list(compress(answer.rows, np.asarray(np.isnan(answer.values).any(axis=0))))


def round_near_sums(outcome: Outcome, min_rows: int, earlier: Sequence[Footprint] = ()) -> Outcome:
    """Return the outcome with every analysis or line rounded that nearly equals an exact one.

    Of two, that with the lower rank stays exact, then that with more people, and then the first.

    Args:
        outcome: the exact outcome of a run.
        min_rows: the fewest people in which two exact sums may differ, unless they are equal.
        earlier: the footprints of exact answers that the same approval has already released.
    """
    answer = outcome.answer
    footprints = [*earlier, *outcome.footprints]
    if not outcome.footprints:
        return outcome

    members: dict[tuple[int, _Unit], list[int]] = defaultdict(list)
    for index, footprint in enumerate(outcome.footprints, start=len(earlier)):
        line = footprint.column if footprint.has_own_line else footprint.line
        members[footprint.rank, _Unit(footprint.path, line)].append(index)

    comparison = Comparison(footprints, min_rows)
    widths = {key: np.nan_to_num(comparison.people[indices]).max() for key, indices in members.items()}
    is_exact = np.arange(len(footprints)) < len(earlier)
    causes: dict[_Path, dict[str, Footprint]] = defaultdict(dict)
    for rank, unit in sorted(members, key=lambda key: (key[0], -widths[key])):
        indices = members[rank, unit]
        if footprints[indices[0]].line and "" in causes.get(unit.path, ()):  # the whole model is already rounded
            continue

        cause = None if rank == GROUP_SIZES else comparison.find_near(indices, is_exact)
        if cause is None:
            is_exact[indices] = True
        else:
            causes[unit.path][unit.line] = cause

    # With fine rounding, a sum that would be zero with one more person shows the sign of that person's residual.
    coarse_paths = {footprint.path for footprint in footprints if footprint.is_nearly_implied}
    is_fine = all(footprint.is_fine for footprint in footprints)
    for path, cause_by_line in causes.items():
        reason = _explain(path, list(cause_by_line.values()))
        answer = _round_at(answer, path, list(cause_by_line), reason, is_fine and path not in coarse_paths)

    has_several_analyses = len({footprint.path for footprint in footprints}) > 1
    if has_several_analyses and not comparison.has_checksums:
        answer = answer.with_remarks(_ONLY_COUNTS_COMPARED)
    return Outcome(answer, [footprints[index] for index in np.flatnonzero(is_exact)[len(earlier) :]])


@final
class Comparison:
    """The footprints of a run as arrays, since a large study has thousands."""

    def __init__(self, footprints: Sequence[Footprint], min_rows: int) -> None:
        self.people = np.array([footprint.people for footprint in footprints])
        self.has_checksums = all(footprint.checksums for footprint in footprints)

        self._footprints = footprints
        self._min_rows = min_rows
        self._checksums = np.array([footprint.checksums for footprint in footprints if self.has_checksums])
        self._columns = _enumerate([footprint.column.partition("=")[0].casefold() for footprint in footprints])
        self._analyses = _enumerate([repr(footprint.path) for footprint in footprints])
        self._groups = _enumerate([footprint.within for footprint in footprints])
        self._is_total = np.array([not footprint.within for footprint in footprints])
        self._has_gaps = np.array([footprint.rank == WITH_GAPS for footprint in footprints])
        self._is_centred = np.array([footprint.is_centred for footprint in footprints])
        self._is_derived = np.array([footprint.is_derived for footprint in footprints])

    def find_near(self, indices: Sequence[int], is_exact: Array) -> Footprint | None:
        """Return an exact sum from which one of these differs in a few people; None if there is none."""
        for index in indices:
            size_differences = np.abs(self.people - self.people[index]).round(4)
            others = np.flatnonzero(is_exact & self._find_comparable(index) & ~(size_differences >= self._min_rows))

            if self.has_checksums:
                differences = np.count_nonzero(self._checksums[others] != self._checksums[index], axis=1)
            else:
                differences = size_differences[others]

            is_unknown = np.isnan(size_differences[others]) & (self._columns[others] == self._columns[index])
            differences = np.where(is_unknown, 1, differences)

            fills_gap = self._has_gaps[others] | self._has_gaps[index]
            near = others[((differences > 0) | fills_gap) & (differences < self._min_rows)]
            if near.size:
                return self._footprints[int(near[0])]
        return None

    def _find_comparable(self, index: int) -> Array:
        """Return the mask of the sums that may be of the same quantity as this one."""
        is_same_column = self._columns == self._columns[index]
        is_other_analysis = self._analyses != self._analyses[index]
        if not self.has_checksums:
            return np.asarray(is_same_column & is_other_analysis & (self._groups == self._groups[index]))

        # Two flags often agree by chance in a small group, and so do two rare ones of a table.
        are_totals = self._is_total & self._is_total[index]
        may_be_variant = is_other_analysis | self._is_derived | self._is_derived[index]
        is_comparable = (is_same_column & is_other_analysis) | (are_totals & may_be_variant)

        # A slope cannot be subtracted from its covariate's sum, but it can from the slope of a variant of that covariate.
        is_slope_and_sum = is_same_column & (self._is_centred != self._is_centred[index])
        return np.asarray(is_comparable & ~is_slope_and_sum)


def _enumerate(names: Sequence[str]) -> Array:
    _, numbers = np.unique(names, return_inverse=True)
    return numbers


def _explain(path: _Path, causes: Sequence[Footprint]) -> str:
    names = [cause.column if cause.path == path else " / ".join(cause.path) for cause in causes]
    listing = " and ".join(f"'{name}'" for name in dict.fromkeys(names))
    return f"their difference from those of {listing} would reveal the values of fewer than min_rows people"


def _round_at(answer: Answer, path: _Path, lines: Sequence[str], reason: str, is_fine: bool) -> Answer:
    """Return the answer with some lines of one analysis rounded, in each of its groups. An empty line stands for all."""
    if answer.kind == "withheld":
        return answer
    if answer.kind == "groups":
        tables = {label: _round_at(table, path, lines, reason, is_fine) for label, table in answer.tables.items()}
        return replace(answer, tables=tables, notes=round_notes(answer.notes))
    if path and path[0] in answer.tables:
        table = _round_at(answer.tables[path[0]], path[1:], lines, reason, is_fine)
        return replace(answer, tables={**answer.tables, path[0]: table})

    # Even in a rounded curve, the times of the steps would tell when the one person who is left out had an event.
    answer = replace(answer, tables={name: table for name, table in answer.tables.items() if table.kind != FULL_CURVE})

    # Beside 165 events in all rows, even a rounded 160 would tell that the one person who is left out had an event.
    if "events" in answer.notes:
        hidden = {name: np.nan for name in answer.notes if name.endswith("events")}
        answer = replace(answer, notes=answer.notes | hidden)

    has_lines = answer.kind == "table_one" or set(lines) <= set(answer.rows)
    return round_answer(answer, reason, lines=lines if has_lines else None, is_fine=is_fine)
