"""How the output checker takes part in a query: what travels with a question, and what the server hides from the query.

:mod:`hansa.core.disclosure.checker` describes the checks, and :mod:`hansa.analytics.analysis` the exchanges of a round.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, final

import msgspec
import numpy as np

from hansa.analytics.disclosure.declarations import declare_indicators
from hansa.analytics.disclosure.leverage_checks import Leverage
from hansa.analytics.disclosure.study_checks import declare_study
from hansa.analytics.query import (
    CHECKS_COMPLEMENTS,
    CHECKS_IMPLIED_COUNTS,
    CHECKS_INFERENCE,
    FINDING,
    HIDES_EMPTY_CELLS,
    MIN_ROWS,
    SUPPRESSED,
    Query,
    State,
    Sums,
)
from hansa.analytics.spelling_rules import SpellingRule
from hansa.analytics.table import SITE, Table
from hansa.analytics.vectors import Shapes
from hansa.core.disclosure import Cells, Criteria, Findings, Support
from hansa.core.disclosure.rules import FLAG_COUNT
from hansa.core.disclosure.suppression import Margins, add_complementary_cells, find_small_cells
from hansa.core.examples import Examples, Shard
from hansa.core.study.definitions import fold_name
from hansa.core.table import Column, StudyOutline
from hansa.core.table import Table as TypedTable
from hansa.core.tensor import Array, Tensor

FLAGS: Final = "@flags"
"""The sum, in a tally and beside a query's own sums, of the criteria that the parties ask for."""
PARTIAL: Final = "@partial"
"""The sum that counts the parties which withheld something because of their own rows."""
CHECKER_SHAPES: Final[Shapes] = {FLAGS: (FLAG_COUNT,), PARTIAL: ()}
"""The shapes of the sums that accompany those of a checked query."""

_REQUEST: Final = "@tally/"
_SPELLING_RULES: Final = "@spelling rules"
_LEFT_OUT: Final = "@left out"
_UNCOVERED: Final = "@uncovered"
_COVERAGE: Final = "@coverage remarks"
_AS_CODES: Final = "@as codes"
_ASKS_FOR_CODING: Final = "@asks for coding"
_COUNTS_ROWS: Final = "@counts rows"
_SENDS_FOOTPRINTS: Final = "@sends footprints"
POSITION: Final = "@position"
"""The entry of a question's state that gives its recipient's index among the parties. It is no part of the public state."""


