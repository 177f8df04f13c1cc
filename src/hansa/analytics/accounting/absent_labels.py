"""The labels of a plan, and whether a site holds them.

A label that matches no row fails silently: a site that writes "deceased" has no death under ``event_value = "dead"``. So each
site flags the labels that it lacks, and the accounting has the sums of the flags. Whether a site lacks a label because it
codes the column differently is for :mod:`hansa.analytics.accounting.coding_doubts` to tell.

A site looks at all rows that it read, so that a cohort of women does not make it lack the label "male". It flags a label
that fewer than ``min_rows`` people have, because the flag would otherwise tell whether a single person has it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple, cast

import numpy as np

from hansa.analytics.disclosure.declarations import list_indicators
from hansa.analytics.factors.labels import Label, encode_levels, format_level
from hansa.analytics.query import Query
from hansa.analytics.table import Table
from hansa.core.disclosure.tallies import count_people
from hansa.core.expressions import list_labels, match_label
from hansa.core.study.definitions import Definition, fold_name
from hansa.core.table import ColumnError, ComparedLabel, StudyOutline
from hansa.core.table.study_outline import OutlinedDefinition
from hansa.core.tensor import Array
from hansa.presentation.accounting import AbsentLabel


class PlanLabel(NamedTuple):
    """A value that a plan names.

    Args:
        column, label: as the plan spells them.
        origin: a setting of the query, an indicator ``COLUMN=CATEGORY``, the codebook, or an expression of the study that
            reads a column or a variable.
        readers: the folded names of the variables that depend on the label; None if it concerns every query.
    """

    column: str
    label: Label
    origin: Literal["setting", "indicator", "codebook", "column", "variable"]
    readers: frozenset[str] | None = None

    def concerns(self, names_read: Collection[str]) -> bool:
        """Return whether the label matters to a query that reads these columns and variables."""
        if self.readers is None:
            return True
        return not {fold_name(self.column), *self.readers}.isdisjoint(map(fold_name, names_read))


def list_plan_labels(query: Query, study: StudyOutline) -> list[PlanLabel]:
    """Return every label that a plan names."""
    labels = [PlanLabel(column, label, "setting") for column, label in query.list_labels()]
    for name in list_indicators(query):
        column, _, category = name.partition("=")
        labels.append(PlanLabel(column, category, "indicator"))

    readers = dict(study.label_readers)
    for compared in study.compared_labels:
        column, label, is_variable = compared
        labels.append(PlanLabel(column, label, "variable" if is_variable else "column", readers.get(compared)))

    labels += [PlanLabel(column, label, "codebook") for column, label in study.categories]
    return list(dict.fromkeys(labels))


def add_definition_labels(
    study: StudyOutline, definition: Definition, *, is_criterion: bool, computed: Collection[str] = ()
) -> StudyOutline:
    """Return the outline with a query's ``where`` or a study's expression, and with its labels.

    ``computed`` names the study's own variables, which the expression may read.
    """
    variables = {*dict(study.sources), *map(fold_name, computed)}
    labels = [
        ComparedLabel(column, label, is_variable=fold_name(column) in variables)
        for column, label in list_labels(definition.expression)
    ]
    outlined = OutlinedDefinition(definition, is_criterion, frozenset(variables), None)
    return replace(study, compared_labels=(*study.compared_labels, *labels), definitions=(*study.definitions, outlined))


def match_labels(labels: Sequence[PlanLabel], table: Table, names_read: Collection[str] | None) -> dict[int, Array]:
    """Return the rows of each label that a site checks, by its position. The query has already read ``table``.

    A label is checked only if it concerns ``names_read``, unless that is None. The rows are all those that the site read.
    """
    if not labels:
        return {}

    source = table.before_criteria()

    # The labels of a column are matched together, as the query matches them, so that no row stands for two.
    positions_by_column = defaultdict[tuple[str, str], list[int]](list)
    for position, label in enumerate(labels):
        positions_by_column[label.column, label.origin].append(position)

    rows = {}
    for (column, origin), positions in positions_by_column.items():
        # A codebook may serve many plans, so only its entries for the query's columns are checked.
        if origin == "codebook" and not table.has_read(column):
            continue

        if table.is_absent(column):  # the answer states the sites that it covers instead
            continue

        relevant = [position for position in positions if names_read is None or labels[position].concerns(names_read)]
        if not relevant:
            continue

        masks = _match_rows(source, column, origin, [labels[position].label for position in positions])
        for position, mask in zip(positions, masks, strict=True):
            if mask is not None and position in relevant:
                rows[position] = mask

    return rows


def flag_absent_labels(labels: Sequence[PlanLabel], rows: Mapping[int, Array], table: Table, min_rows: int) -> Array:
    """Return 1 for each label that fewer than ``min_rows`` of a site's people have, given :func:`match_labels`."""
    persons = table.before_criteria().persons if rows else None

    flags = np.zeros(len(labels))
    for position, mask in rows.items():
        flags[position] = count_people(persons, mask) < min_rows
    return flags


def _match_rows(source: Table, column: str, origin: str, labels: Sequence[Label]) -> list[Array | None]:
    """Return the mask of each label's rows; None if it turns out to be no label."""
    if origin == "indicator":
        names = [f"{column}={label}" for label in labels]
        return [source.columns([name])[:, 0] == 1 if source.is_indicator(name) else None for name in names]

    if origin in ("column", "variable"):
        try:
            operand = source.read_operand(column, is_variable=origin == "variable")
        except ColumnError:  # `where` may read a model's predictions, which no site codes itself
            return [None] * len(labels)
        return [match_label(operand, cast("str | float", label)) for label in labels]

    codes = encode_levels(source, column, labels)
    return [codes == index for index in range(len(labels))]


def list_absent_labels(labels: Sequence[PlanLabel], flag_sums: Array) -> list[AbsentLabel]:
    """Return the labels that some site lacks, each once, from the sum of :func:`flag_absent_labels`."""
    sites_by_label: dict[tuple[str, str], int] = {}
    for label, sites in zip(labels, np.rint(flag_sums).astype(int).tolist(), strict=True):
        key = (label.column, format_level(label.label))
        sites_by_label[key] = max(sites, sites_by_label.get(key, 0))

    return [AbsentLabel(column, label, sites) for (column, label), sites in sites_by_label.items() if sites]


def describe_absent_labels(absent_labels: Sequence[AbsentLabel], sites: int, min_rows: int) -> list[str]:
    """Return the remarks on absent labels. Labels of one column that equally many sites lack share a remark.

    >>> describe_absent_labels([AbsentLabel("status", "dead", 1)], sites=3, min_rows=1)
    ['At 1 of 3 sites, no row has status = dead; check how the column is coded there.']
    """
    groups = defaultdict[tuple[str, int], list[str]](list)
    for absent in absent_labels:
        groups[absent.column, absent.sites].append(absent.label)

    rows = "no row has" if min_rows == 1 else "no or fewer than min_rows rows have"
    remarks = []
    for (column, lacking_sites), (first, *others) in groups.items():
        likewise = f" (likewise {', '.join(others)})" if others else ""
        remarks.append(
            f"At {lacking_sites} of {sites} sites, {rows} {column} = {first}{likewise}; check how the column is coded there."
        )
    return remarks
