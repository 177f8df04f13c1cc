"""An index of the ledger's queries on one dataset, so that the cost of a request does not grow with their number."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from typing import final

from hansa.deployment.wire.plan_summary import Answered, resolve_columns


@final
class QueryIndex:
    """Keeps, for each column and each question, only the latest record with each set of parties.

    Attributes:
        position: the ledger's number of the last record that was added.
        counted: the run and index of each query that counts towards ``max_queries``.
        unchecked: the released queries by run, until the history has found that their sketches are stored.
    """

    def __init__(self) -> None:
        self.position = 0
        self.counted: set[tuple[str, int]] = set()
        self.unchecked: dict[str, list[Answered]] = {}
        self._latest: defaultdict[str, dict[Hashable, tuple[int, str, Answered]]] = defaultdict(dict)
        self._requests: set[Hashable] = set()

    def add(self, position: int, run: str, query: Answered) -> None:
        """Add the ledger's next record."""
        self.position = position
        self.counted.add((run, query.index))
        if not query.question:  # it has released nothing
            return

        self.unchecked.setdefault(run, []).append(query)
        self._requests.add(_identify(query))
        terms = (query.parties, query.whole, query.noise_delta, query.approved)
        for topic in (query.question, *resolve_columns(query.columns, "")):
            self._latest[topic][terms] = position, run, query

    def is_repeat(self, query: Answered) -> bool:
        """Return whether the same parties, all of them known, have answered the same query."""
        return query.whole and _identify(query) in self._requests

    def list_related(self, query: Answered, target: str) -> list[tuple[str, Answered]]:
        """Return the records that may share the question or a column with a query, with their runs, oldest first."""
        topics = (query.question, *resolve_columns((*query.columns, "target", target), ""))
        records = {
            position: (run, earlier)
            for topic in topics
            for position, run, earlier in self._latest.get(topic, {}).values()
        }
        return [records[position] for position in sorted(records)]


def _identify(query: Answered) -> Hashable:
    return query.question, query.definitions, query.parties, query.whole, query.noise_delta
