"""The server's side of a round: it judges the pooled tallies, and turns the totals into the next state or the answer."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from hansa.analytics import spelling_rules
from hansa.analytics.accounting.census import withhold_counts, withhold_totals
from hansa.analytics.accounting.coding_doubts import describe_doubts
from hansa.analytics.agreed_codes import CODING_FLAGS
from hansa.analytics.attrition import Attrition
from hansa.analytics.cluster_robust import warn_of_repeated_people
from hansa.analytics.disclosure import output_checks
from hansa.analytics.disclosure.footprints import Footprint, narrow_to_intercept
from hansa.analytics.disclosure.leverage_checks import judge_flags, select_designs
from hansa.analytics.disclosure.output_checks import FLAGS, PARTIAL, PublicState
from hansa.analytics.disclosure.roll_call import (
    COVERAGE,
    Coverage,
    describe_small_sites,
    require_enough_people,
    require_enough_sites,
)
from hansa.analytics.factors.level_guesses import encode_labels
from hansa.analytics.noise import Noise, describe_noise
from hansa.analytics.query import (
    MERGES_SPELLINGS,
    NOISY,
    OMITS_RARE_TERMS,
    PUBLIC_LABELS,
    REPEATED_PEOPLE,
    Answer,
    State,
    Sums,
)
from hansa.analytics.rounds.left_out import (
    describe_absent_people,
    drop_constant_columns,
    drop_redundant_columns,
    leave_out,
    mark_left_out,
    require_all_sites,
    require_few_absent_people,
)
from hansa.analytics.rounds.person_sums import PERSONS_COUNT_ONCE
from hansa.analytics.rounds.rare_terms import settle_rare_terms
from hansa.analytics.rounds.setup import SPELLING_FLAGS, QuerySetup
from hansa.analytics.spelling_rules import SpellingRule
from hansa.analytics.vectors import snap_to_integers
from hansa.core.disclosure import Criteria, DisclosureError, assess
from hansa.core.disclosure.supports import SingledOut
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.tensor import Array
from hansa.errors import RunError
from hansa.presentation.accounting import Accounting
from hansa.presentation.incomplete_answers import INCOMPLETE

_NOT_COUNTED_UNDER_NOISE: Final = (
    "The rows and sites are not counted, and no label is checked, because differential privacy would not cover that."
)


class NextRound(NamedTuple):
    """What a query carries into its next round, and a note for the run's progress if it starts again."""

    state: PublicState
    accounting: Accounting | UnsetType = UNSET
    note: str = ""


def begin_round(setup: QuerySetup, state: PublicState, accounting: Accounting | UnsetType) -> PublicState:
    """Return the state with the request to count the rows, if this is the first round in which the query knows them."""
    state = dataclasses.replace(state, is_restarted=False)
    needs_count = not setup.has_noise and not accounting
    if needs_count or isinstance(setup.query, Attrition):
        return dataclasses.replace(state, counts_rows=setup.query.select_rows(state.query) is not None)
    return state


def request_tallies(setup: QuerySetup, state: PublicState) -> PublicState | None:
    """Return the state of the exchange of tallies that must precede a round's sums; None if it needs none."""
    if not setup.pools_tallies:
        return None
    if state.requested:
        return state

    unknown = [support for support in setup.list_supports(state) if support.name not in state.findings]
    requested = tuple(support.name for support in unknown if 0 not in support.tally_shape)
    if not requested:
        return None
    return dataclasses.replace(state.with_query(state.query), requested=requested)


