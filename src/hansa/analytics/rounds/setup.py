"""What the server and the parties both know of a query's rounds: which sums travel, and which rows are behind them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Any, Final, NamedTuple, final

import numpy as np

from hansa.aggregation.statistics.limb_encoding import PRECISION_BITS
from hansa.analytics import spelling_rules
from hansa.analytics.accounting.absent_labels import PlanLabel, list_plan_labels
from hansa.analytics.accounting.census import Census
from hansa.analytics.accounting.coding_doubts import CodingCheck
from hansa.analytics.accounting.row_counts import RowFlow
from hansa.analytics.agreed_codes import CodeAgreement
from hansa.analytics.attrition import Attrition
from hansa.analytics.disclosure import output_checks
from hansa.analytics.disclosure.absent_people import ABSENT_PEOPLE, AbsentPeople
from hansa.analytics.disclosure.declarations import list_indicators
from hansa.analytics.disclosure.footprints import FootprintLayout
from hansa.analytics.disclosure.leverage_checks import select_unflagged
from hansa.analytics.disclosure.output_checks import PublicState
from hansa.analytics.disclosure.roll_call import COVERAGE, ROLL_CALL, ROLL_CALL_SIZE, SMALL_SITES, Coverage
from hansa.analytics.inference.constant_terms import ConstantTermsModel
from hansa.analytics.inference.excluding_model import ExcludingModel
from hansa.analytics.inference.rare_terms import RareTermsModel
from hansa.analytics.query import Query, State
from hansa.analytics.rounds.size import add_derived_terms
from hansa.analytics.spelling_rules import SpellingRule
from hansa.analytics.table import Table
from hansa.analytics.vectors import Shapes
from hansa.core.disclosure import Outline, Support
from hansa.core.disclosure.outline import outline_round
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.query_facts.record import QueryFacts
from hansa.core.table import StudyOutline
from hansa.errors import MessageRefused

DEFAULT_MAX_ABS_SUM: Final = 2.0**40
CHECKER_ROUNDS: Final = 24
"""The rounds beyond a query's own in which the output checker may pool a Gram matrix, or start again after a finding."""
SPELLING_FLAGS: Final = "@spelling flags"
"""The sum with which the parties agree on the spelling of categories."""
_TALLY_RANGE: Final = 128
"""Tallies are summed between 2^-128 and 2^128, because they include squares of sample weights."""


class SumRange(NamedTuple):
    """The values that a secure sum encodes: a strict bound on their magnitude, and the number of bits below it."""

    largest: float
    precision: int


@final
class _Declarations:
    """What a query declares for one of its states. All exchanges of a round, and all simulated parties, share it."""

    def __init__(self, setup: QuerySetup, state: State, key: object) -> None:
        self.key = key
        self._setup = setup
        self._state = dict(state)

    @cached_property
    def shapes(self) -> Shapes:
        """The shapes of the query's own sums."""
        return self._setup.query.shapes(self._state)

    @cached_property
    def supports(self) -> list[Support[Table]]:
        """The sets of rows behind them."""
        setup = self._setup
        indicators = setup._indicators
        if indicators and isinstance(setup.query, ExcludingModel):
            redundant = setup.query.list_redundant_columns(self._state)
            indicators = [name for name in indicators if name not in redundant]

        unsummed = []
        if setup.omits_rare_terms and isinstance(setup.query, RareTermsModel):
            unsummed = setup.query.list_unsummed_covariates(self._state)
            indicators = [name for name in indicators if name not in unsummed]

        supports = output_checks.list_supports(setup.query, setup.study, self._state, indicators, unsummed)
        if isinstance(setup.query, ConstantTermsModel):
            supports = setup.query.allow_constants(supports, self._state, setup.study)
        if setup.derived_terms:
            return add_derived_terms(supports, setup.query, setup.study, setup.derived_terms)
        return supports


