"""The federated analytics protocol: the server runs a query in rounds and receives only sums over rows.

A :class:`~hansa.analytics.query.Query` defines what is computed, and this module how. Each round has four steps:

1. The server broadcasts a :class:`Question` with the query's public state, such as the current coefficients.
2. Each party computes the query's named sums over its rows, passes them through its output checker, and flattens them
   into one vector.
3. The plan's aggregation adds up the vectors; see :class:`~hansa.aggregation.statistics.exact_sum.ExactSum`.
4. The server unflattens the total and suppresses its small cells. From it the query computes the next state, or the answer.

The output checker (:mod:`hansa.core.disclosure`) runs unless ``min_rows`` is 1 or DP noise protects the rows. Under secure
aggregation it judges pooled counts, so a round then has up to two *exchanges*: one that sums the parties' tallies of the
query's supports, and one for the query's own sums, whose question carries the findings. The exchanges of round r have the
numbers 2r - 1 and 2r. The first is left out if the findings of an earlier round still hold.

Two kinds of sums accompany the query's own. Those of the answer's accounting (:mod:`hansa.analytics.accounting.census`) are
sent once, in the first round in which the query knows its rows. Those with which the parties agree on the spelling of
categories (:mod:`hansa.analytics.spelling_rules`) are sent in the first round. Neither is sent under noise, or if a party may
not support them, and each question says whether they are. The same holds for the sums of the first exchange by which they agree
on labelled columns (:mod:`hansa.analytics.agreed_codes`).

A *cell* is a sum that counts rows. An *optional* sum is one that a party may
omit, and that is never sent under noise. DP noise can come from two places: each party adds that of
``record_level_dp`` to its own sums, and a noise stage in the aggregation gives client-level DP.

The steps themselves are in :mod:`hansa.analytics.rounds`. A compound query, such as a study, takes them for many queries in
each exchange; see :mod:`hansa.analytics.scheduling.programs`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final, Literal, final

from msgspec.structs import replace

from hansa.aggregation.dp.failures import conceal_failure
from hansa.aggregation.dp.record_level import RecordLevelDP
from hansa.aggregation.statistics.exact_sum import ExactSum, find_clip_norm, is_noisy, require_linear
from hansa.analytics import planned_rows
from hansa.analytics.accounting.near_totals import hide_near_totals
from hansa.analytics.agreed_codes import CodeAgreement, read_as_codes
from hansa.analytics.compound.query import CompoundQuery
from hansa.analytics.disclosure import output_checks
from hansa.analytics.disclosure.footprints import Footprint, derive_key
from hansa.analytics.disclosure.near_sums import Outcome
from hansa.analytics.disclosure.output_checks import POSITION, PublicState
from hansa.analytics.inference.model_output import drop_exact
from hansa.analytics.inference.near_counts import protect_near_sums
from hansa.analytics.noise import Noise
from hansa.analytics.query import Answer, Query, State, Sums
from hansa.analytics.rounds import party, server
from hansa.analytics.rounds.exchange import Exchange, ask_and_sum, make_sum
from hansa.analytics.rounds.left_out import add_empty_lines
from hansa.analytics.rounds.messages import Inquiry, LastAnswer, Question
from hansa.analytics.rounds.party import PartyRows, ReleasedVector
from hansa.analytics.rounds.questions import PreparedQuestion, QuestionReader
from hansa.analytics.rounds.setup import DEFAULT_MAX_ABS_SUM, QuerySetup
from hansa.analytics.rounds.size import count_derived_terms
from hansa.analytics.scheduling import programs
from hansa.analytics.scheduling.parts import list_plain_queries, walk_queries
from hansa.analytics.scheduling.schedule import CompoundCheckpoint
from hansa.analytics.studies.study import Study
from hansa.analytics.table import SITE, Table
from hansa.analytics.vectors import count_elements, unflatten
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements
from hansa.core.disclosure import DisclosureRefusal, Outline
from hansa.core.disclosure.row_sets import RowSet
from hansa.core.examples import Shard
from hansa.core.learner import Learner
from hansa.core.party import Party
from hansa.core.patterns.progress import add_notes
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    AnalysisFacts,
    NoiseFacts,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    Withdraw,
    sent_by,
)
from hansa.core.round_notes import RoundNote
from hansa.core.table import Reading
from hansa.core.table import Table as TypedTable
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms, share_of
from hansa.errors import ConfigError, DataError, MessageRefused, PolicyRefused, RunError

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties, plus the assumptions of the plan's aggregation.",
    statements=(
        ThreatStatement("With ``mean()`` the server sees each party's local sums.", when=lambda run: not run.is_secure),
        ThreatStatement(
            "With ``secure_sum`` the server sees only the total of the parties' sums.", when=lambda run: run.is_secure
        ),
        ThreatStatement(
            "If the query has no DP noise, the server of a secure sum also sees the pooled number of rows behind"
            " each value, even if that is one. Nodes trust it to report those that are too few, unless their policy"
            " has the site scope. To check leverage, the server and all parties see the pooled cross-products of the"
            " query's columns, other than a model's outcome, even if those single out a person.",
            when=lambda run: run.is_secure,
            if_exact=True,
        ),
        ThreatStatement(
            "If a model then leaves that person out, they see the cross-products again, and the difference gives the"
            " person's covariates. Answers without noise are open to differencing attacks: two answers, one with a"
            " person's row and one without, reveal that row. Only DP noise limits this.",
            if_exact=True,
        ),
        ThreatStatement(
            "If the query has no DP noise, the server learns at how many sites a column has value labels or unusable"
            " values. It can also test a guess of a value that ``min_rows`` people of a site share.",
            if_exact=True,
        ),
    ),
    reveals=(
        SiteOutput("statistics", "may be able to work out individual people's values"),
        Leak(
            f"{THE_SERVER} can read values of individual people, such as their event times. The sites, and whoever"
            " reads the answer, may be able to do so too",
            Harm.RECORDS,
            when=lambda run: run.is_exact and run.component._query.exposes_rows,
        ),
    ),
)


@final
@dataclass(frozen=True, kw_only=True)
class Analysis(Protocol):
    """Federated analytics: all parties answer a query with sums over their rows, and no row is sent.

    *Guarantees*:

    - The answer equals the one on the pooled rows, up to rounding and any noise that the plan adds.
    - All sums of a query cover the same parties. If one drops out, the query restarts without it. Under secure
      aggregation it restarts only in the first round; a later dropout ends the run, because the old and new sums would
      differ by exactly that party's.
    - Small cells are suppressed: no count or mean in an answer is based on 1 to ``min_rows - 1`` rows, and the margins of
      its table do not reveal one (complementary suppression). A regression or PCA is refused if a variable
      singles out so few rows, alone or with other flags; see ``rare_terms``.
    - An exact answer has an :class:`~hansa.analytics.Accounting` of its rows and sites, and a remark on each label of the plan
      that some party lacks. It counts no exclusion or missing value of fewer than ``min_rows`` people.
    - With ``mean()``, where the server sees local sums, each party applies these rules to its own rows, and sends zeros for
      what fails. The query fails if fewer than the quorum withheld nothing. For a regression a party needs 10 rows per
      coefficient, because with fewer the sums of a few rounds can be solved for the rows.
    - With a noise stage in the aggregation, no row decides whether a party answers. Its sums are clipped to the clip
      norm, and it sends zeros where it would otherwise withdraw. Both bias the answer towards zero.
    - A node's policy adds rules for flags, quantiles, event times and more; see :class:`~hansa.core.disclosure.DisclosureRules`.
      No rule prevents differencing: two permitted answers may differ in a single row.
    - With ``record_level_dp``, the guarantee of :class:`~hansa.analytics.RecordLevelDP` holds against every other party, without
      secure aggregation.

    >>> import hansa as hs
    >>> from hansa.analytics import Analysis, Statistics
    >>> data = hs.data.arrays([[1.0], [2.0], [6.0], [7.0]] * 5, [0, 1] * 10, features=["age"])
    >>> plan = hs.Plan(Analysis(query=Statistics(columns=("age",))))
    >>> run = hs.simulate(plan, data.partition(hs.data.IID(), parties=2))
    >>> run.results["server"]["mean"]
    {'age': 4.0}

    Args:
        query: the query to answer.
        min_rows: the minimum cell size; 1 disables suppression. In a deployment, each node's policy sets a lower
            bound.
        deadline: the round timeout in seconds, after which the round continues with the answers received.
        quorum: the minimum fraction of parties that must answer, in (0, 1]. Under secure aggregation, every party that
            answered in the first round must answer in all later ones.
        record_level_dp: the row-level DP noise that each party adds to its local sums; None for exact answers.
        max_abs_sum: a strict bound on the magnitude of any local sum. Secure aggregation encodes this range in 96 bits, so
            its sums are as precise as plaintext ones. At the default, built-in queries use a range of their own.
        rare_terms: what a model does with a flag, a level or a part of an interaction that fewer than ``min_rows`` people
            have. ``"refuse"`` withholds the fit and names all such terms. With ``"omit"``, each fit keeps all people, omits
            its rare flags, and counts a rare level as the most frequent one. That changes the estimate, so a remark says so.

    Raises:
        PlanError: a stage of the plan's aggregation would alter the sums, or reveal what the query needs hidden.
    """

    query: Query
    min_rows: int = 5
    deadline: float = 600.0
    quorum: float = 1.0
    record_level_dp: RecordLevelDP | None = None
    max_abs_sum: float = DEFAULT_MAX_ABS_SUM
    rare_terms: Literal["refuse", "omit"] = field(default="refuse", repr=False)

    uses = frozenset({"aggregation"})
    sums = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.count("Analysis.min_rows", self.min_rows)
        validation.positive("Analysis.deadline", self.deadline)
        validation.positive("Analysis.max_abs_sum", self.max_abs_sum)
        validation.choice("Analysis.rare_terms", self.rare_terms, ("refuse", "omit"))
        validation.in_unit("Analysis.quorum", self.quorum, zero=False)

    def requirements(self) -> Requirements:
        # A query reads whole tables, and declares in Query.supports_weights whether it uses sample weights.
        return Requirements(data_options=("weight", "missing", "event", "split_by", "test"))

    def can_sum_securely(self, learner: Learner) -> bool:
        return True

    def terms(self) -> Terms:
        # Doubled, because a dropout restarts the query.
        return Terms(rounds=2 * self._rounds, timeout=self.deadline, cohort=None, quorum=self.quorum)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            lowest_quorum=self.quorum,
            waits_for="all" if self.is_compound else "all_if_secure",
            noise=NoiseFacts(budget=self.record_level_dp, count_answers=self.count_noisy_answers, bounds_persons=True),
            analysis=AnalysisFacts(
                list_subqueries=lambda: self.subqueries,
                count_analyses=lambda: self.analysis_count,
                check_shard=self.check_shard,
                outline_outputs=self.outline_outputs,
                list_row_sets=self.list_row_sets,
            ),
        )

    @cached_property
    def _rounds(self) -> int:
        """The query's maximum number of rounds. A party checks every question against it."""
        return self._query.rounds if self.record_level_dp is None else self._query.noisy_rounds

    @cached_property
    def _query(self) -> Query:
        """The query that runs. It is a compound query if the plan's has a setting such as ``by``."""
        return self.query.resolve()

    @property
    def is_compound(self) -> bool:
        """Whether the query runs as several queries."""
        return isinstance(self._query, CompoundQuery)

    @property
    def subqueries(self) -> tuple[Query, ...]:
        """An example of each kind of query that runs, for the privacy statement."""
        return tuple(walk_queries(self.query))

    @property
    def analysis_count(self) -> int:
        """The number of queries that the run counts as in a node's ``max_queries``: one for each analysis of a study."""
        nested_analyses = [len(query.analyses) - 1 for query in self.subqueries if isinstance(query, Study)]
        return 1 + sum(nested_analyses)

    def count_exchanges(self, aggregation: Aggregation[Any, Any]) -> int:
        """Return the maximum number of exchanges of an exact query in which no party drops out."""
        if self.is_compound:
            return 2 * programs.EXCHANGES_PER_ROUND * self._query.rounds  # doubled, since each part may restart once

        repeated_rounds = 1 if self._query.list_hashed_columns() else 0  # to agree on the spelling of categories
        exchanges_per_round = self._count_exchanges_per_round(self._make_setup(aggregation))
        return exchanges_per_round * (self._query.rounds + repeated_rounds)

    def count_checker_exchanges(self, aggregation: Aggregation[Any, Any]) -> int:
        """Return the number of further exchanges that the output checker may need."""
        setup = self._make_setup(aggregation)
        return self._count_exchanges_per_round(setup) * setup.spare_rounds

    def _count_exchanges_per_round(self, setup: QuerySetup) -> int:
        if self.is_compound:
            return programs.EXCHANGES_PER_ROUND
        return 2 if setup.pools_tallies else 1

    @property
    def question(self) -> Query:
        return self.query

    @property
    def rests_on(self) -> int | None:
        """The minimum number of rows behind a released value; None if DP noise protects the rows instead."""
        if self.record_level_dp is None:
            return 1 if self._query.exposes_rows else self.min_rows

        has_small_epsilon = self.record_level_dp.suffices
        return None if has_small_epsilon else 1

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        if not self._query.exposes_rows:
            return ()
        return (
            "The query reveals values of single rows, such as event times, despite min_rows and secure aggregation.",
        )

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return () if self.record_level_dp is None else (self.record_level_dp.claim,)

    @property
    def promise(self) -> str:
        """The DP guarantee of ``record_level_dp``, in prose."""
        return "" if self.record_level_dp is None else self.record_level_dp.promise("query")

    def count_noisy_answers(self, learner: Learner) -> int:
        """Return the number of answers per party that ``record_level_dp`` is calibrated for; 0 without it."""
        if self.record_level_dp is None:
            return 0
        return self.terms().rounds or 0

    def check_shard(self, shard: Shard, aggregation: Aggregation[Any, Any], declared_only: bool = False) -> Reading:
        """Implement :func:`hansa.data.forms.check_shard`."""
        table = Table(shard, noisy=self.record_level_dp is not None).without_rows()
        if table.weights is not None:
            self._require_support_for_weights(aggregation)

        self._query.check(table)
        if self._has_noise(aggregation):
            _require_declared_categories(table, declared_only)

        # Output per site is left to the first exchange, whose refusal can tell the submitter the reason.
        checker = party.get_checker(shard, self.min_rows)
        checker.require_allowed_columns(PartyRows(shard, site="").list_columns_read(table) - {SITE})
        if shard.output_checker is not None:  # a site without rules of its own allows every outline
            checker.require_allowed(self._outline_first_round(aggregation))
        return table.reading

    def list_row_sets(self, shard: Shard) -> tuple[TypedTable, list[RowSet]]:
        """Return a party's cohort and the rows of it that the query will use, for a node's history of queries."""
        return Table(shard).to_typed(), list(planned_rows.list_row_sets(self.query, shard))

    def _require_support_for_weights(self, aggregation: Aggregation[Any, Any]) -> None:
        """Raise ``ConfigError`` if a query or the noise would ignore the source's sample weights."""
        for query in walk_queries(self.query):
            if not query.supports_weights:
                name = type(query).__name__
                raise ConfigError(
                    f"the source sets weight=, but the query {name} does not support weights; remove weight="
                )

        if self._has_noise(aggregation):
            noise = "the noise in the aggregation" if self.record_level_dp is None else "record_level_dp"
            raise ConfigError(f"the source sets weight=, but {noise} is not calibrated for weighted rows; remove one")

    def outline_outputs(self, aggregation: Aggregation[Any, Any], names: Sequence[str]) -> Outline:
        """Return what a node needs to apply its disclosure rules when the run is offered, before it reads any data.

        Args:
            aggregation: the plan's aggregation.
            names: the query's settings that may be the names of columns.
        """
        columns = output_checks.select_read_columns(self._query, names)
        stored_columns = tuple(name for name in columns if name != SITE)

        has_other_answers = isinstance(self._query, CompoundQuery) and self._query.has_independent_parts
        per_site = SITE in columns and not has_other_answers and not self.query.adjusts_for_site
        return dataclasses.replace(self._outline_first_round(aggregation), columns=stored_columns, per_site=per_site)

    def _outline_first_round(self, aggregation: Aggregation[Any, Any]) -> Outline:
        """Return the outline without the columns. Later rounds, and the parts of a compound query, are checked as they run."""
        if self.is_compound:
            return Outline()

        setup = self._make_setup(aggregation)
        return setup.outline(PublicState(self._query.first())) if setup.checks_outputs else Outline()

    def checks_outputs(self, aggregation: Aggregation[Any, Any]) -> bool:
        """Return whether the parties' sums pass the output checker. Noise replaces it, and a node's policy bounds that."""
        return self._make_setup(aggregation).checks_outputs

    def _make_setup(self, aggregation: Aggregation[Any, Any]) -> QuerySetup:
        has_noise = self._has_noise(aggregation)
        return QuerySetup(
            query=self._query.adapt_to_noise() if has_noise else self._query,
            study=self.study_outline,
            min_rows=self.min_rows,
            max_abs_sum=self.max_abs_sum,
            is_secure=aggregation.is_secure,
            has_noise=has_noise,
            has_row_noise=self.record_level_dp is not None,
            derived_terms=count_derived_terms(self.query, self.study_outline),
            codes=CodeAgreement.of(self.subqueries),
            omits_rare_terms=self.rare_terms == "omit",
        )

    def _has_noise(self, aggregation: Aggregation[Any, Any]) -> bool:
        """Return whether the totals carry DP noise of either kind."""
        return self.record_level_dp is not None or is_noisy(aggregation)

    def _require_compatible(self, aggregation: Aggregation[Any, Any]) -> None:
        """Raise ``ConfigError`` if the query cannot be answered with this noise, or needs secure aggregation."""
        if self._has_noise(aggregation):
            self._require_support_for_noise(aggregation)

        reveals_local_sums = self.record_level_dp is None and not aggregation.is_secure
        for query in list_plain_queries(self.query):
            counts_reveal_rows = query.searches
            if counts_reveal_rows and self.min_rows > 1 and reveals_local_sums:
                raise ConfigError(
                    f"Analysis: the counts for {type(query).__name__} jointly reveal individual rows, so the server must"
                    " not see a party's local counts; end the aggregation with 'secure_sum'"
                )

    def _require_support_for_noise(self, aggregation: Aggregation[Any, Any]) -> None:
        query = self._query
        name = type(self.query).__name__
        if self.is_compound:
            raise ConfigError(
                f"Analysis: with these settings {name} runs as several queries, for which the noise is not calibrated;"
                " remove the noise, or submit each query alone, with a study cohort in place of by or where"
            )

        if self.record_level_dp is not None and query.reach(query.first()) is None:
            raise ConfigError(
                f"Analysis: record_level_dp needs bounded sensitivity, but that of {name} is unbounded; "
                "set the columns' range if the query takes one, or remove record_level_dp"
            )

        if self._make_setup(aggregation).counts_by_site and is_noisy(aggregation):
            raise ConfigError(
                "Analysis: Attrition with by_site shows each site's counts, which this aggregation is meant to hide; "
                "remove its noise, or remove by_site"
            )

        reports_p_values = query.tests
        if reports_p_values:
            raise ConfigError(
                f"Analysis: noise would invalidate the p-values and confidence intervals of {name}; "
                "remove the noise, or query 'statistics' or a 'histogram'"
            )

    @property
    def summand(self) -> str:
        """What a site adds to the server's sums, in the words that its owner reads."""
        noise = "" if self.record_level_dp is None else ", with noise"
        return f"the query's counts and sums over its rows{noise}"

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        require_linear("Analysis", aggregation)
        self._require_compatible(aggregation)

        async def server(me: Party) -> Answer:
            outcome = await self.run_server(aggregation, me)
            return outcome.answer

        reader = QuestionReader(partial(self._make_setup, aggregation), aggregation)

        async def client(me: Party) -> None:
            await self._run_client(aggregation, reader, me)

        roles = {
            "server": Role(
                server,
                sent_by("client", kinds=(*aggregation.messages, Withdraw)),
                starts=True,
                saves=CompoundCheckpoint if self.is_compound else Inquiry,
                result=Answer,
                summands={"client": (self.summand,)},
            ),
            "client": Role(
                client,
                sent_by("server", kinds=(Question, *aggregation.answers)),
                invitations=(Question,),
                multi_party=True,
                owns_data=True,
                saves=LastAnswer,
                row_dependence="state" if self.is_compound or self._rounds > 1 else "journal",
                verifies_signatures_of=("client",) if aggregation.signed else (),
            ),
        }
        return aggregation.roles(roles, "client", "server")

    async def run_server(
        self, aggregation: Aggregation[Any, Any], me: Party, *, earlier: Sequence[Footprint] | None = None
    ) -> Outcome:
        """Run the server's program. If the approval covers other queries, ``earlier`` has the footprints of their answers."""
        clients = me.roster["client"]
        aggregation.admit(clients)
        setup = dataclasses.replace(self._make_setup(aggregation), has_siblings=earlier is not None)
        quorum = share_of(len(clients), self.quorum)

        if self.is_compound:
            max_exchanges = programs.EXCHANGES_PER_ROUND * self._count_allowed_rounds(setup)
            outcome, parties = await programs.run_server(
                me, setup, aggregation, deadline=self.deadline, quorum=quorum, max_exchanges=max_exchanges
            )
        else:
            outcome, parties = await self._run_rounds(aggregation, me, setup, quorum)

        outcome = outcome._replace(answer=drop_exact(outcome.answer))
        answer, footprints = protect_near_sums(outcome, self.min_rows, earlier)
        answer = add_empty_lines(answer)
        if not setup.has_noise:
            answer = hide_near_totals(answer, self.min_rows)
        return Outcome(_qualify_answer(answer, aggregation, dropouts=len(clients) - len(parties)), footprints)

    async def _run_rounds(
        self, aggregation: Aggregation[Any, Any], me: Party, setup: QuerySetup, quorum: int
    ) -> tuple[Outcome, list[str]]:
        """Run a plain query, with a checkpoint after each round, and return its answer and the parties that it covers."""
        checkpoint = await self._start_or_resume(aggregation, me, _begin_query(setup).to_tensors())

        while True:
            round = checkpoint.round + 1
            self._require_within_agreed_rounds(setup, round)
            setup = setup.narrow(PublicState.from_tensors(checkpoint.state).left_out)
            state, exchange = await self._run_round(aggregation, me, setup, checkpoint, quorum)
            contributors = exchange.contributors

            result: server.NextRound | Answer
            footprints = checkpoint.footprints
            if len(contributors) < len(checkpoint.parties):
                note = f"the query restarts with {len(contributors)} of {len(checkpoint.parties)} sites"
                result = server.NextRound(_begin_query(setup), note=note)
            elif state.requested or state.is_restarted:
                result = server.NextRound(state, checkpoint.accounting)
            else:
                total = unflatten(exchange.total, setup.list_shapes(state, len(contributors)))
                noise = self._measure_noise(setup, state, exchange)
                result = server.finish_round(
                    setup, state, checkpoint.accounting, total, sites=contributors, quorum=quorum, noise=noise
                )
                footprints = server.update_footprints(setup, state, total, result, footprints)

            if isinstance(result, Answer):
                await me.send(OBSERVER, Progress(round, {"parties": len(contributors)}))
                return Outcome(result, footprints), contributors

            await me.send(
                OBSERVER, add_notes(Progress(round, {"parties": len(contributors)}), [RoundNote("", result.note)])
            )
            checkpoint = Inquiry(
                round=round,
                state=result.state.to_tensors(),
                parties=contributors,
                memory=dict(exchange.memory),
                agreement=me.agreement,
                accounting=result.accounting,
                footprints=footprints,
            )
            await me.save(checkpoint)

    def _measure_noise(self, setup: QuerySetup, state: PublicState, exchange: Exchange) -> Noise | None:
        """Return the DP noise on an exchange's totals; None if they have none, or if its size is unknown."""
        variance = exchange.noise_variance
        if not setup.has_noise or variance is None:
            return None

        if self.record_level_dp is not None:
            std_per_party = self._calibrate_noise(setup.query.reach(state.query))
            variance += len(exchange.contributors) * std_per_party**2
        return Noise(math.sqrt(variance), is_record_level=setup.has_row_noise)

    def _calibrate_noise(self, sensitivity: float | None) -> float:
        """Return the standard deviation of the record-level noise that a party adds to each of its sums."""
        rounds = self.terms().rounds
        assert self.record_level_dp is not None and sensitivity is not None and rounds is not None

        return self.record_level_dp.deviation(sensitivity, rounds)

    async def _run_round(
        self, aggregation: Aggregation[Any, Any], me: Party, setup: QuerySetup, checkpoint: Inquiry, quorum: int
    ) -> tuple[PublicState, Exchange]:
        """Run the round after ``checkpoint``, up to its last exchange or to one in which a party drops out.

        Raises:
            DisclosureError: the pooled tallies allow no sums.
        """
        state = server.begin_round(setup, PublicState.from_tensors(checkpoint.state), checkpoint.accounting)

        # Once a secure sum has been revealed, no party may drop out: the sums of a restarted query would differ from the
        # earlier ones by exactly that party's.
        all_parties = len(checkpoint.parties)
        needs_all = checkpoint.round > 0 and setup.is_secure

        request = server.request_tallies(setup, state)
        if request is None:
            state = server.add_findings(setup, state, {})
        else:
            exchange = await self._ask_and_sum(aggregation, me, setup, checkpoint, request, quorum, needs_all=needs_all)
            if len(exchange.contributors) < all_parties:
                return state, exchange

            tallies = unflatten(exchange.total, setup.list_shapes(request, all_parties))
            state = server.add_findings(setup, state, tallies)
            if state.requested or state.is_restarted:  # a round has room for only one exchange of tallies
                return state, exchange

            checkpoint = replace(checkpoint, memory=dict(exchange.memory))
            needs_all = True

        return state, await self._ask_and_sum(aggregation, me, setup, checkpoint, state, quorum, needs_all=needs_all)

    async def _ask_and_sum(
        self,
        aggregation: Aggregation[Any, Any],
        me: Party,
        setup: QuerySetup,
        checkpoint: Inquiry,
        state: PublicState,
        quorum: int,
        *,
        needs_all: bool,
    ) -> Exchange:
        """Run an exchange of the round after ``checkpoint``: that of the tallies if ``state`` requests some."""
        round = checkpoint.round + 1
        number = round
        if setup.pools_tallies:
            number = 2 * round - 1 if state.requested else 2 * round

        question = Question(
            round=number,
            state=state.to_tensors(),
            seconds=self.deadline,
            quorum=len(checkpoint.parties) if needs_all else quorum,
            told=dict(aggregation.get_broadcast_settings(checkpoint.memory)),
            parties=len(checkpoint.parties),
        )
        summation = _make_sum(aggregation, setup, question, state)

        # Without secure aggregation a node may not know the other parties, and so cannot find its own position.
        tells_positions = setup.counts_by_site or (bool(state.spelling_rules) and not setup.is_secure)
        try:
            return await ask_and_sum(
                me,
                checkpoint.parties,
                question,
                summation,
                checkpoint.memory,
                tells_positions=tells_positions,
                ignores_quorum=needs_all,
            )
        except RunError as error:
            if error.round is not None:
                error.set_round(round)
            raise

    async def _start_or_resume(
        self, aggregation: Aggregation[Any, Any], me: Party, initial_state: dict[str, Tensor]
    ) -> Inquiry:
        """Return the checkpoint from which the server continues, and save it if this attempt is new."""
        checkpoint = me.saved
        if not isinstance(checkpoint, Inquiry):
            checkpoint = Inquiry(
                round=0, state=initial_state, parties=list(me.roster["client"]), agreement=me.agreement
            )
            await me.save(checkpoint)
            return checkpoint

        is_new_attempt = checkpoint.agreement != me.agreement
        if is_new_attempt:
            # The interrupted attempt may have revealed the next sum. Skip that round, so that it is never repeated
            # with fresh noise or with a party missing.
            skipped = 1 if self._is_unrepeatable(aggregation) else 0
            checkpoint = replace(checkpoint, round=checkpoint.round + skipped, agreement=me.agreement)
            await me.save(checkpoint)
        return checkpoint

    async def _run_client(self, aggregation: Aggregation[Any, Any], reader: QuestionReader, me: Party) -> None:
        """Answer one question. The runtime starts this program again for each."""
        server, question = await me.recv(Question, within=None)

        # A party must not answer a round twice, so it records the round before it answers. With record_level_dp,
        # _add_noise does that instead.
        if self.record_level_dp is None and self._is_unrepeatable(aggregation):
            if isinstance(me.saved, LastAnswer) and question.round <= me.saved.round:
                return
            await me.save(LastAnswer(question.round))

        try:
            self._require_within_agreed_rounds(
                reader.setup, math.ceil(question.round / self._count_exchanges_per_round(reader.setup))
            )

            if self.is_compound:
                await programs.answer_question(me, server, question, reader.setup, aggregation)
            else:
                prepared = reader.prepare(question)
                await self._answer_question(me, server, question, prepared, aggregation)
        except DisclosureRefusal as refusal:
            # Other machines know an error by the name of its class, so this one leaves under the public name.
            await me.send(server, Withdraw(question.round, PolicyRefused.__name__))
            raise PolicyRefused(str(refusal)) from None
        except Exception as error:
            # Withdraw, so that the server does not wait for the timeout. The runtime keeps the traceback local.
            await me.send(server, Withdraw(question.round, type(error).__name__))
            raise

    async def _answer_question(
        self, me: Party, server: str, question: Question, prepared: PreparedQuestion, aggregation: Aggregation[Any, Any]
    ) -> None:
        """Contribute this party's vector to an exchange of a plain query."""
        vector = await _compute_vector(aggregation, me, question, prepared)

        add_noise = None
        if self.record_level_dp is not None:
            round = prepared.round
            sensitivity = round.setup.query.reach(round.state.query)
            add_noise = partial(self._add_noise, me, question.round, sensitivity=sensitivity)
        await party.send_vector(me, server, prepared.summation, vector, add_noise)

    async def _add_noise(self, me: Party, round: int, vector: Array, sensitivity: float | None) -> Array:
        """Record the round as answered, and add row-level DP noise to this party's sums.

        Raises:
            MessageRefused: the server repeated a round, which would reuse noise or exceed the accounted number of
                answers.
            ConfigError: preprocessing lets one row affect the features of others, which breaks row-level DP.
        """
        last_round = me.saved.round if isinstance(me.saved, LastAnswer) else 0
        if round <= last_round:
            raise MessageRefused(f"the server asks for round {round}, and this party has answered round {last_round}")

        assert self.record_level_dp is not None
        await me.save(LastAnswer(round))
        std = self._calibrate_noise(sensitivity)
        return self.record_level_dp.hidden(me, vector, std, round)

    def _is_unrepeatable(self, aggregation: Aggregation[Any, Any]) -> bool:
        """Return whether a second sum for the same round would leak more than the first."""
        return aggregation.is_secure or self._has_noise(aggregation)

    def _count_allowed_rounds(self, setup: QuerySetup) -> int:
        """Return the rounds of the plan's terms, plus those of the output checker."""
        return (self.terms().rounds or 0) + setup.spare_rounds

    def _require_within_agreed_rounds(self, setup: QuerySetup, round: int) -> None:
        """Check that a round is within the agreed number of rounds.

        Raises:
            RunError: the query needs more rounds.
        """
        max_rounds = self._count_allowed_rounds(setup)
        if round > max_rounds:
            raise RunError(
                f"{type(self.query).__name__} has no answer after {max_rounds} rounds",
                remedy="check for dropouts; a custom query must declare its rounds",
            )


