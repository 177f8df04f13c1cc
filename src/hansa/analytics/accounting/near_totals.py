"""Keeps the totals of one answer from giving a few excluded people or missing values by subtraction.

Each flow diagram has merged its own small steps. But if a study's Table 1 has 600 rows and its model 599, their difference
is still the one patient without a BMI. So the totals of all analyses are compared, together with each column's number of
values. Where two differ by fewer than ``min_rows`` rows, one is replaced by the other and marked as approximate, which says
nothing more about the difference. The counts that add up to a replaced total are rounded to tens.

The total with more such counts stays exact, so a model's total is usually replaced by a table's. No estimate changes here.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from hansa.analytics.accounting.count_cells import (
    count_size_cells,
    list_implied_totals,
    replace_column_counts,
    replace_total,
    round_count,
    set_counts,
)
from hansa.analytics.compound.groups import count_rows_used
from hansa.analytics.query import Answer
from hansa.presentation.accounting import Accounting


class _Total(NamedTuple):
    """A published number of rows.

    Args:
        rows: the number.
        criteria: the criteria and groups that select those rows.
        is_reduced: whether further rows are left out, as for a missing value.
    """

    rows: int
    criteria: frozenset[str]
    is_reduced: bool = False

    def may_contain(self, other: _Total) -> bool:
        """Return whether the other's rows may be among these. Two unrelated groups can have similar sizes by chance."""
        return self.criteria == other.criteria or (self.criteria < other.criteria and not self.is_reduced)


_Publish: TypeAlias = Callable[[_Total], int]
"""Returns the number that stands for a total."""


def hide_near_totals(answer: Answer, min_rows: int) -> Answer:
    """Return the answer in which no two related totals differ by 1 to ``min_rows - 1`` rows."""
    if min_rows <= 1:
        return answer

    costs: dict[_Total, float] = defaultdict(float)
    for total, cost in _list_totals(answer, frozenset()):
        costs[total] += cost

    exact: list[_Total] = []

    def publish(total: _Total) -> int:
        related = [other.rows for other in exact if other.may_contain(total) or total.may_contain(other)]
        nearest = min(related, key=lambda rows: abs(rows - total.rows), default=total.rows)
        return nearest if abs(nearest - total.rows) < min_rows else total.rows

    for total in sorted(costs, key=lambda total: (-costs[total], -total.rows)):
        if math.isinf(costs[total]) or publish(total) == total.rows:
            exact.append(total)

    return _rewrite(answer, frozenset(), publish, min_rows)


def _list_totals(answer: Answer, groups: frozenset[str]) -> Iterator[tuple[_Total, float]]:
    """Yield each total with the number of cells that replacing it would round; infinite if it cannot be replaced."""
    if answer.kind in ("study", "groups"):
        for label, table in answer.tables.items():
            yield from _list_totals(table, _enter(answer, label, groups))
        for total in _add_up_groups(answer, groups):
            yield total, sum(1 + count_size_cells(table) for table in answer.tables.values())
        return

    totals = _list_stages(answer, groups)
    if not totals:
        return

    *earlier, used = totals
    yield from ((total, 0) for total in earlier)
    yield used, count_size_cells(answer)

    for rows, group in list_implied_totals(answer):
        implied = _Total(rows, used.criteria | {group}) if group else _Total(rows, used.criteria, is_reduced=True)
        if implied.rows != used.rows:
            yield implied, math.inf


def _enter(answer: Answer, label: str, groups: frozenset[str]) -> frozenset[str]:
    """Return the groups of one of an answer's tables."""
    return groups | {label} if answer.kind == "groups" else groups


