"""A party's side of a round: its tallies and sums, as its output checker releases them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, NewType, final

import numpy as np
from msgspec import structs

from hansa.aggregation.statistics.exact_sum import ExactSum
from hansa.aggregation.statistics.word_sum import WordSum
from hansa.analytics import spelling_rules
from hansa.analytics.disclosure.absent_people import ABSENT_PEOPLE, AbsentPeople
from hansa.analytics.disclosure.leverage_checks import select_designs, select_unflagged
from hansa.analytics.disclosure.output_checks import FLAGS, PARTIAL, PublicState
from hansa.analytics.disclosure.roll_call import COVERAGE, ROLL_CALL, SMALL_SITES, answer_roll_call
from hansa.analytics.inference.excluding_model import ExcludingModel
from hansa.analytics.inference.rare_terms import RareTermsModel
from hansa.analytics.rounds.person_sums import sum_over_persons
from hansa.analytics.rounds.setup import SPELLING_FLAGS, QuerySetup, RoundSetup
from hansa.analytics.rounds.small_sites import may_join_secure_sum, trusts_secure_sum
from hansa.analytics.table import SITE, Table
from hansa.analytics.vectors import Shapes, count_elements, flatten
from hansa.core.disclosure import REFUSALS, Criteria, DisclosureRefusal, OutputChecker
from hansa.core.disclosure.tallies import count_people
from hansa.core.examples import Shard
from hansa.core.party import Party
from hansa.core.table import Table as TypedTable
from hansa.core.tensor import Array

ReleasedSums = NewType("ReleasedSums", Mapping[str, Array])
"""Sums that have passed the output checker. Only this module builds them."""

ReleasedVector = NewType("ReleasedVector", Array)
"""Released sums, flattened. :func:`send_vector` takes nothing else, so a sender that skips the checker fails the type check."""

REFUSALS_SUM: Final = "@refusals"
"""The only sum of a compound query's phase ``"consent"``. It has an entry for each of :data:`~hansa.core.disclosure.REFUSALS`."""


@final
@dataclass(frozen=True)
class PartyRows:
    """The rows from which a party answers one query.

    Args:
        shard: the party's data, or the view of it that a part of a compound query gets.
        site: the party's name.
        position: its index among the parties.
        columns_read: the columns that were read to make the view.
        key: the party's key for footprints, if the exchange has any.
        names_read: like ``columns_read``, but with the variables and weights, which need no permission.
    """

    shard: Shard
    site: str
    position: int = 0
    columns_read: frozenset[str] = frozenset()
    key: bytes | None = None
    names_read: frozenset[str] = frozenset()

    def list_columns_read(self, table: Table) -> frozenset[str]:
        """Return the columns behind what has been read from ``table``, other than those that need no permission."""
        # The owner chose the weights, and the policy has judged the columns from which the plan derives its variables.
        # SITE always reads the party's name, even if the plan calls a variable so.
        stored = self.shard.table
        exempt = set() if stored is None else {stored.weight, *stored.variables} - {SITE}
        return self.columns_read | (table.reading.columns - exempt)


def get_checker(shard: Shard, min_rows: int) -> OutputChecker:
    """Return the checker of the site that holds the shard, for a plan with this ``min_rows``."""
    if shard.output_checker is None:
        return _make_lenient_checker(min_rows)
    return shard.output_checker.for_plan(min_rows)


@lru_cache(maxsize=8)
def _make_lenient_checker(min_rows: int) -> OutputChecker:
    """Return the checker of a site without rules of its own. Thousands of simulated parties may share it."""
    return OutputChecker(min_rows, check_inference=False, allows_per_site_output=True)


def open_table(setup: QuerySetup, data: PartyRows, state: PublicState) -> Table:
    """Return a party's rows as the query reads them in a round."""
    rules = None
    if state.spelling_rules is not None:
        rules = dict(zip(setup.query.list_hashed_columns(), state.spelling_rules, strict=True))

    return Table(
        data.shard,
        noisy=setup.has_row_noise,
        spelling_rules=rules,
        position=data.position,
        study=setup.study,
        site=data.site,
    )


