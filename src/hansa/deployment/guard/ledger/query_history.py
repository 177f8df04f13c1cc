"""A node's history of analytics queries, and its owner's decisions on those that allow differencing.

An exact query over other parties than an earlier one on the same columns can isolate a few sites. If the federation's
members are the same as before, the submitter can simply query the same parties, so the node refuses. If a site has joined
or left, nobody can, so the node asks its owner. Only the hub knows which is the case. By lying it can have the owner asked,
but never have a query answered.

Two cohorts or variables that differ in a few people allow differencing too. The history only stores the definitions, and
the data review compares them on the current rows; see :mod:`hansa.deployment.worker.review.definition_review`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import final

from msgspec.structs import replace

from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.ledger.copies import Ledger
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.query_checks import (
    find_differencing,
    is_exact,
    refuse_differencing,
    require_query_left,
)
from hansa.deployment.store import NodeRunTable
from hansa.deployment.wire.charges import describe_queries
from hansa.deployment.wire.definitions import EncodedDefinitions
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.plan_summary import Answered, Differencing, PlanSummary


@final
class QueryHistory:
    """Checks a node's queries against those that it has answered.

    Args:
        ledger: holds the answered queries.
        runs: holds what each run reads of the data.
        policy: returns the node's current policy.
        audit: records each request to the owner.
        get_target: maps a dataset's name to the target column that its binding names.
    """

    def __init__(
        self,
        ledger: Ledger,
        runs: NodeRunTable,
        policy: Callable[[], Policy],
        audit: AuditLog,
        get_target: Callable[[str], str],
    ) -> None:
        self._ledger = ledger
        self._runs = runs
        self._policy = policy
        self._audit = audit
        self._get_target = get_target

    async def examine(
        self, offer: Offer, plan: PlanSummary, have_members_changed: Callable[[float], Awaitable[bool]]
    ) -> None:
        """Turn an offered query that allows differencing into a request to the owner, if the members have changed.

        Args:
            offer, plan: the offered run.
            have_members_changed: returns whether a node has joined or was revoked since a POSIX time.
        """
        self._ledger.queries.clear_request(offer.run)
        results = [self._find_differencing(offer, plan, query) for query in self._describe(offer, offer, plan)]
        findings = [finding for finding in results if finding is not None]
        if not findings:
            return
        finding = Differencing.merge(findings)

        # The start time of a run that the node has forgotten is unknown, and then the owner decides.
        first_answer = min(self._runs.began(run) or 0.0 for run in finding.runs)
        if await have_members_changed(first_answer):
            self._ledger.queries.keep_request(offer.run, offer.attempt, finding)
            self._audit.append("differencing", run=offer.run, data=offer.data, reveals=finding.describe())

    def get_request(self, offer: Offer) -> Differencing | None:
        """Return what the difference would reveal, if the owner must decide on that; None for any other run."""
        return self._ledger.queries.get_request(offer.run, offer.attempt)

    def admit(self, offer: Offer, roster: Offer | Start, plan: PlanSummary) -> list[Answered]:
        """Check a run with the parties that ``roster`` lists, and return its queries for the ledger.

        A run with a request gets beyond its examination only if the owner approves it. That approval holds as long as the
        difference reveals what the owner was shown.

        Raises:
            PolicyRefused: ``max_queries`` is reached, or a query allows differencing that the owner has not seen.
        """
        queries = self._describe(offer, roster, plan)
        if not queries:
            return []

        policy = self._select_policy(offer, plan)
        require_query_left(policy, offer.data, offer.run, self._list_answered(offer.data), needed=len(queries))
        return [self._admit_query(offer, plan, query) for query in queries]

    def _admit_query(self, offer: Offer, plan: PlanSummary, query: Answered) -> Answered:
        finding = self._find_differencing(offer, plan, query)
        if finding is None:
            return query

        request = self.get_request(offer)
        if request is None or not request.covers(finding):
            refuse_differencing(self._select_policy(offer, plan), finding)
        return replace(query, approved=True)

    def list_definitions(self, data: str) -> list[EncodedDefinitions]:
        """Return the distinct definitions of the exact queries on a dataset, including those that are about to start."""
        queries = [query for _, query in self._list_answered(data)]
        for run in self._runs.all(("accepted", "started")):
            offer = self._runs.offer(run.run)
            described = self._runs.described(run.run)
            if offer.data == data and described is not None:
                queries += describe_queries(described.summary, offer)

        policy = self._policy()
        definitions = (query.definitions for query in queries if query.definitions and is_exact(policy, query))
        return list(dict.fromkeys(definitions))

    def has_answered(self, data: str) -> bool:
        """Return whether the node has answered any query on a dataset."""
        return bool(self._list_answered(data))

    def resolve_earlier_queries(self) -> None:
        """Add the columns that they read to the queries that an earlier release recorded only as the plan spelled them."""
        queries = self._ledger.queries
        for run, data, query in queries.all():
            resolved = self._add_read_columns(run, query)
            if query.question and resolved not in queries.list_of_run(run):
                queries.add(run, data, resolved)

    def _find_differencing(self, offer: Offer, plan: PlanSummary, query: Answered) -> Differencing | None:
        return find_differencing(
            policy=self._select_policy(offer, plan),
            query=query,
            run=offer.run,
            answered=self._list_answered(offer.data),
            target=self._get_target(offer.data),
            tolerates_dropouts=plan.queries[query.index].terms.quorum < 1,
        )

    def _describe(self, offer: Offer, roster: Offer | Start, plan: PlanSummary) -> list[Answered]:
        return [self._add_read_columns(offer.run, query) for query in describe_queries(plan, roster)]

    def _add_read_columns(self, run: str, query: Answered) -> Answered:
        """Add the columns that the table resolved a query's names to, which are known once its data is reviewed.

        That covers what the plan's text does not show, such as a target that the binding does not name.
        """
        described = self._runs.described(run)
        if described is None or not described.data_use:
            return query

        # An earlier release recorded only `columns`. A record that came from the hub may have any index.
        use = described.data_use
        columns_by_index = dict(enumerate(use.columns_by_query or ()))
        read_columns = columns_by_index.get(query.index, use.columns)
        return replace(query, columns=tuple(sorted({*query.columns, *read_columns})))

    def _list_answered(self, data: str) -> list[tuple[str, Answered]]:
        """Return the queries on a dataset with their runs, including those that only the hub remembers."""
        missed = self._ledger.gaps.list_missed(data)
        missed_queries = [(run, query) for run, _, charge in missed for query in charge.queries]
        return [*self._ledger.queries.about(data), *missed_queries]

    def _select_policy(self, offer: Offer, plan: PlanSummary) -> Policy:
        return self._policy().select(offer.data, offer.submitter, plan.protocol)
