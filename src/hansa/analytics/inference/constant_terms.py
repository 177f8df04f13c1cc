"""The terms that a plan's own selection of rows makes constant, as ``where = "cancer = 0"`` makes ``cancer``.

Such a term has no estimate, as in R. Any other flag that nobody has counts as a rare one, so that a refusal does not tell
whether anyone has it. A term is taken to be the plan's doing if it reads a column that a criterion or ``by`` reads too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from hansa.analytics.exclusions import ExclusionRule
from hansa.analytics.factors.query import Design
from hansa.analytics.formulas.coding import DesignColumn
from hansa.analytics.formulas.supports import WITHIN_STRATUM
from hansa.analytics.formulas.variables import Computed
from hansa.analytics.inference.excluding_model import ExcludingModel
from hansa.analytics.query import State, Sums
from hansa.analytics.table import Table
from hansa.analytics.wide_sums import decode_moments
from hansa.core.disclosure.supports import LinearIdentity, Support, Variation
from hansa.core.study.definitions import fold_name
from hansa.core.table import StudyOutline

_CONSTANT: Final = 1e-24
"""A column is constant if its variance is at most this share of its squared mean."""


class ConstantTermsModel(ExcludingModel):
    """A regression that goes on without the terms that the selection of its rows makes constant."""

    def allow_constants(
        self, supports: list[Support[Table]], state: State, study: StudyOutline
    ) -> list[Support[Table]]:
        """Return the supports, under which a flag may be constant if the plan selects the rows by it."""
        columns = self._list_selecting_columns(self._read_design(state), study)
        if not columns:
            return supports

        # Some supports name a column by its arithmetic, or by the indicator that it reads.
        labels = {column.name + suffix for column in columns for suffix in ("", WITHIN_STRATUM)}
        for variable in {column.parts[0][0] for column in columns if len(column.parts) == 1}:
            labels |= {variable.argument.text} if isinstance(variable, Computed) else set(variable.columns)

        return [
            dataclasses.replace(support, may_be_constant=frozenset(labels))
            if isinstance(support, Variation)
            else support
            for support in supports
        ]

    def drop_constant_columns(self, state: State, total: Sums, study: StudyOutline) -> State | None:
        """Return the state from which the model starts again, if the summary round shows such columns; otherwise None."""
        is_summary_round = "moments" in total and len(state) == 1
        if not is_summary_round:
            return None

        design = self._read_design(state)
        selecting = self._list_selecting_columns(design, study)
        if not selecting:
            return None

        columns = self._list_design_columns(design)
        moments = decode_moments(total["moments"])
        is_constant = (moments.weight > 0) & (moments.squares <= _CONSTANT * moments.weight * moments.mean**2)
        values = {
            column: float(moments.mean[index])
            for index, column in enumerate(columns)
            if column in selecting and is_constant[index]
        }

        identities = [LinearIdentity([column.name], [1.0], value) for column, value in values.items()]
        varying = [column for column in columns if column not in values]
        identities += _list_multiples(varying, values | self._read_settled_values(design))
        identities = list(filter(self._is_redundant, identities))
        return self._add_rule(design, ExclusionRule(design.levels, identities=identities)) if identities else None

    def _read_settled_values(self, design: Design) -> dict[DesignColumn, float]:
        """Return the columns that an earlier rule has found to be constant, with their values."""
        identities = [identity for rule in design.exclusions or () for identity in rule.identities]
        values = {each.labels[0]: each.constant / each.coefficients[0] for each in identities if len(each.labels) == 1}

        all_columns = self._list_design_columns(replace(design, exclusions=[]))
        return {column: values[column.name] for column in all_columns if column.name in values}

    def _list_selecting_columns(self, design: Design, study: StudyOutline) -> list[DesignColumn]:
        """Return the columns and parts of interactions that read a stored column by which the plan selects the rows."""
        if design.stage != "query" or not study.criteria:
            return []

        criteria = [each.definition.expression for each in study.definitions if each.is_criterion]
        names = [*study.group_columns, *(name for criterion in criteria for name in criterion.columns)]
        selectors = _trace(names, study)
        return [
            column
            for column in self._index_columns(design).values()
            if any(selectors & _trace(variable.columns, study) for variable, _ in column.parts)
        ]


def _trace(names: Iterable[str], study: StudyOutline) -> set[str]:
    """Return the folded names of the stored columns behind some columns, variables or indicators ``COLUMN=CATEGORY``."""
    sources = dict(study.sources)
    folded = [fold_name(name.partition("=")[0]) for name in names]
    return {source for name in folded for source in sources.get(name, (name,))}


def _list_multiples(columns: Sequence[DesignColumn], constants: Mapping[DesignColumn, float]) -> list[LinearIdentity]:
    """Return an identity for each column that is the product of a constant and another column."""
    by_parts = {frozenset(column.parts): column for column in columns}

    identities = []
    for product in columns:
        for constant, value in constants.items():
            other = by_parts.get(frozenset(product.parts) - set(constant.parts))
            if other is not None and set(constant.parts) < set(product.parts):
                identities.append(LinearIdentity([other.name, product.name], [value, -1.0], 0.0))
                break
    return identities