def _begin_query(setup: QuerySetup) -> PublicState:
    """Return the first state of a plain query, which also asks how the parties hold its labelled columns."""
    asks_for_coding = bool(setup.codes.columns) and not setup.has_noise
    return dataclasses.replace(setup.make_first_state(), asks_for_coding=asks_for_coding)


def _make_sum(
    aggregation: Aggregation[Any, Any], setup: QuerySetup, question: Question, state: PublicState
) -> ExactSum:
    size = count_elements(setup.list_shapes(state, question.parties))
    return make_sum(aggregation, question, size, setup.choose_range(state), has_noise=setup.has_noise)


async def _compute_vector(
    aggregation: Aggregation[Any, Any], me: Party, question: Question, prepared: PreparedQuestion
) -> ReleasedVector:
    """Return the vector that this party contributes; under client-level DP, zeros if its rows cause an error."""
    setup = prepared.round.setup
    state = prepared.round.state
    shapes = prepared.shapes
    shard = read_as_codes(me.data, state.as_codes)
    if state.requested:
        tallies = await me.compute(party.compute_tallies, setup, PartyRows(shard, me.name), state)
        return party.make_vector([(tallies, shapes)])

    key = await derive_key(me) if setup.plan_footprints(state) else None
    with conceal_failure(aggregation, me):
        data = PartyRows(shard, me.name, _find_position(me, question, state), key=key)
        sums = await me.compute(party.compute_sums, prepared.round, data)
        return party.make_vector([(sums, shapes)])

    # This is reached only if conceal_failure suppressed an error. One that recurs without rows, such as a misspelt
    # column, reveals nothing about them and is reported.
    await me.compute(_compute_empty_sums, setup.query, me.data, state.query)
    return party.make_zero_vector(shapes)


