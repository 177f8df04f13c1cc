"""Sketches the rows behind a plan's exact queries, for :mod:`hansa.deployment.guard.ledger.row_history`."""

from __future__ import annotations

import dataclasses
import json
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, final

import numpy as np
from msgspec.structs import replace

from hansa.core.disclosure.row_sets import ContentSketcher, RowSet
from hansa.core.examples import Shard
from hansa.core.expressions import Expression, select_column
from hansa.core.expressions.tree import Call, walk
from hansa.core.protocol import get_protocol_facts
from hansa.core.rng import mix_bits
from hansa.core.study import Definition, Study, select_cohort
from hansa.core.study.definitions import fold_name, parse_criterion
from hansa.core.study.selection import add_variables
from hansa.core.table import IN_COHORT, Column, Table
from hansa.core.tensor import Array
from hansa.deployment.wire.row_sketches import (
    EarlierQuery,
    RowSketch,
    RunSketches,
    SketchKind,
    SketchRequest,
    make_digest,
)
from hansa.errors import DataError, HansaError
from hansa.plan import Plan

_MAX_LEVELS: Final = 40
"""A factor with more levels gets no sketches of its groups."""
_MIN_DISTINCT: Final = 20
"""With fewer distinct values, a column can have nearly the same content for quite different people."""


def sketch_plan(
    plan: Plan, shard: Shard, request: SketchRequest, version: str | None = None
) -> tuple[RunSketches, ...]:
    """Return the sketches of a plan's queries, and then those of each earlier query; nothing if it cannot list its rows."""
    if request.is_repeat(version):
        return (RunSketches((), table=""),)

    cohort = None
    row_sets: list[RowSet] = []
    for protocol, _ in plan.protocol.list_analyses(plan.aggregation) or [(plan.protocol, plan.aggregation)]:
        list_row_sets = get_protocol_facts(protocol).analysis.list_row_sets
        if list_row_sets is not None:
            cohort, of_query = list_row_sets(shard)
            row_sets += of_query
    if cohort is None:
        return ()

    site = SiteRows((cohort.attrition.before if cohort.attrition else cohort).without_variables(), request.min_rows)
    return _sketch_cohorts(site, plan.study, cohort, row_sets), *map(site.sketch_earlier, request.earlier)


def _sketch_cohorts(site: SiteRows, study: Study, cohort: Table, row_sets: Sequence[RowSet]) -> RunSketches:
    """Sketch the queries with each ``where`` as those of a plan whose cohort has that further criterion."""
    if not any(row_set.criteria for row_set in row_sets):
        return _Cohort(site, study, cohort).sketch(row_sets)

    by_criteria: dict[tuple[Definition, ...], list[RowSet]] = {}
    for row_set in row_sets:
        criteria = tuple(parse_criterion(where) for where, _ in row_set.criteria)
        by_criteria.setdefault(criteria, []).append(row_set)

    parts = []
    for criteria, members in by_criteria.items():
        table = cohort
        for where, is_met in members[0].criteria:
            table = table.narrow_cohort(where, is_met)
        narrowed_study = dataclasses.replace(study, cohort=(*study.cohort, *criteria))
        parts.append(_Cohort(site, narrowed_study, table).sketch(members))

    sketches = tuple(sketch for part in parts for sketch in part.sketches)
    return RunSketches(sketches, site.digest, make_digest([part.content for part in parts]))


@final
class SiteRows:
    """All rows of a site, without a plan's variables."""

    def __init__(self, table: Table, min_rows: int) -> None:
        self.table = table
        self.min_rows = min_rows
        stored = [name for name in table.names if name not in table.absent]  # the others depend on the plan
        self.sketcher = ContentSketcher(_hash_rows(table, stored), table.persons)
        linked = sorted((name, each.digest) for name, each in table.linked.items())
        self.digest = make_digest(self.sketcher.sketch(np.arange(len(table))), *linked)

    def sketch_content(self, study: Study, cohort: Table, names: Sequence[str]) -> RowSketch:
        """Sketch some columns of a study's cohort, whatever the other columns hold."""
        sketcher = ContentSketcher(_hash_rows(cohort, names), cohort.persons)
        people, checksums = sketcher.sketch(np.arange(len(cohort)))
        criteria = [criterion.expression.text for criterion in study.cohort]
        return RowSketch("content", people, checksums, self.digest, make_digest(criteria, names))

    def sketch_earlier(self, query: EarlierQuery) -> RunSketches:
        """Sketch each column of an earlier query in its cohort; none if the table no longer suits its definitions."""
        try:
            study = Study.from_dict(json.loads(query.definitions or "{}"))
            cohort = select_cohort(study, self.table.with_empty_columns(study.optional_columns))
            everyone = np.ones(len(cohort), bool)
            columns = frozenset((*query.columns, *cohort.variables))
            return _Cohort(self, study, cohort).sketch([RowSet(columns, everyone, everyone)])
        except HansaError, ValueError, TypeError:  # after an accident, the record may have come from the hub
            return RunSketches((), self.digest)


