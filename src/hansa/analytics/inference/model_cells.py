"""Finds the small counts that a fitted model would imply; :mod:`.model_output` removes them from its answer.

A term whose variables are all factors or flags divides the rows into *cells*. A model implies two kinds of counts:

- **The events and non-events of a cell.** The variance of a log odds ratio is the sum of their reciprocals, so even its
  first digit gives a count of 2. The lines of such a cell are hidden, although the model still adjusts for it.
- **The people in two cells.** The inverse of a linear model's covariance matrix is X^T X, up to a factor. The matrix is
  dropped, and the answer is rounded, because its standard errors give the count too. Other models weight each row by its
  fitted variance. They lose only the matrix, unless a site has ``check_implied_counts``.

The summary round shows which columns are flags. In the next round, the parties also count the people in each pair of cells.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple, final

import msgspec
import numpy as np

from hansa.analytics.formulas.coding import DesignColumn
from hansa.analytics.formulas.parser import Term, name_term
from hansa.analytics.formulas.variables import Variable
from hansa.analytics.query import CHECKS_IMPLIED_COUNTS, CHECKS_INFERENCE, State, Sums, get_min_rows
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.tensor import Array

FLAG_VALUES: Final = "flag values"
"""The entry of the state that asks for the counts. It has the two values of each variable and of the outcome, or zeros."""
_FINDING: Final = "cell finding"
_BLOCK_ROWS: Final = 8192
_PENALTY_PER_ROW: Final = 1e-8
"""A ridge penalty that keeps the coefficient of a cell without events finite, and changes others in about the seventh digit."""


class Finding(msgspec.Struct):
    """What a model's answer must not show. The parties see it, so it holds no count.

    Args:
        site_lines: the coefficients that describe single sites, if a site does not allow that.
        site_names: the names under which the model then reads the site.
        sparse_lines, sparse_terms: the coefficients that give a cell's few events, and the terms with such cells.
        pairs: the pairs of terms whose two-way table has a small cell, as a remark names them.
        drops_covariance: whether the covariance matrix gives a small count.
        rounds: whether the last digits of the other numbers do.
        penalty: the ridge penalty of the standardized coefficients that are not shown.
    """

    site_lines: list[str] = []
    site_names: list[str] = []
    sparse_lines: list[str] = []
    sparse_terms: list[str] = []
    pairs: list[str] = []
    drops_covariance: bool = False
    rounds: bool = False
    penalty: float = 0.0

    @staticmethod
    def read(state: State) -> Finding:
        """Return the finding in a public state; an empty one if it has none."""
        if _FINDING not in state:
            return Finding()
        return msgspec.json.decode(state[_FINDING].tobytes(), type=Finding)

    def write(self, state: State) -> State:
        """Return the state with this finding in place of the request for the counts."""
        written = {name: value for name, value in state.items() if name != FLAG_VALUES}
        if self != Finding():
            written[_FINDING] = np.frombuffer(msgspec.json.encode(self), np.uint8)
        return written


def list_penalties(state: State, names: Sequence[str]) -> Array:
    """Return the ridge penalty of each coefficient, with which a cell without events does not prevent the fit."""
    finding = Finding.read(state)
    hidden = {*finding.site_lines, *finding.sparse_lines}
    return np.array([finding.penalty if name in hidden else 0.0 for name in names])


class Outcome(NamedTuple):
    """How a model treats its outcome.

    Args:
        family: ``"linear"``, ``"logistic"``, ``"poisson"`` or ``"cox"``.
        is_flag: whether the outcome has two values.
        may_diverge: whether a cell without events makes a coefficient infinite.
    """

    family: str
    is_flag: bool
    may_diverge: bool

    @property
    def sides(self) -> int:
        """The number of counts per cell: 2 for its events and non-events, 1 for its events, or 0."""
        if self.is_flag:
            return 2
        return 0 if self.family == "linear" else 1


@final
@dataclass(frozen=True)
class ModelCells:
    """The cells of a model's terms.

    Args:
        columns: the columns of the design matrix.
        sizes: the number of levels of each factor, and 2 for each flag.
        factors: those of these variables that are factors.
        outcome: how the model treats its outcome.
    """

    columns: Sequence[DesignColumn]
    sizes: Mapping[Variable, int]
    factors: Sequence[Variable]
    outcome: Outcome

    @cached_property
    def spans(self) -> dict[Term, slice]:
        """The positions of the cells of each factor, flag, and interaction of them."""
        spans = {}
        start = 0
        for column in self.columns:
            categorical = tuple(variable for variable, _ in column.parts if variable in self.sizes)
            for term in (*((variable,) for variable in categorical), categorical):
                if term and term not in spans:
                    spans[term] = slice(start, start + math.prod(self.sizes[variable] for variable in term))
                    start = spans[term].stop
        return spans

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of the sums. ``cell people`` has a row per cell, and a column per cell and side of the outcome."""
        size = max((span.stop for span in self.spans.values()), default=0)
        return {"cell people": (size, size + self.outcome.sides), "no flag": (len(self.spans),), "hides site": ()}

    def count(self, codes: Mapping[Variable, Array], has_event: Array, persons: Array | None) -> dict[str, Array]:
        """Count a party's people, given each row's level in each variable, with -1 for a value that a flag cannot have."""
        size, width = self.shapes["cell people"]
        members = np.zeros((len(has_event), width), bool)
        members[:, size:] = np.column_stack([has_event, ~has_event])[:, : self.outcome.sides]

        is_no_flag = np.zeros(len(self.spans))
        for index, (term, span) in enumerate(self.spans.items()):
            levels = [codes[variable] for variable in term]
            is_no_flag[index] = np.min(levels, initial=0) < 0
            if not is_no_flag[index]:
                cells = np.ravel_multi_index(levels, [self.sizes[variable] for variable in term])
                members[np.arange(len(members)), span.start + cells] = True

        return {"cell people": _count_pairs(members, persons)[:size], "no flag": is_no_flag}

    def judge(self, total: Sums, hidden_sites: Sequence[Variable]) -> Finding:
        """Return the finding for the pooled counts. ``hidden_sites`` are the variables that must not show their sites.

        Without ``check_inference``, a count is protected only where the answer would determine it exactly.
        """
        people = np.rint(total["cell people"])
        min_rows = get_min_rows(total)
        checks_inference = CHECKS_INFERENCE in total
        terms = [term for term, parties in zip(self.spans, total["no flag"], strict=True) if parties < 0.5]

        is_categorical = all(tuple(variable for variable, _ in column.parts) in terms for column in self.columns)
        is_saturated = is_categorical and any(self._covers_model(term) for term in terms)
        family = self.outcome.family
        gives_events = family in ("linear", "poisson") or (family == "logistic" and is_saturated)

        finding = Finding()
        for variable in hidden_sites:
            finding.site_lines += self._list_related_lines((variable,))
            finding.site_names += [variable.name, *variable.columns]

        shown_terms = [term for term in terms if not set(term) & set(hidden_sites)]
        has_small_count = False
        for term in terms:
            sizes = np.diag(people)[self.spans[term]]
            counts = np.column_stack([sizes, people[self.spans[term], len(people) :]])
            is_small = find_small_cells(counts, min_rows).any(axis=1)
            is_one_sided = (sizes > 0) & (counts == 0).any(axis=1)
            diverges = self.outcome.may_diverge and is_one_sided.any()
            if diverges:
                finding.penalty = _PENALTY_PER_ROW * float(sizes.sum())
            if term not in shown_terms:
                continue

            has_small_count |= bool(is_small.any())
            is_sparse = is_small | is_one_sided
            if (checks_inference and is_sparse.any()) or (gives_events and is_small.any()):
                finding.rounds = True
                finding.sparse_lines += self._list_lines(term, self._add_complements(term, is_sparse, counts, min_rows))
                finding.sparse_terms.append(name_term(term))
            elif diverges:
                finding.sparse_lines += self._list_lines(term, is_one_sided)
                finding.sparse_terms.append(name_term(term))

        pairs = self._list_small_pairs(shown_terms, find_small_cells(people, min_rows))
        if pairs and (checks_inference or family == "linear"):
            finding.pairs = pairs
            if family == "linear" or CHECKS_IMPLIED_COUNTS in total:
                finding.rounds = True

        # With only cells, the information matrix is linear in their counts, and the coefficients give its factors.
        is_invertible = is_categorical and family != "cox"
        determines_count = is_invertible and (has_small_count or bool(pairs))
        finding.drops_covariance = finding.rounds or bool(finding.pairs) or determines_count
        return finding

    def _covers_model(self, term: Term) -> bool:
        return all(variable in term for column in self.columns for variable, _ in column.parts)

    def _list_small_pairs(self, terms: Sequence[Term], is_small: Array) -> list[str]:
        return [
            f"{name_term(first)} by {name_term(second)}"
            for index, first in enumerate(terms)
            for second in terms[index + 1 :]
            if is_small[self.spans[first], self.spans[second]].any()
        ]

    def _add_complements(self, term: Term, is_sparse: Array, counts: Array, min_rows: int) -> Array:
        """Add the smallest other cells, until subtracting the remaining ones from the totals gives no small count."""
        own_levels = self._list_own_levels(term)
        others = sorted(np.flatnonzero(~is_sparse), key=lambda cell: (cell not in own_levels, counts[cell].min()))

        is_hidden = is_sparse.copy()
        for cell in others:
            is_hidden[cell] = counts[is_hidden].sum(axis=0).min() < min_rows
        return is_hidden

    def _list_own_levels(self, term: Term) -> set[int]:
        """Return the levels of a single factor that have a coefficient of their own, unlike its reference."""
        if len(term) > 1 or term[0] not in self.factors:
            return set()
        return {index for column in self.columns for variable, index in column.parts if variable == term[0]}

    def _list_lines(self, term: Term, is_hidden: Array) -> list[str]:
        """Return the coefficients that depend on some of a term's cells."""
        cells = set(np.flatnonzero(is_hidden).tolist())
        if not cells <= self._list_own_levels(term):
            return self._list_related_lines(term)

        parts = {(term[0], cell) for cell in cells}
        return [column.name for column in self.columns if parts & set(column.parts)]

    def _list_related_lines(self, term: Term) -> list[str]:
        """Return the coefficients of a term, of the interactions that contain it, and of their parts.

        In ``age * sex``, for example, the coefficient of ``age`` is the slope in the reference level of ``sex``.
        """
        variables = {column.name: frozenset(variable for variable, _ in column.parts) for column in self.columns}
        containing = {own for own in variables.values() if own.issuperset(term)}
        return [name for name, own in variables.items() if any(own <= outer for outer in containing)]


def _count_pairs(members: Array, persons: Array | None) -> Array:
    """Return the number of people with a row in both of two cells, given the mask of each cell's rows as a column."""
    counts = np.zeros((members.shape[1], members.shape[1]))
    if persons is None:
        for start in range(0, len(members), _BLOCK_ROWS):
            block = members[start : start + _BLOCK_ROWS].astype(np.float32)
            counts += block.T @ block
        return counts

    order = np.argsort(persons)
    for cell in np.flatnonzero(members.any(axis=0)):
        rows = order[members[order, cell]]
        _, first_rows = np.unique(persons[rows], return_index=True)
        counts[cell] = np.logical_or.reduceat(members[rows], first_rows).sum(axis=0)
    return counts