def add_findings(setup: QuerySetup, state: PublicState, tallies: Sums) -> PublicState:
    """Return the state with a finding for every support. ``tallies`` is empty if the round needed none.

    The round needs a further exchange of tallies if the state requests Gram matrices, or is restarted.

    Raises:
        DisclosureError: the pooled tallies allow no sums.
    """
    if not setup.pools_tallies:
        return settle_rare_terms(setup, state, [], tallies, _read_criteria(setup, tallies))

    state = _settle_codes(setup, state, tallies)
    if state.is_restarted:
        return state

    state = _judge_coverage(setup, state, tallies)
    if state.is_restarted:
        return state

    if state.requested:
        designs = select_designs(setup.list_requested(state))
        grams = {design.name: design.read_products(tallies[design.name]) for design in designs}
        state = dataclasses.replace(state, findings={**state.findings, **grams}, requested=())
        return drop_redundant_columns(setup, state)

    unknown = [support for support in setup.list_supports(state) if support.name not in state.findings]
    findings = {support.name: support.pass_all() for support in unknown}

    tallied = [support for support in unknown if support.name in tallies]
    criteria = _read_criteria(setup, tallies)
    try:
        findings |= assess(tallied, tallies, criteria)
    except SingledOut as finding:
        narrowed = settle_rare_terms(setup, state, tallied, tallies, criteria)
        return narrowed if narrowed.is_restarted else leave_out(setup, state, finding)
    settle_rare_terms(setup, state, [], tallies, criteria)  # rare levels may be the only finding

    requested = tuple(design.name for design in select_designs(unknown)) if criteria.check_inference else ()
    return dataclasses.replace(state, findings={**state.findings, **findings}, requested=requested)


def _judge_coverage(setup: QuerySetup, state: PublicState, total: Sums) -> PublicState:
    """Return the state with the remarks on each line's sites, or without the columns that too few sites have.

    Raises:
        DisclosureError: too few sites add to the query as a whole.
    """
    require_enough_sites(total)
    require_enough_people(total, setup.min_rows)
    if COVERAGE not in total:
        return state

    coverage = Coverage(setup.query, state.query, setup.study.has_optional_columns)
    try:
        coverage.require_enough_sites(total, setup.min_rows)
    except SingledOut as finding:
        narrowed = leave_out(setup, state, finding)
        uncovered = (*state.uncovered, *narrowed.left_out[len(state.left_out) :])
        return dataclasses.replace(narrowed, uncovered=uncovered)

    return dataclasses.replace(state, coverage_remarks=coverage.describe(total, setup.min_rows))


def finish_round(
    setup: QuerySetup,
    state: PublicState,
    accounting: Accounting | UnsetType,
    total: Sums,
    *,
    sites: Sequence[str],
    quorum: int,
    noise: Noise | None = None,
) -> NextRound | Answer:
    """Return what the query continues with, or its answer.

    Args:
        setup: the query.
        state: the state that the parties were sent.
        accounting: that of an earlier round, if one has counted the rows.
        total: the round's totals.
        sites: the parties that contributed to them.
        quorum: the number of parties that must have withheld nothing, if the server sees each one's sums.
        noise: the DP noise on the totals, if they have some whose size is known.

    Raises:
        RunError: the query has no answer on this data.
    """
    state = _settle_codes(setup, state, total)
    if state.is_restarted:
        return NextRound(state)

    rules, has_followed_rules = _settle_spelling_rules(state, total)
    if not has_followed_rules:
        note = "the query restarts, because the sites spell categories differently"
        first_state = state.with_query(setup.query.first())
        return NextRound(dataclasses.replace(first_state, spelling_rules=rules), note=note)

    state = _count_partial_parties(setup, state, total, len(sites), quorum)
    state = require_all_sites(setup, state, total)
    if state.is_restarted:
        return NextRound(state)

    state = _judge_coverage(setup, state, total)
    if state.is_restarted:
        return NextRound(state, accounting)

    if state.findings:
        try:
            findings = judge_flags(setup.list_supports(state), state.findings, total)
        except SingledOut as finding:
            may_exclude = not _read_criteria(setup, total).check_implied_counts
            return NextRound(leave_out(setup, state, finding, may_exclude=may_exclude), accounting)
        state = dataclasses.replace(state, findings=findings)

    state = drop_constant_columns(setup, state, total)
    if state.is_restarted:
        return NextRound(dataclasses.replace(state, spelling_rules=rules), accounting)

    accounting = accounting or _build_accounting(setup, state, total, len(sites))
    require_few_absent_people(setup, accounting, total)
    if accounting and accounting.people_used:
        total = {**total, REPEATED_PEOPLE: np.array(float(accounting.people_used))}

    result = _advance_query(setup, state, total, sites, noise)
    if not isinstance(result, Answer):
        next_state = dataclasses.replace(_carry_over(setup, state, result), spelling_rules=rules)
        return NextRound(next_state, accounting)

    site_remarks = [*describe_small_sites(total), *describe_absent_people(setup, accounting, total)]
    result = result.with_remarks(*site_remarks, *state.coverage_remarks)
    result = mark_left_out(setup, state, result)
    if setup.has_noise:
        result = replace(result, remarks=[describe_noise(noise), *result.sentences])
    if setup.has_row_noise:
        result = result.with_remarks(PERSONS_COUNT_ONCE)

    answer = _add_accounting(setup, state, result, accounting)
    if not state.partial_parties:
        return answer
    return answer.with_remarks(
        f"{INCOMPLETE}: {_describe_withholding(state.partial_parties)}. Counts may be too low, and other values"
        " cover only the remaining rows."
    )