@final
class _Cohort:
    """Sketches the queries on one cohort of a site. ``table`` has its rows, with the study's variables."""

    def __init__(self, site: SiteRows, study: Study, table: Table) -> None:
        self._site = site
        self._study = study
        self._table = table
        self._stored = table.without_variables()
        in_cohort = table.attrition.excluded_by == IN_COHORT if table.attrition else np.ones(len(table), bool)
        self._positions = np.flatnonzero(in_cohort)
        self._by_mask: dict[bytes, tuple[int, bytes]] = {}

    def sketch(self, row_sets: Sequence[RowSet]) -> RunSketches:
        """Return the distinct sketches of some queries, each with all the columns for which it holds."""
        covered = [pair for row_set in row_sets for pair in self._sketch_rows(row_set)]

        summed = {(name, row_set.weights) for row_set in row_sets for name in self._resolve(row_set.columns)}
        covered += [(self._sketch_values(name, weights), [name]) for name, weights in sorted(summed)]

        read = self._resolve(name for each in row_sets for name in (*each.columns, *each.factors, each.weights))
        content = self._sketch_content(read)
        covered.append((content, read))
        for name in read:
            covered += [(sketch, [name]) for sketch in self._sketch_conditions(name)]
            if len(read) > 1 and tells_people_apart(self._table[name]):
                covered.append((self._sketch_content([name]), [name]))

        columns: dict[RowSketch, set[str]] = {}
        for sketch, names in covered:
            columns.setdefault(sketch, set()).update(map(fold_name, self._study.trace_columns(names)))

        study = make_digest(json.dumps(self._study.to_dict()))
        sketches = tuple(
            replace(sketch, study=study, columns=tuple(sorted(names))) for sketch, names in columns.items()
        )
        return RunSketches(sketches, self._site.digest, make_digest(content.checksums))

    def _sketch_rows(self, row_set: RowSet) -> Iterator[tuple[RowSketch, list[str]]]:
        """Yield the sketches of the rows in which a query uses each column, and of their groups."""
        names = self._resolve(row_set.columns)
        factors = self._resolve(row_set.factors)
        blanked = [self._find_blanked(name) for name in {*names, *factors} & self._table.variables]
        subsets = list(self._list_subsets(factors, row_set.rows))
        selection = make_digest(self._sketch_mask(row_set.selected))

        for name in names:
            rows = row_set.rows & self._table[name].valid
            is_defined = np.ones(len(rows), bool)
            for mask in blanked:
                if not (mask & rows).any():  # otherwise this sum does not need that variable
                    is_defined &= ~mask
            definitions = make_digest(self._sketch_mask(is_defined))

            for kind, subset in subsets:
                people, checksums = self._sketch_mask(rows & subset)
                yield RowSketch(kind, people, checksums, self._site.digest, definitions, selection), [name]

    def _list_subsets(self, factors: Sequence[str], rows: Array) -> Iterator[tuple[SketchKind, Array]]:
        """Yield the rows, each group of them, and what remains without the levels that the run may drop as rare."""
        yield "rows", rows

        for name in factors:
            column = self._table[name]
            levels = np.unique(column.values[rows & column.valid])
            if len(levels) > _MAX_LEVELS:
                continue

            in_common_level = np.zeros(len(rows), bool)
            for level in levels:
                group = rows & column.valid & (column.values == level)
                people, _ = self._sketch_mask(group)
                if people >= self._site.min_rows:
                    in_common_level |= group
                    yield "group", group
            yield "group", in_common_level

    def _sketch_conditions(self, name: str) -> Iterator[RowSketch]:
        """Sketch the rows that a variable treats alike, if a condition inside it makes an exception of a few people."""
        has_value = self._table[name].valid
        for variable in self._study.trace_variables([name]):
            # A variable may replace a column, so its conditions must see only the variables before it.
            earlier = self._study.variables[: self._study.variables.index(variable)]
            table = add_variables(earlier, self._stored)

            for node in walk(variable.expression.tree):
                is_result = node is variable.expression.tree and fold_name(variable.name) == fold_name(name)
                if is_result or not isinstance(node, Call) or node.type != "boolean":
                    continue

                if variable.link and node is variable.expression.tree:
                    condition = variable.expression
                    holds = _evaluate_condition(select_column(variable.name), self._table)
                else:
                    condition = Expression.from_tree(node)
                    holds = _evaluate_condition(condition, table)

                for exceptions in (holds, ~holds):
                    if 0 < self._sketch_mask(has_value & exceptions)[0] < self._site.min_rows:
                        people, checksums = self._sketch_mask(has_value & ~exceptions)
                        yield RowSketch("group", people, checksums, self._site.digest, make_digest(condition.text))

    def _find_blanked(self, variable: str) -> Array:
        """Return the mask of the rows in which a variable is NULL, although none of its columns is."""
        is_blanked: Array = ~self._table[variable].valid
        for name in self._study.trace_columns([variable]):
            if self._stored.resolve(name) in self._stored:  # a linked column has no value for a main row
                is_blanked &= self._stored[self._stored.resolve(name)].valid
        return is_blanked

    def _sketch_mask(self, mask: Array) -> tuple[int, bytes]:
        key = np.packbits(mask).tobytes()
        if key not in self._by_mask:
            self._by_mask[key] = self._site.sketcher.sketch(self._positions[mask])
        return self._by_mask[key]

    def _sketch_values(self, name: str, weights: str) -> RowSketch:
        """Sketch the terms of a column's weighted sum. A term of zero is the same as a row that is left out."""
        column = self._table[name]
        weight_columns = self._resolve([weights])
        factors = self._table[weight_columns[0]].to_float64() if weight_columns else np.ones(len(column))
        with np.errstate(all="ignore"):
            terms = _to_numbers(column) * factors

        counts = np.abs(terms) > 0
        people, checksums = self._site.sketcher.sketch(self._positions[counts], terms[counts].view(np.uint64))
        expressions = [variable.expression.text for variable in self._study.trace_variables([name, *weight_columns])]
        return RowSketch("values", people, checksums, self._site.digest, make_digest(expressions, weight_columns))

    def _sketch_content(self, names: Sequence[str]) -> RowSketch:
        return self._site.sketch_content(self._study, self._table, names)

    def _resolve(self, names: Iterable[str]) -> list[str]:
        """Return the table's spelling of those names that it has. The site's name and a model's predictions have none."""
        table = self._table
        resolved = {table.target if name == "target" and name not in table else table.resolve(name) for name in names}
        return sorted(name for name in resolved if name and name in table)