def _find_position(me: Party, question: Question, state: PublicState) -> int:
    """Return this party's index among the parties, if the question needs it."""
    if POSITION in question.state:
        return int(question.state[POSITION].array)
    return me.roster["client"].index(me.name) if state.spelling_rules else 0


def _require_declared_categories(table: Table, declared_only: bool) -> None:
    """Raise ``DataError`` if a query under DP reads a column whose codes are inferred from the rows."""
    for column, rarest_count in table.inferred.items():
        # Inferred classes count as public unless a single row holds one, as they do in training.
        is_target = table.is_target(column)
        if is_target and not declared_only and rarest_count != 1:
            continue

        option = "the classes" if is_target else "categories=ordinal"
        raise DataError(
            f"'{column}' is read as indices of {option}, which are inferred from the rows, so one row can change"
            " the values of others and break differential privacy; list them in a codebook, or query"
            f" '{column}=CATEGORY'"
        )


def _compute_empty_sums(query: Query, data: Any, state: State) -> Sums:
    """Run the query on the party's columns without rows, to raise any error that does not depend on them."""
    return query.sums(Table(data).without_rows(), state)


def _qualify_answer(answer: Answer, aggregation: Aggregation[Any, Any], dropouts: int) -> Answer:
    """Add remarks to an answer if parties have dropped out, or if DP clipping may have reduced their sums."""
    if dropouts:
        answer = answer.with_remarks(f"The answer omits {dropouts} of the sites, which dropped out.")

    clip_norm = find_clip_norm(aggregation)
    if is_noisy(aggregation) and math.isfinite(clip_norm):
        answer = replace(answer, notes={**answer.notes, "each party's sums are clipped to L2 norm": clip_norm})
        answer = answer.with_remarks(
            "Clipping the parties' sums can bias the answer towards zero, and no interval covers the bias."
        )
    return answer