def compute_tallies(setup: QuerySetup, data: PartyRows, state: PublicState) -> ReleasedSums:
    """Return a party's tallies of the requested supports, and the criteria by which it wants them judged."""
    table = open_table(setup, data, state)
    checker = get_checker(data.shard, setup.min_rows)
    if _stays_out(setup, state, checker, table):
        return _add_nothing(checker, setup.list_shapes(state, parties=1))

    requested = setup.list_requested(state)
    if select_designs(requested):
        tallies = _sum_products(setup, data, state, table)
    else:
        tallies = _admit(setup, state, checker).tally(requested, table)

    checker = _check_columns(setup, data, state, table)
    tallies |= _count_site(setup, state, checker, table)
    tallies |= _count_coverage(setup, data, state, table)
    tallies |= describe_coding(setup, data, state)
    return ReleasedSums({FLAGS: checker.criteria.to_flags(), **tallies})


def compute_sums(round: RoundSetup, data: PartyRows) -> ReleasedSums:
    """Return a party's sums as they may leave it. No other path leads from its rows to a query's sums."""
    table = data.shard.table
    if not round.setup.has_row_noise or table is None or table.persons is None:
        return _sum_rows(round, data)

    def sum_part(part: TypedTable) -> ReleasedSums:
        return _sum_rows(round, replace(data, shard=structs.replace(data.shard, table=part)))

    return ReleasedSums(sum_over_persons(table, sum_part))


def _sum_rows(round: RoundSetup, data: PartyRows) -> ReleasedSums:
    """Return the sums in which each row counts once."""
    setup = round.setup
    state = round.state
    table = open_table(setup, data, state)
    checker = get_checker(data.shard, setup.min_rows)
    if _stays_out(setup, state, checker, table):
        zeros = _add_nothing(checker, setup.list_shapes(state, round.parties))
        return ReleasedSums({**zeros, **_count_absent_people(round, data, checker, table)})

    sums = _compute_query_sums(round, data, table)
    if setup.pools_tallies:
        sums[ABSENT_PEOPLE] = np.array(AbsentPeople(), np.float64)

    sums |= _compute_footprints(round, data, table, sums)
    if state.counts_rows and setup.may_leave_out:
        coverage = _count_coverage(setup, data, state, table)
        sums |= {name: term * (not _has_withheld_all(round, sums)) for name, term in coverage.items()}
    if state.asks_for_spellings:
        columns = map(table.read_column, setup.query.list_hashed_columns())
        sums[SPELLING_FLAGS] = np.array([spelling_rules.flag_spellings(column) for column in columns])

    sums |= describe_coding(setup, data, state)

    census = round.census
    if census is None:
        return ReleasedSums(sums)

    # Beside sums that the checker has thinned, the counts would tell how many rows it withheld.
    if sums.get(PARTIAL):
        return ReleasedSums(sums | census.make_empty_sums())

    rules = checker.criteria if setup.checks_outputs else Criteria(min_rows=1)
    judges_locally = not setup.is_secure or checker.rules.scope == "site"

    names_read = data.names_read | table.reading.columns
    return ReleasedSums(sums | census.compute_sums(table, rules, judges_locally=judges_locally, names_read=names_read))


def flag_refusal(setup: QuerySetup, data: PartyRows, state: PublicState) -> ReleasedSums:
    """Return a sum with a 1 for the first rule that a round breaks, if it breaks any."""
    flags = np.zeros(len(REFUSALS))
    try:
        require_allowed(setup, data, state)
    except DisclosureRefusal as refusal:
        flags[list(REFUSALS).index(refusal.setting)] = 1
    return ReleasedSums({REFUSALS_SUM: flags})


def describe_coding(setup: QuerySetup, data: PartyRows, state: PublicState) -> ReleasedSums:
    """Return the sums of :mod:`hansa.analytics.agreed_codes`; none if the exchange does not ask for them."""
    if not state.asks_for_coding:
        return ReleasedSums({})
    return ReleasedSums(setup.codes.compute_sums(data.shard, get_checker(data.shard, setup.min_rows)))


def add_coding(sums: ReleasedSums, setup: QuerySetup, data: PartyRows, state: PublicState) -> ReleasedSums:
    """Return the sums together with those of :func:`describe_coding`."""
    return ReleasedSums({**sums, **describe_coding(setup, data, state)})


def make_vector(parts: Iterable[tuple[ReleasedSums, Shapes]]) -> ReleasedVector:
    """Flatten the sums of one query or of several into one vector."""
    return ReleasedVector(np.concatenate([flatten(sums, shapes) for sums, shapes in parts]))


def make_zero_vector(shapes: Shapes) -> ReleasedVector:
    """Return the vector of a party that adds nothing."""
    return ReleasedVector(np.zeros(count_elements(shapes)))