def tells_people_apart(column: Column) -> bool:
    """Return whether a column has enough distinct values for a sketch of its own."""
    return len(np.unique(column.values[column.valid])) >= _MIN_DISTINCT


def _evaluate_condition(condition: Expression, table: Table) -> Array:
    variables = [name for name in condition.columns if table.resolve(name) in table.variables]

    from hansa.core.expressions import evaluate

    result = evaluate(condition, lambda name: table[table.resolve(name)], len(table), variables=variables)
    holds: Array = result.valid & (result.values == 1)
    return holds


def _hash_rows(table: Table, names: Sequence[str]) -> Array:
    """Return a hash of each row's values in some columns, whatever their order."""
    hashes = np.zeros(len(table), np.uint64)
    for block, numbers in _read_blocks(table, names):
        name_hashes = np.array([_hash_text(fold_name(name)) for name in block], np.uint64)
        hashes += mix_bits(numbers.view(np.uint64) ^ name_hashes).sum(axis=1, dtype=np.uint64)
    return hashes


def _read_blocks(table: Table, names: Sequence[str]) -> Iterator[tuple[list[str], Array]]:
    """Yield the names of some columns at a time, with what :func:`_to_numbers` gives for each, in shape (rows, names)."""
    # A node must answer an offer in time, and a matrix may have far too many columns to convert them one by one.
    done: set[str] = set()
    for block, values in table.read_source_matrix(names):
        done.update(block)
        yield block, np.where(np.isnan(values), np.nan, values + 0.0)  # one pattern of bits for NaN, and one for zero

    for name in names:
        if name in done:
            continue
        try:
            column = table[name]
        except DataError:  # no query reads a column that cannot be parsed
            continue
        yield [name], _to_numbers(column)[:, None]


def _to_numbers(column: Column) -> Array:
    """Return a float64 for each value that depends on no other row, unlike the index of a category; NaN if it is missing."""
    numbers = np.full(len(column), np.nan)
    values = column.values[column.valid]
    if column.kind == "string":
        values = np.array([_hash_text(text) for text in column.categories], np.float64)[values]
    numbers[column.valid] = values + 0.0  # -0.0 becomes 0.0
    return numbers


def _hash_text(text: str) -> int:
    return zlib.crc32(text.encode(errors="replace"))