def update_footprints(
    setup: QuerySetup, state: PublicState, total: Sums, result: NextRound | Answer, known: list[Footprint]
) -> list[Footprint]:
    """Return a query's footprints after a round with this total and result, given those of the earlier rounds."""
    criteria = _read_criteria(setup, total)
    if not criteria.check_inference:
        return known

    layout = setup.plan_footprints(state)
    if layout is not None:
        return [replace(footprint, is_fine=not criteria.check_implied_counts) for footprint in layout.read(total)]

    if isinstance(result, Answer) and not criteria.check_implied_counts:
        list_centred = get_query_facts(setup.query).list_centred_covariates
        if list_centred is not None:
            return narrow_to_intercept(known, list_centred(state.query), result)
    return known


def _settle_codes(setup: QuerySetup, state: PublicState, total: Sums) -> PublicState:
    """Return the state after the parties have said how they hold the columns. If some must switch to codes, it restarts."""
    if CODING_FLAGS not in total:
        return state

    as_codes = setup.codes.settle(total)
    if not as_codes:
        return dataclasses.replace(state, asks_for_coding=False)
    return dataclasses.replace(setup.make_first_state(), as_codes=as_codes, is_restarted=True)


def _settle_spelling_rules(state: PublicState, total: Sums) -> tuple[tuple[SpellingRule, ...] | None, bool]:
    """Return the rules for the next round, and whether every party has followed them in this one."""
    if SPELLING_FLAGS not in total:
        return state.spelling_rules, True

    outcomes = [spelling_rules.settle_rule(flag_sums) for flag_sums in total[SPELLING_FLAGS]]
    return tuple(rule for rule, _ in outcomes), all(is_followed for _, is_followed in outcomes)


def _count_partial_parties(setup: QuerySetup, state: PublicState, total: Sums, sites: int, quorum: int) -> PublicState:
    """Return the state with the number of parties that withheld sums because of their own rows.

    Raises:
        DisclosureError: only because the aggregation is not secure, too few parties sent all of their sums.
    """
    partial_parties = int(np.rint(total.get(PARTIAL, 0)))
    if not setup.is_secure and sites - partial_parties < quorum:
        # The error names no party, because that would tell which one has the rare rows.
        raise DisclosureError(
            "small cell: a site's local sums cover too few of its rows, and the server would see them",
            remedy="end the aggregation with 'secure_sum'",
        )
    return dataclasses.replace(state, partial_parties=max(state.partial_parties, partial_parties))


def _build_accounting(setup: QuerySetup, state: PublicState, total: Sums, sites: int) -> Accounting | UnsetType:
    """Return the accounting, if this round has counted the rows exactly."""
    census = setup.plan_census(state, sites)
    if census is None or census.is_noisy:
        return UNSET
    return census.build_accounting(total, _read_criteria(setup, total), sites)


