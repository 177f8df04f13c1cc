"""A node's history of analytics queries, and its owner's decisions on those that allow differencing.

An exact query over other parties than an earlier one on the same columns can isolate a few sites, so the node asks its
owner. :mod:`.row_history` does the same for rows that differ in a few people, also if a model is trained on them.

A query counts towards ``max_queries`` when it starts, but its columns and parties enter the ledger only before its first
sum leaves. Until then, other requests are compared with it for as long as it is accepted or running.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Final, final

from msgspec.structs import replace

from hansa.core.protocol import Withdraw
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.ledger.copies import Ledger
from hansa.deployment.guard.ledger.query_index import QueryIndex
from hansa.deployment.guard.ledger.row_history import RowHistory, involves_model
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.query_checks import (
    find_differencing,
    is_exact,
    refuse_smaller_roster,
    require_query_left,
)
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.store import NodeRunTable
from hansa.deployment.wire.charges import Charge, describe_queries
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.plan_summary import Answered, Differencing, PlanSummary
from hansa.deployment.wire.worker_messages import Described

_DATA_FREE_TAGS: Final = frozenset(
    (
        Withdraw.tag,
        "hansa.secure-sum.keys/1",
        "hansa.secure-sum.session-key/1",
        "hansa.secure-sum.shares/1",
        "hansa.encrypted-sum.key/1",
        "hansa.encrypted-sum.paillier-key/1",
        "hansa.encrypted-sum.commitment/1",
        "hansa.two-server-sum.key/1",
    )
)
"""The messages that hold nothing of a sum. A masked vector counts as released, since the other parties can unmask it."""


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
        self.rows = RowHistory(runs)
        self._indexes: defaultdict[str, QueryIndex] = defaultdict(QueryIndex)  # by dataset
        self._unreleased: dict[str, tuple[Offer, list[Answered]]] = {}  # by run; set by `begin`

    def examine(self, offer: Offer, plan: PlanSummary) -> None:
        """Turn a new offer into a request to the owner, if its parties allow differencing."""
        self._ledger.queries.clear_request(offer.run)
        self.update_request(offer, plan)

    def update_request(self, offer: Offer, plan: PlanSummary) -> bool:
        """Store what an offer's parties allow by differencing, and return whether that is more than the owner was shown."""
        finding = self._find_unseen(offer, offer, plan)
        if finding is None:
            return False

        self._ledger.queries.keep_request(offer.run, offer.attempt, finding)
        self._audit.append("differencing", run=offer.run, data=offer.data, reveals=finding.describe())
        return True

    def get_request(self, offer: Offer) -> Differencing | None:
        """Return what the difference would reveal, if the owner must decide on that; None for any other run."""
        return self._ledger.queries.get_request(offer.run, offer.attempt)

    def describe_differences(self, offer: Offer) -> str:
        """Say what subtracting earlier answers from a run's could reveal, in one line for each cause."""
        request = self.get_request(offer)
        review = self._runs.review(offer.run)
        phrases = [] if request is None else [request.describe()]
        if review is not None:
            phrases += [concern.text for concern in review.concerns]
        return "\n".join(" ".join(phrase.split()) for phrase in phrases)

    def differs_from_model(self, offer: Offer) -> bool:
        """Return whether a model is on either side of one of those differences."""
        review = self._runs.review(offer.run)
        return review is not None and any(involves_model(concern.key) for concern in review.concerns)

    def require_queries_left(self, offer: Offer, plan: PlanSummary) -> None:
        """Raise ``PolicyRefused`` if a run would exceed ``max_queries``. A further attempt at a run adds nothing."""
        if not plan.queries:
            return

        counted = self._read_index(offer.data).counted
        missed = {(run, query.index) for run, query in self._list_missed(offer.data) if run != offer.run}
        own = {(offer.run, index) for index in range(len(plan.queries))}
        used = len(counted) - len(own & counted) + len(missed - counted)
        require_query_left(self._select_policy(offer, plan), offer.data, used, needed=len(plan.queries))

    def begin(self, offer: Offer, start: Start, plan: PlanSummary) -> list[Answered]:
        """Check a run that starts or continues, and return records for the ledger that only count its queries.

        Raises:
            PolicyRefused: ``max_queries`` is reached, or the run has lost parties in a way that the owner must decide on.
        """
        queries = self._describe(offer, start, plan)
        if not queries and not self.rows.is_sketched(offer.run):
            return []
        self.require_queries_left(offer, plan)

        # The offered parties were checked when the node accepted the run, and every later run was compared with them.
        has_shrunk = queries != self._describe(offer, offer, plan)
        if has_shrunk and self._find_unseen(offer, start, plan) is not None:
            refuse_smaller_roster(self._select_policy(offer, plan), offer.run)

        for run in list(self._unreleased):
            if self._runs.state(run) != "started":
                del self._unreleased[run]

        is_approved = self.get_request(offer) is not None and not has_shrunk
        self._unreleased[offer.run] = offer, [replace(query, approved=is_approved) for query in queries]
        return [Answered(question="", parties=(), whole=False, index=query.index) for query in queries]

    def note_sending(self, spec: RunSpec, party: str, tag: str) -> None:
        """Enter a run into the history if its data owner is about to send the first message that may hold a sum."""
        if spec.run not in self._unreleased or tag in _DATA_FREE_TAGS:
            return

        described = self._runs.described(spec.run)
        if described is None or party not in described.cast or described.owns_data(party):
            self.release(spec.run)

    def release(self, run: str) -> None:
        """Enter a run that has begun into the history, in the transaction that queues its message."""
        offer, queries = self._unreleased[run]
        if queries:
            self._ledger.charge(run, Charge(offer.data).with_queries(queries))
        self.rows.release(offer)
        del self._unreleased[run]

    def list_unsketched(self, data: str) -> dict[str, list[Answered]]:
        """Return, by run, the exact queries without sketches, such as those of a lost database."""
        unchecked = self._read_index(data).unchecked
        for run, query in self._list_missed(data):
            if query.question and query not in unchecked.setdefault(run, []):
                unchecked[run].append(query)

        for run, queries in list(unchecked.items()):
            if self.rows.has(run) or not any(is_exact(self._policy(), query) for query in queries):
                del unchecked[run]
        return dict(unchecked)

    def resolve_earlier_queries(self) -> None:
        """Add the columns that they read to the queries that are recorded only as the plan spelled them."""
        queries = self._ledger.queries
        for run, data, query in queries.all():
            resolved = self._add_read_columns(self._runs.described(run), query)
            if query.question and resolved not in queries.list_of_run(run):
                queries.add(run, data, resolved)

    def _find_unseen(self, offer: Offer, roster: Offer | Start, plan: PlanSummary) -> Differencing | None:
        """Return what a run with the parties of ``roster`` allows by differencing, unless its request covers that."""
        if not plan.queries:
            return None

        # The same data may be bound under several names. The offer's own comes last, so that its approvals cover all.
        names = sorted(self._ledger.data_keys.list_names(offer.data), key=lambda name: name == offer.data)
        indexes = [self._read_index(name) for name in names]
        target = self._get_target(offer.data)
        unrecorded = [
            entry for name in names for entry in (*self._list_missed(name), *self._list_under_way(name, offer.run))
        ]

        findings = []
        for query in self._describe(offer, roster, plan):
            recorded = [entry for index in indexes for entry in index.list_related(query, target)]
            finding = find_differencing(
                policy=self._select_policy(offer, plan),
                query=query,
                run=offer.run,
                answered=[*recorded, *unrecorded],
                target=target,
                tolerates_dropouts=plan.queries[query.index].terms.quorum < 1,
            )
            if finding is not None and not indexes[-1].is_repeat(query):
                findings.append(finding)

        request = self.get_request(offer)
        if all(request is not None and request.covers(finding) for finding in findings):
            return None
        return Differencing.merge(findings)

    def _list_under_way(self, data: str, own_run: str) -> list[tuple[str, Answered]]:
        """Return the queries of the other runs on a dataset that may release a sum at any moment."""
        queries = []
        for run in self._runs.all(("accepted", "started")):
            other = self._runs.offer(run.run)
            described = self._runs.described(run.run)
            if run.run != own_run and other.data == data and described is not None:
                roster = self._runs.start(run.run) or other
                queries += [(run.run, query) for query in self._describe(other, roster, described.summary)]
        return queries

    def _describe(self, offer: Offer, roster: Offer | Start, plan: PlanSummary) -> list[Answered]:
        described = self._runs.described(offer.run)
        return [self._add_read_columns(described, query) for query in describe_queries(plan, roster)]

    @staticmethod
    def _add_read_columns(described: Described | None, query: Answered) -> Answered:
        """Add the columns that the table resolved a query's names to, which are known once its data is reviewed.

        That covers what the plan's text does not show, such as a target that the binding does not name.
        """
        if described is None or not described.data_use:
            return query

        # A description may have only `columns`, and a record that came from the hub may have any index.
        use = described.data_use
        columns_by_index = dict(enumerate(use.columns_by_query or ()))
        read_columns = columns_by_index.get(query.index, use.columns)
        return replace(query, columns=tuple(sorted({*query.columns, *read_columns})))

    def _read_index(self, data: str) -> QueryIndex:
        """Return the index of a dataset's queries, after adding the ledger's new records to it."""
        index = self._indexes[data]
        for position, run, query in self._ledger.queries.list_after(data, index.position):
            index.add(position, run, query)
        return index

    def _list_missed(self, data: str) -> list[tuple[str, Answered]]:
        """Return the queries on a dataset that only the hub remembers, with their runs."""
        return [(run, query) for run, _, charge in self._ledger.gaps.list_missed(data) for query in charge.queries]

    def _select_policy(self, offer: Offer, plan: PlanSummary) -> Policy:
        return self._policy().select(offer.data, offer.submitter, plan.protocol)