@final
@dataclass(frozen=True)
class PublicState:
    """The content of a question's or a checkpoint's ``state``: the query's own, and the protocol's under names with ``@``.

    Args:
        query: the query's public state.
        findings: the findings for the pooled tallies, by support.
        requested: the supports that the parties are asked to tally. If there are none, they send the query's sums.
        partial_parties: the largest number of parties that withheld something in a round so far.
        spelling_rules: the rule for each of the query's hashed columns. It is None under DP noise, where the parties
            compare exact spellings.
        counts_rows: whether the sums of the answer's accounting accompany the query's in this round.
        left_out: the variables without which the query goes on, because they single out a few people.
        sends_footprints: whether :mod:`~hansa.analytics.disclosure.footprints` accompany the sums of the accounting.
        uncovered: those of ``left_out`` that are left out because too few sites have them instead.
        coverage_remarks: the remarks on the lines that cover fewer sites than the others.
        asks_for_coding: whether the sums of :mod:`~hansa.analytics.agreed_codes` accompany the exchange.
        as_codes: the labelled columns that the parties have agreed to read as their codes.
        is_restarted: whether a finding has just ended the round, and the query starts again. It is not sent or saved.
    """

    query: State
    findings: Findings = field(default_factory=dict)
    requested: tuple[str, ...] = ()
    partial_parties: int = 0
    spelling_rules: tuple[SpellingRule, ...] | None = None
    counts_rows: bool = False
    left_out: tuple[str, ...] = ()
    sends_footprints: bool = False
    uncovered: tuple[str, ...] = ()
    coverage_remarks: tuple[str, ...] = ()
    is_restarted: bool = False
    asks_for_coding: bool = False
    as_codes: tuple[str, ...] = ()

    @property
    def asks_for_spellings(self) -> bool:
        """Whether the parties have yet to agree on which spellings are one category."""
        return SpellingRule.UNDECIDED in (self.spelling_rules or ())

    def with_query(self, query: State) -> PublicState:
        """Return a state for another exchange, which keeps only what holds throughout a run."""
        return PublicState(
            query,
            spelling_rules=self.spelling_rules,
            left_out=self.left_out,
            sends_footprints=self.sends_footprints,
            uncovered=self.uncovered,
            coverage_remarks=self.coverage_remarks,
            asks_for_coding=self.asks_for_coding,
            as_codes=self.as_codes,
        )

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the state as a message holds it."""
        arrays = dict(self.query)
        arrays.update({FINDING + name: finding for name, finding in self.findings.items()})
        arrays.update({_REQUEST + name: np.array(True) for name in self.requested})
        if self.partial_parties:
            arrays[PARTIAL] = np.array(self.partial_parties)
        if self.spelling_rules is not None:
            arrays[_SPELLING_RULES] = np.array(self.spelling_rules, np.int64)
        if self.counts_rows:
            arrays[_COUNTS_ROWS] = np.array(True)
        texts = {
            _LEFT_OUT: self.left_out,
            _UNCOVERED: self.uncovered,
            _COVERAGE: self.coverage_remarks,
            _AS_CODES: self.as_codes,
        }
        for name, entries in texts.items():
            if entries:
                arrays[name] = np.frombuffer(msgspec.json.encode(entries), np.uint8)
        if self.asks_for_coding:
            arrays[_ASKS_FOR_CODING] = np.array(True)
        if self.sends_footprints:
            arrays[_SENDS_FOOTPRINTS] = np.array(True)
        return {name: Tensor(np.asarray(value)) for name, value in arrays.items()}

    @staticmethod
    def from_tensors(tensors: Mapping[str, Tensor]) -> PublicState:
        """Return the state that :meth:`to_tensors` wrote."""
        query = {}
        findings = {}
        requested = []
        partial_parties = 0
        spelling_rules = None
        texts: dict[str, tuple[str, ...]] = {_LEFT_OUT: (), _UNCOVERED: (), _COVERAGE: (), _AS_CODES: ()}
        for name, tensor in tensors.items():
            if name.startswith(FINDING):
                findings[name.removeprefix(FINDING)] = tensor.array
            elif name.startswith(_REQUEST):
                requested.append(name.removeprefix(_REQUEST))
            elif name == PARTIAL:
                partial_parties = int(tensor.array)
            elif name == _SPELLING_RULES:
                spelling_rules = tuple(map(SpellingRule, tensor.array.tolist()))
            elif name in texts:
                texts[name] = msgspec.json.decode(tensor.array.tobytes(), type=tuple[str, ...])
            elif name not in (_COUNTS_ROWS, _SENDS_FOOTPRINTS, _ASKS_FOR_CODING, POSITION):
                query[name] = tensor.array

        return PublicState(
            query,
            findings,
            tuple(requested),
            partial_parties,
            spelling_rules=spelling_rules,
            counts_rows=_COUNTS_ROWS in tensors,
            left_out=texts[_LEFT_OUT],
            uncovered=texts[_UNCOVERED],
            coverage_remarks=texts[_COVERAGE],
            asks_for_coding=_ASKS_FOR_CODING in tensors,
            as_codes=texts[_AS_CODES],
            sends_footprints=_SENDS_FOOTPRINTS in tensors,
        )


def list_supports(
    query: Query, study: StudyOutline, state: State, indicators: Sequence[str], unsummed: Sequence[str] = ()
) -> list[Support[Table]]:
    """Return the supports of a round: the query's own, and unless it declares none, those of its study and indicators."""
    declared = [support for support in query.supports(state) if not _compares_stored_means(support, study)]
    if not declared:
        return []

    for_study = declare_study(query, study, declared, unsummed) if study.has_expressions else []
    return [*for_study, *declare_indicators(indicators), *declared]