def _advance_query(
    setup: QuerySetup, state: PublicState, total: Sums, sites: Sequence[str], noise: Noise | None
) -> State | Answer:
    """Return the query's next state, or its answer.

    Raises:
        RunError: the query has no answer. If parties withheld sums, the error says so, because its cause, such as a
            constant column, may hold only for the remaining rows.
    """
    if isinstance(setup.query, Attrition):
        census = setup.plan_census(state, len(sites))
        assert census is not None
        return setup.query.tabulate(census.read_diagram(total, _read_criteria(setup, total)), sites, noise)

    try:
        return setup.query.next(state.query, _prepare_totals(setup, state, total, noise, sites))
    except RunError as error:
        if not state.partial_parties:
            raise
        cause = f"{_describe_withholding(state.partial_parties)}; without those, {error.what}"
        raise DisclosureError(cause, round=error.round, remedy=error.remedy) from error


def _prepare_totals(
    setup: QuerySetup, state: PublicState, total: Sums, noise: Noise | None, sites: Sequence[str]
) -> Sums:
    """Return the totals that the query gets: without the sums that no party sent, and with NaN for suppressed counts."""
    query = setup.query
    optional = query.optional_shapes(state.query)

    sums: dict[str, Array] = {} if noise is None else noise.to_totals()
    if optional and setup.has_noise:
        sums[NOISY] = np.ones(())  # tells the query that its optional sums were not sent
    if state.spelling_rules:
        sums[MERGES_SPELLINGS] = np.ones(())
        categories = [label for _, label in setup.study.categories]
        sums[PUBLIC_LABELS] = encode_labels([*sites, *categories, *setup.study.strings])
    if setup.omits_rare_terms:
        sums[OMITS_RARE_TERMS] = np.ones(())

    declared = setup.declare(state)
    query_sums = {*declared.shapes, *optional, REPEATED_PEOPLE}
    for name, part in total.items():
        is_omitted_by_all = name in optional and not part.any()
        if is_omitted_by_all or name not in query_sums:
            continue
        is_count = name in query.cells or name in optional
        sums[name] = snap_to_integers(part) if is_count else part

    return output_checks.suppress(query, declared.supports, state, sums, _read_criteria(setup, total), setup.has_noise)


def _carry_over(setup: QuerySetup, state: PublicState, next_query_state: State) -> PublicState:
    """Return the state of the next round, with the findings that hold for it too."""
    findings = {}
    if state.findings:
        for support in setup.list_supports(state):
            if support.is_fixed:
                findings[support.name] = state.findings[support.name]

    next_state = state.with_query(next_query_state)
    return dataclasses.replace(next_state, findings=findings, partial_parties=state.partial_parties)


def _add_accounting(
    setup: QuerySetup, state: PublicState, answer: Answer, accounting: Accounting | UnsetType
) -> Answer:
    """Return the answer with the counts that may stand beside it, or with a remark on why it has none."""
    if setup.has_noise:
        is_attrition = isinstance(setup.query, Attrition)
        return answer if is_attrition else answer.with_remarks(_NOT_COUNTED_UNDER_NOISE)

    selection = setup.query.select_rows(state.query)
    if selection is None or accounting is UNSET:  # only a query of another package can end before it knows its rows
        return answer

    is_total_revealing = selection.is_total_revealing
    if state.partial_parties:
        accounting = withhold_counts(accounting)
    elif is_total_revealing is not None and accounting.rows_used is not None and setup.min_rows > 1:
        if is_total_revealing(answer.columns, accounting.rows_used, setup.min_rows):
            accounting = withhold_totals(accounting)

    if accounting.people_used and setup.query.tests:
        answer = warn_of_repeated_people(answer)
    if accounting.rows_used is None:
        accounting = replace(accounting, people_used=UNSET)

    remarks = describe_doubts(accounting, setup.min_rows)
    return replace(answer, accounting=accounting).with_remarks(*remarks)


def _read_criteria(setup: QuerySetup, total: Sums) -> Criteria:
    """Return the criteria by which the server judges counts: the plan's, and those that any party asks for."""
    criteria = Criteria(min_rows=setup.min_rows)
    return criteria.with_flags(total[FLAGS]) if FLAGS in total else criteria


def _describe_withholding(partial_parties: int) -> str:
    return f"{partial_parties} of the sites withheld sums that rest on too few of their own rows for min_rows"