async def send_vector(
    me: Party,
    server: str,
    summation: ExactSum | WordSum,
    vector: ReleasedVector,
    add_noise: Callable[[Array], Awaitable[Array]] | None = None,
) -> None:
    """Contribute a party's vector to an exchange, with its row-level DP noise if the plan has any."""
    contribution = vector if add_noise is None else await add_noise(vector)
    await summation.contribute(me, server, contribution)


def require_allowed(setup: QuerySetup, data: PartyRows, state: PublicState) -> None:
    """Apply the rules of a party's policy that need none of its rows, to a round and to its findings if it has them.

    Raises:
        DisclosureRefusal: the party would refuse to send the round's sums.
    """
    table = open_table(setup, data, state).without_rows()
    setup.query.check(table)

    checker = _check_columns(setup, data, state, table)
    checker.require_allowed(setup.outline(state))
    if state.findings:
        checker.require_allowed_findings(setup.list_supports(state), state.findings)


def _stays_out(setup: QuerySetup, state: PublicState, checker: OutputChecker, table: Table) -> bool:
    """Return whether the party adds zeros to an exchange, because it has fewer than ``min_site_rows`` people."""
    if not (setup.checks_outputs and checker.is_small_site(table)):
        return False

    analysis = setup.analysis or (setup.query,)
    return not (setup.pools_tallies and may_join_secure_sum(checker, analysis, table))


def _admit(setup: QuerySetup, state: PublicState, checker: OutputChecker) -> OutputChecker:
    """Return the checker of a party that does not stay out, and whose size is therefore no reason to refuse.

    Raises:
        MessageRefused: the state leaves people out of a model against the party's rules.
    """
    if isinstance(setup.query, ExcludingModel):
        setup.query.check_exclusions(state.query, allows_extreme_values=not checker.rules.check_implied_counts)
    if isinstance(setup.query, RareTermsModel):
        setup.query.check_omissions(state.query, is_allowed=setup.omits_rare_terms)

    return _without_site_limit(checker) if setup.pools_tallies else checker


@lru_cache(maxsize=8)
def _without_site_limit(checker: OutputChecker) -> OutputChecker:
    return replace(checker, rules=replace(checker.rules, min_site_rows=0))


def _count_site(setup: QuerySetup, state: PublicState, checker: OutputChecker, table: Table) -> dict[str, Array]:
    """Return the terms with which a party that adds its rows answers the roll call."""
    terms = {}
    if setup.checks_outputs:
        terms[ROLL_CALL] = answer_roll_call(checker.min_parties, is_small=False)
    if setup.pools_tallies:
        people = checker.count_people_if_small(table)
        terms[SMALL_SITES] = np.array([people > 0, min(people, setup.min_rows)], np.float64)
    return terms


def _add_nothing(checker: OutputChecker, shapes: Shapes) -> ReleasedSums:
    """Return the sums of a small site that stays out."""
    zeros = {name: np.zeros(shape) for name, shape in shapes.items()}
    return ReleasedSums({**zeros, ROLL_CALL: answer_roll_call(checker.min_parties, is_small=True)})


def _count_absent_people(round: RoundSetup, data: PartyRows, checker: OutputChecker, table: Table) -> dict[str, Array]:
    """Return the terms by which the people of a small site that stays out enter the accounting, if its rules allow that."""
    setup = round.setup
    if not setup.pools_tallies or not trusts_secure_sum(checker) or setup.counts_by_site:
        return {}

    # If the rows are selected by site, their count could be this site's alone.
    if SITE in data.columns_read:
        return {ABSENT_PEOPLE: np.array(AbsentPeople(sites=1), np.float64)}

    checker.require_allowed_columns(data.columns_read)
    absent = AbsentPeople(sites=1, rows=len(table), people=count_people(table.persons, np.ones(len(table), bool)))
    census_sums = {} if round.census is None else round.census.count_until_cohort(table)
    return {**census_sums, ABSENT_PEOPLE: np.array(absent, np.float64)}


def _sum_products(setup: QuerySetup, data: PartyRows, state: PublicState, table: Table) -> dict[str, Array]:
    """Return the party's Gram matrices. They hold more than counts, so the limits for a query's sums apply to them."""
    supports = setup.list_supports(state)
    products = {design.name: design.sum_products(table, state.findings) for design in select_designs(supports)}

    checker = _check_columns(setup, data, state, table)
    checker.require_allowed_findings(supports, state.findings)
    if checker.judges_locally(supports, table):
        return {name: np.zeros_like(values) for name, values in products.items()}
    return products