def _compares_stored_means(support: Support[Table], study: StudyOutline) -> bool:
    """Return whether a support would pool the cross-products of stored columns, which reveal more than their means do."""
    if not isinstance(support, Leverage) or not support.has_only_means:
        return False

    variables = {name for name, _ in study.sources}
    return not variables or variables.isdisjoint(map(fold_name, support.labels))


def select_read_columns(query: Query, names: Sequence[str]) -> tuple[str, ...]:
    """Return those of ``names`` that a query reads as columns.

    A string setting of another package's query may mean anything. So the query is tried on an empty table that has a
    numeric column of each name, and the table records which ones it reads.
    """
    no_values = Column("real", np.zeros(0), np.zeros(0, bool))
    no_examples = Examples(np.zeros((0, 0), np.float32), np.zeros(0, np.int64))
    table = Table(Shard(no_examples, no_examples, table=TypedTable(dict.fromkeys(set(names) - {SITE}, no_values), 0)))

    # The query may need strings or dates. A column that it did not reach is checked against the node's own table.
    with contextlib.suppress(Exception):
        query.check(table)
    return tuple(sorted(table.reading.columns))


def list_tally_shapes(supports: Sequence[Support[Table]]) -> Shapes:
    """Return the shapes of the sums in an exchange of tallies."""
    shapes: dict[str, tuple[int, ...]] = {FLAGS: (FLAG_COUNT,)}
    for support in supports:
        shapes[support.name] = support.products_shape if isinstance(support, Leverage) else support.tally_shape
    return shapes


def suppress(
    query: Query,
    declared: Sequence[Support[Table]],
    state: PublicState,
    total: Sums,
    criteria: Criteria,
    is_noisy: bool,
) -> dict[str, Array]:
    """Return the totals as the query gets them: with NaN for suppressed counts, and with the masks of the findings."""
    supports = {support.name: support for support in declared}
    sums = dict(total)

    for name in query.cells & total.keys():
        support = supports.get(name)
        if isinstance(support, Cells) and name in state.findings:
            is_suppressed = state.findings[name]
        else:
            is_suppressed = _judge_counts(query, name, support, np.rint(total[name]), criteria, is_noisy)
        sums[name] = np.where(is_suppressed, np.nan, total[name])

    for name, finding in state.findings.items():
        if finding.dtype == bool:
            sums[SUPPRESSED + name] = finding
        else:
            sums[FINDING + name] = finding

    requests = (
        (CHECKS_INFERENCE, criteria.check_inference),
        (HIDES_EMPTY_CELLS, criteria.hide_empty_cells),
        (CHECKS_COMPLEMENTS, criteria.check_complements),
        (CHECKS_IMPLIED_COUNTS, criteria.check_implied_counts),
    )
    sums.update({name: np.ones(()) for name, is_requested in requests if is_requested})
    sums[MIN_ROWS] = np.array(float(criteria.min_rows))
    return sums


def _judge_counts(
    query: Query, name: str, support: Support[Table] | None, counts: Array, criteria: Criteria, is_noisy: bool
) -> Array:
    """Return the mask of the counts to suppress in a sum for which there was no tally, so that it stands for one."""
    margins: Margins = "rows" if name in query.divided else "none"
    if isinstance(support, Cells):
        margins = support.margins
        if not is_noisy:
            without_weights = np.zeros_like(counts)
            return support.assess(np.array([counts, without_weights, without_weights]), criteria)

    # Noise can make a count zero or negative. Such a cell hides nothing, so it is never chosen as a complement.
    is_small = find_small_cells(counts, criteria.min_rows)
    return add_complementary_cells(np.where(counts > 0, counts, np.inf), is_small, margins, criteria.min_rows)