def _list_stages(answer: Answer, groups: frozenset[str]) -> list[_Total]:
    """Return the rows read, and those that remain after each step of one analysis; none if it withholds a count."""
    if answer.kind == "meta_analysis":
        rows = count_rows_used(answer)
        return [_Total(int(rows), groups)] if float(rows).is_integer() else []

    accounting = answer.accounting
    if not accounting or accounting.rows_read is None:
        return []

    # A site's own analysis has read only that site's rows, so its group's label already applies to the rows read.
    named = {name for step in accounting.excluded for name in step.list_criteria()}
    stages = [_Total(accounting.rows_read, groups - named)]
    for index, step in enumerate((*accounting.excluded, *accounting.left_out)):
        if step.rows is None:
            return []

        is_criterion = index < len(accounting.excluded)
        criteria = stages[-1].criteria.union(step.list_criteria() if is_criterion else ())
        stages.append(_Total(stages[-1].rows - step.rows, criteria, is_reduced=not is_criterion))
    return stages


def _add_up_groups(answer: Answer, groups: frozenset[str]) -> list[_Total]:
    """Return the groups' totals before and after each leaves rows out. They lack the rows that are in no group."""
    if answer.kind != "groups":
        return []

    stages = [_list_stages(table, groups | {label}) for label, table in answer.tables.items()]
    if not stages or not all(stages):
        return []

    shared = frozenset.intersection(*(each[-1].criteria for each in stages)) - set(answer.tables)
    selected = sum(min(stage.rows for stage in each if not stage.is_reduced) for each in stages)
    used = sum(each[-1].rows for each in stages)
    return [_Total(selected, shared), _Total(used, shared, is_reduced=used != selected)]


def _rewrite(answer: Answer, groups: frozenset[str], publish: _Publish, min_rows: int) -> Answer:
    """Return the answer with the numbers that stand for its totals."""
    if answer.kind in ("study", "groups"):
        return _rewrite_parts(answer, groups, publish, min_rows)

    stages = _list_stages(answer, groups)
    if not stages:
        return answer

    def publish_values(rows: int) -> int:
        return publish(_Total(rows, stages[-1].criteria, is_reduced=True))

    published = {stage.rows: publish(stage) for stage in stages}
    answer = replace_total(answer, published, stages[-1].rows, min_rows)
    answer = replace_column_counts(answer, stages[-1].rows, publish_values, min_rows)

    remaining = [published[stage.rows] for stage in stages]
    if answer.accounting and remaining != [stage.rows for stage in stages]:
        answer = replace(answer, accounting=_rewrite_accounting(answer.accounting, remaining, min_rows))
    return answer


def _rewrite_parts(answer: Answer, groups: frozenset[str], publish: _Publish, min_rows: int) -> Answer:
    """Rewrite the analyses of a study or the groups of a query, and then the table of their sizes."""
    is_sum_replaced = any(publish(total) != total.rows for total in _add_up_groups(answer, groups))

    def publish_part(total: _Total) -> int:
        is_of_group = not total.criteria.isdisjoint(answer.tables)
        return round_count(total.rows, min_rows) if is_sum_replaced and is_of_group else publish(total)

    tables = {
        label: _rewrite(table, _enter(answer, label, groups), publish_part, min_rows)
        for label, table in answer.tables.items()
    }

    sizes = {}
    for row, (label, old_size) in enumerate(answer["rows"].items()):
        size = count_rows_used(tables[label]) if label in tables else old_size
        if size != old_size and not math.isnan(size + old_size):
            sizes[row, "rows"] = int(size)
    return set_counts(replace(answer, tables=tables), sizes)


def _rewrite_accounting(accounting: Accounting, remaining: Sequence[int], min_rows: int) -> Accounting:
    """Return the accounting that has these rows before its first step and after each."""
    removed = [before - after for before, after in pairwise(remaining)]
    steps = [
        replace(step, rows=rows if rows >= min_rows else None)
        for step, rows in zip((*accounting.excluded, *accounting.left_out), removed, strict=True)
    ]

    n_criteria = len(accounting.excluded)
    return replace(
        accounting,
        rows_read=remaining[0],
        excluded=steps[:n_criteria],
        left_out=steps[n_criteria:],
        rows_used=remaining[-1],
        approximate="all",
    )