def _compute_query_sums(round: RoundSetup, data: PartyRows, table: Table) -> dict[str, Array]:
    """Return the query's own sums as the output checker releases them, and those of the checker."""
    setup = round.setup
    state = round.state
    query = setup.query
    sums = dict(query.sums(table, state.query))
    checker = _check_columns(setup, data, state, table)  # a later round may read other columns than the first

    # An optional sum that this party omits counts as zero. Under noise, none is sent.
    for name, shape in query.optional_shapes(state.query).items():
        sums.setdefault(name, np.zeros(shape))
        if setup.has_noise and name not in query.shapes(state.query):
            del sums[name]

    if not setup.checks_outputs:
        return sums

    pooled = state.findings if setup.is_secure else None
    flags = _flag_leverage(round, checker, table) if pooled else {}
    grams = {name: state.findings[name] for name, is_blamed in flags.items() if is_blamed.any()}
    if grams and isinstance(query, ExcludingModel):
        # The server discards these sums. With the person, their difference from the next ones would be that person's row.
        remaining = query.sum_without_isolated(table, state.query, grams)
        sums = {name: remaining.get(name, values) for name, values in sums.items()}

    release = _admit(setup, state, checker).release(sums, round.supports, table, pooled)
    release.sums.update(flags)

    return {
        **release.sums,
        **_count_site(setup, state, checker, table),
        FLAGS: checker.criteria.to_flags(),
        PARTIAL: np.array(float(release.is_partial)),
    }


def _flag_leverage(round: RoundSetup, checker: OutputChecker, table: Table) -> dict[str, Array]:
    """Return the columns that the party blames in each design whose Gram matrix the server has just sent."""
    findings = round.state.findings
    flags = {}
    for design in select_unflagged(round.supports, findings):
        flags[design.name] = np.zeros(len(design.labels))
        if not checker.judges_locally(round.supports, table):
            flags[design.name] += design.flag_columns(table, findings[design.name])
    return flags


def _count_coverage(setup: QuerySetup, data: PartyRows, state: PublicState, table: Table) -> dict[str, Array]:
    """Return the party's term in the count of each line's sites; nothing if the exchange has none."""
    coverage = setup.plan_coverage(state)
    if coverage is None:
        return {}

    checker = get_checker(data.shard, setup.min_rows)
    term = coverage.compute_term(table, checker, judges_locally=not setup.is_secure or checker.rules.scope == "site")
    _check_columns(setup, data, state, table)
    return {COVERAGE: term}


def _has_withheld_all(round: RoundSetup, sums: Mapping[str, Array]) -> bool:
    """Return whether a party's own rows allowed none of the query's sums."""
    return bool(sums[PARTIAL]) and not any(np.any(sums[name]) for name in round.setup.query.shapes(round.state.query))


def _compute_footprints(
    round: RoundSetup, data: PartyRows, table: Table, sums: Mapping[str, Array]
) -> dict[str, Array]:
    """Return the footprints of the rows behind a party's released ``sums``; nothing if the round has none."""
    setup = round.setup
    layout = setup.plan_footprints(round.state)
    if layout is None:
        return {}

    if _has_withheld_all(round, sums):
        return {name: np.zeros(shape) for name, shape in layout.shapes.items()}

    checker = get_checker(data.shard, setup.min_rows)
    trusts_server = checker.rules.scope == "pooled"
    min_people = 1 if trusts_server and setup.is_secure else checker.min_rows
    return layout.compute_sums(table, data.key if trusts_server else None, min_people)


def _check_columns(setup: QuerySetup, data: PartyRows, state: PublicState, table: Table) -> OutputChecker:
    """Check that the policy offers the columns read so far, and return the checker for sums that rest on them.

    Raises:
        DisclosureRefusal: it does not offer one, or allows no output per site.
    """
    if setup.query.adjusts_for_site and not setup.has_noise:
        table.excuse_site_term()

    checker = get_checker(data.shard, setup.min_rows)
    columns = data.list_columns_read(table)
    checker.require_allowed_columns(columns - {SITE})
    accepts_own_sums = setup.study.has_optional_columns and checker.allows_per_site_output
    if SITE not in columns and not accepts_own_sums:
        return checker

    # An owner who allows output per site has agreed to sums to which no other site adds.
    checker.require_per_site_output()
    return replace(checker, min_parties=1)