@final
@dataclass(frozen=True, kw_only=True, eq=False)
class QuerySetup:
    """A plain query, and the settings of the plan that decide how it runs.

    Args:
        query: the query.
        study: the outline of the plan's cohort and variables.
        min_rows, max_abs_sum: as in :class:`~hansa.analytics.Analysis`.
        is_secure: whether the aggregation hides each party's sums from the server.
        has_noise: whether the totals carry DP noise of any kind.
        has_row_noise: whether each party adds record-level DP noise to its own sums.
        derived_terms: the result of :func:`~hansa.analytics.rounds.size.count_derived_terms` for the whole plan.
        left_out: the variables that ``query`` already lacks; see :meth:`narrow`.
        has_siblings: whether the same approval covers other queries. Only the server needs to know.
        analysis: the outermost compound query, other than a study, of which ``query`` is a part, and then its kinds of parts.
        codes: the agreement on labelled columns, which covers all queries of the plan.
        omits_rare_terms: whether the plan has ``rare_terms = "omit"``.
    """

    query: Query
    study: StudyOutline
    min_rows: int
    max_abs_sum: float
    is_secure: bool
    has_noise: bool
    has_row_noise: bool
    derived_terms: Mapping[str, int] = field(default_factory=dict, hash=False)
    left_out: tuple[str, ...] = ()
    has_siblings: bool = False
    analysis: tuple[Query, ...] = ()
    codes: CodeAgreement = field(default_factory=CodeAgreement)
    omits_rare_terms: bool = False

    def __getstate__(self) -> dict[str, Any]:
        # The declarations hold local functions, so a worker process derives them again.
        return {setting.name: getattr(self, setting.name) for setting in fields(self)}

    def declare(self, state: PublicState) -> _Declarations:
        """Return the declarations for a round, which are kept until the query's state changes."""
        arrays = {name: np.asarray(value) for name, value in state.query.items()}
        key = {name: (array.dtype, array.shape, array.tobytes()) for name, array in arrays.items()}

        latest: _Declarations | None = vars(self).get("_latest")
        if latest is None or latest.key != key:
            latest = _Declarations(self, state.query, key)
            vars(self)["_latest"] = latest
        return latest

    @cached_property
    def facts(self) -> QueryFacts:
        """What the query declares about its settings."""
        return get_query_facts(self.query)

    @cached_property
    def checks_outputs(self) -> bool:
        """Whether the parties' sums pass the output checker. Noise replaces it, and a node's policy bounds that."""
        return self.min_rows > 1 and not self.has_noise

    @property
    def pools_tallies(self) -> bool:
        """Whether a round may begin with an exchange of tallies."""
        return self.checks_outputs and self.is_secure

    @property
    def may_leave_out(self) -> bool:
        """Whether the server may go on without a variable that too few people or sites hold."""
        return self.pools_tallies or (self.checks_outputs and self.study.has_optional_columns)

    @property
    def spare_rounds(self) -> int:
        """The rounds beyond the plan's terms, for the output checker and for variances that are clustered by default."""
        may_cluster = self.facts.may_cluster and not self.has_noise
        return CHECKER_ROUNDS if self.may_leave_out or may_cluster else 0

    @property
    def compares_sums(self) -> bool:
        """Whether the query's sums may nearly equal those of another query, or those of another of its own columns."""
        has_several_lines = self.query.reveals == "lines" and len(self.facts.analysed_columns) > 1
        has_variants = has_several_lines and self.study.has_expressions
        return self.checks_outputs and (self.has_siblings or has_variants)

    @property
    def counts_by_site(self) -> bool:
        """Whether each party puts its counts of rows into a slot of its own."""
        return isinstance(self.query, Attrition) and self.query.by_site

    @cached_property
    def _indicators(self) -> list[str]:
        return list_indicators(self.query)

    @cached_property
    def _labels(self) -> list[PlanLabel]:
        return list_plan_labels(self.query, self.study)

    @cached_property
    def _coding_check(self) -> CodingCheck:
        return CodingCheck(self._labels, self.study.definitions)

    def narrow(self, left_out: tuple[str, ...]) -> QuerySetup:
        """Return the setup of the query without the variables that a state leaves out.

        Raises:
            MessageRefused: the query cannot do without one of them.
        """
        if left_out == self.left_out:
            return self

        query = self.query
        for label in left_out[len(self.left_out) :]:
            narrowed = query.leave_out(label) if self.may_leave_out else None
            if narrowed is None:
                raise MessageRefused("the server leaves out a variable that the query needs")
            query = narrowed
        return replace(self, query=query, left_out=left_out)

    def make_first_state(self) -> PublicState:
        """Return the state of the query's first round."""
        # DP noise covers only the query's own sums, so the parties cannot vote on spellings.
        if self.has_noise:
            return PublicState(self.query.first())

        undecided = (SpellingRule.UNDECIDED,) * len(self.query.list_hashed_columns())
        return PublicState(self.query.first(), spelling_rules=undecided, sends_footprints=self.compares_sums)

    def list_supports(self, state: PublicState) -> list[Support[Table]]:
        """Return the sets of rows behind a round's sums."""
        supports = self.declare(state).supports

        if isinstance(self.query, ExcludingModel):
            supports = [self.query.exempt_monomials(support, self.study) for support in supports]

            # A model sums no indicator until it knows its rows, and only then can it leave out the people who have a rare one.
            if self._indicators and self.query.select_rows(state.query) is None:
                supports = [support for support in supports if support.name != "indicators"]

        return supports

    def list_requested(self, state: PublicState) -> list[Support[Table]]:
        """Return the supports whose tallies a question asks for."""
        return [support for support in self.list_supports(state) if support.name in state.requested]

    def outline(self, state: PublicState) -> Outline:
        """Return what the rules that need no rows judge of a round, other than the columns that it reads."""
        if not self.checks_outputs:
            return Outline()

        sums = [*self.declare(state).shapes, *self.query.optional_shapes(state.query)]
        return outline_round(self.list_supports(state), sums, searches=self.query.searches)

    def plan_footprints(self, state: PublicState) -> FootprintLayout | None:
        """Return the footprints that accompany a round's sums; None if the round has none."""
        if state.sends_footprints and state.counts_rows and self.checks_outputs:
            return FootprintLayout(self.query, state.query, self.min_rows)
        return None

    def plan_census(self, state: PublicState, parties: int) -> Census | None:
        """Return the count of rows that accompanies a round's sums; None if the round has none.

        Raises:
            MessageRefused: the server asks for a count that the query does not allow.
        """
        if not state.counts_rows:
            return None

        selection = self.query.select_rows(state.query)
        is_attrition = isinstance(self.query, Attrition)
        if selection is None or (self.has_noise and not is_attrition):
            raise MessageRefused("the server asks for counts of rows, which this round may not carry")

        flow = RowFlow(
            self.study.criteria, selection, applies_weights=not is_attrition, selections=self.study.selections
        )
        slots = parties if self.counts_by_site else 1
        return Census(flow, self._labels, self._coding_check, slots=slots, is_noisy=self.has_noise)

    def plan_coverage(self, state: PublicState) -> Coverage | None:
        """Return the count of each line's sites. It accompanies the tallies, which precede any sum, and the census."""
        if (state.requested or state.counts_rows) and self.may_leave_out:
            return Coverage(self.query, state.query, self.study.has_optional_columns)
        return None

    def list_shapes(self, state: PublicState, parties: int) -> Shapes:
        """Return the shapes of the sums that are sent in an exchange."""
        roll_call: Shapes = {ROLL_CALL: (ROLL_CALL_SIZE,)} if self.checks_outputs else {}
        if self.pools_tallies:
            roll_call = {**roll_call, SMALL_SITES: (2,)}
        coverage = self.plan_coverage(state)
        if coverage is not None:
            roll_call = {**roll_call, COVERAGE: coverage.shape}
        if state.asks_for_coding:
            roll_call = {**roll_call, **self.codes.shapes}
        if state.requested:
            return {**output_checks.list_tally_shapes(self.list_requested(state)), **roll_call}

        shapes = dict(self.declare(state).shapes)
        if not self.has_noise:
            shapes.update(self.query.optional_shapes(state.query))
        if self.checks_outputs:
            shapes.update(output_checks.CHECKER_SHAPES)
        if any(finding.ndim == 2 and finding.any() for finding in state.findings.values()):  # it may be a Gram matrix
            for design in select_unflagged(self.list_supports(state), state.findings):
                shapes[design.name] = (len(design.labels),)

        if self.pools_tallies:
            shapes[ABSENT_PEOPLE] = (len(AbsentPeople._fields),)
        if state.asks_for_spellings:
            shapes[SPELLING_FLAGS] = (len(self.query.list_hashed_columns()), spelling_rules.FLAG_COUNT)
        footprints = self.plan_footprints(state)
        if footprints is not None:
            shapes.update(footprints.shapes)
        census = self.plan_census(state, parties)
        if census is not None:
            shapes.update(census.shapes)
        return {**shapes, **roll_call}

    def choose_range(self, state: PublicState) -> SumRange:
        """Return the range in which an exchange's sums are encoded."""
        if state.requested:
            return SumRange(2.0**_TALLY_RANGE, 2 * _TALLY_RANGE)

        # A query may ask for the range from 2^-exponent to 2^exponent, which spans 2 * exponent bits.
        exponent = self.query.dynamic_range
        largest = self.max_abs_sum
        if exponent and largest == DEFAULT_MAX_ABS_SUM:
            largest = 2.0**exponent
        return SumRange(largest, max(PRECISION_BITS, 2 * exponent))


@final
@dataclass(frozen=True)
class RoundSetup:
    """One round of a query, with what follows from its public state alone. Several parties may share it.

    Args:
        setup: the query and its settings.
        state: the state that the server has sent.
        parties: the number of parties that it has asked.
    """

    setup: QuerySetup
    state: PublicState
    parties: int

    @cached_property
    def supports(self) -> list[Support[Table]]:
        """The sets of rows behind the round's sums."""
        return self.setup.list_supports(self.state)

    @cached_property
    def census(self) -> Census | None:
        """The result of :meth:`QuerySetup.plan_census`."""
        return self.setup.plan_census(self.state, self.parties)

    def __reduce__(self) -> tuple[Any, ...]:
        # The supports hold local functions, so a worker process derives them again.
        return RoundSetup, (self.setup, self.state, self.parties)
