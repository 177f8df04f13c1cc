"""Compares the rows of an exact query, or of a model without DP, with those of the node's earlier and current runs.

A run's sketches are made in its data review, and kept for good when it first releases a sum. Sets that differ in few people
have nearly the same size, so only those of such a size are read. Sketches depend on the content alone, and are therefore
compared across the names of datasets. All findings depend on the rows, so only the owner may see them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import product
from typing import Final, TypeAlias, final

from msgspec.structs import replace

from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.row_checks import CAUSES, Cause, find_cause, find_min_people, needs_owner
from hansa.deployment.store import NodeRunTable
from hansa.deployment.store.tables.row_sketches import EarlierSketch
from hansa.deployment.wire.charges import describe_queries
from hansa.deployment.wire.definitions import Concern
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.plan_summary import Answered
from hansa.deployment.wire.row_sketches import RowSketch, RunSketches, make_digest
from hansa.errors import join_names

_ColumnsByRows: TypeAlias = defaultdict[tuple[str, bytes], set[str]]
"""The columns that are summed over each set of rows, which the kind and the checksums of its sketch identify."""
_MODEL_MARK: Final = "model-"
"""The start of the digest in the key of a difference in which either side is a model."""


def involves_model(key: str) -> bool:
    """Return whether a model is on either side of a difference, given its key or that of its concern."""
    return key.rpartition("/")[2].startswith(_MODEL_MARK)


@final
class RowHistory:
    """The rows behind a node's exact queries, and behind the models that it has trained or evaluated without DP.

    A *difference* is a pair of nearly equal sketches with one of their common columns. Its key is ``CAUSE/SCOPE/DIGEST``. The
    scope is what an approval of definitions for later runs covers: the definitions if both sides share them, or else the pair.
    """

    def __init__(self, runs: NodeRunTable) -> None:
        self._runs = runs
        self._table = runs.sketches
        self._answered_versions: dict[tuple[str, str], str] = {}  # by dataset and plan; it only saves time

    def get_answered_version(self, offer: Offer) -> str:
        """Return the version of the data on which an offer's plan was last answered; empty if none is known."""
        return self._answered_versions.get((offer.data, offer.digest), "")

    def compare(self, offer: Offer, policy: Policy, sketches: RunSketches) -> tuple[Concern, ...]:
        """Store the sketches of a reviewed run, and return a concern for each cause of new differences."""
        self._table.keep_reviewed(offer.run, sketches)
        requests = self._identify_requests(offer.run, self._list_queries(offer.run), sketches)
        if policy.profile == "trusted" or any(map(self._table.is_settled, requests)):
            return ()

        under_way = self._collect_under_way(offer.run, requests)
        list_earlier = cache(lambda people: [*self._table.list_released(people), *under_way[people]])

        reach = find_min_people(policy, is_model=True)
        requested = _collect_columns(sketches.sketches)
        # The run and column of each key, by its cause and by whether it involves a model.
        found: defaultdict[tuple[Cause, bool], dict[str, tuple[str, str]]] = defaultdict(dict)
        for sketch in sketches.sketches:
            sizes = range(max(0, sketch.people - reach + 1), sketch.people + reach)
            nearby = (earlier for people in sizes for earlier in list_earlier(people))

            # A model may have run without the owner's approval, so it vouches for no query.
            same_size = (earlier.sketch for earlier in list_earlier(sketch.people))
            answered = _collect_columns(earlier for earlier in same_size if not earlier.is_model)
            candidates = _drop_repeated_pairs(nearby, answered[sketch.kind, sketch.checksums], requested)

            for cause, key, run, column in _list_differences(offer.data, sketch, candidates, policy):
                if not self._table.is_settled(key):
                    found[cause, involves_model(key)][key] = run, column

        groups = [group for group in product(CAUSES, (False, True)) if group in found]
        return tuple(
            _make_concern(cause, found[cause, is_model], find_min_people(policy, is_model=is_model))
            for cause, is_model in groups
        )

    def has_unseen(self, offer: Offer, policy: Policy) -> bool:
        """Return whether a run's review has a difference that the owner must see before it goes on, and has not seen."""
        review = self._runs.review(offer.run)
        if review is None or not review.concerns:
            return False

        # An approval of definitions for later runs covers the differences that were shown, in every column.
        approvals = [approval for approval in self._runs.definitions.list_standing() if approval.data == offer.data]
        standing = {key.rpartition("/")[0] for approval in approvals for key in approval.concerns}

        for key in set(review.differences) - set(review.accepted):
            if involves_model(key) and not policy.hold_retraining:
                continue

            cause, scope, _ = key.split("/")
            if needs_owner(policy, cause) and f"definitions/{scope}" not in standing:
                return True
        return False

    def release(self, offer: Offer) -> None:
        """Keep a run's sketches, and the differences that its owner has accepted."""
        sketches = self._table.get_reviewed(offer.run)
        review = self._runs.review(offer.run)
        if sketches is not None and review is not None:
            self.add(offer.run, offer.data, self._list_queries(offer.run), sketches)
            self._table.settle(review.accepted)
            self._table.forget(offer.run)
            self._answered_versions[offer.data, offer.digest] = str(review.version or "")

    def add(self, run: str, data: str, queries: Sequence[Answered], sketches: RunSketches) -> None:
        """Enter the sketches of a run that has released sums."""
        self._table.add_released(run, data, sketches.sketches)
        self._table.settle([f"run/{run}", *self._identify_requests(run, queries, sketches)])

    def has(self, run: str) -> bool:
        """Return whether a run's sketches were entered."""
        return self._table.is_settled(f"run/{run}")

    def is_sketched(self, run: str) -> bool:
        """Return whether a run's review has made sketches that are yet to be entered."""
        return self._table.get_reviewed(run) is not None

    def _collect_under_way(self, run: str, requests: Sequence[str]) -> defaultdict[int, list[EarlierSketch]]:
        """Return, by size, the sketches of other requests that may release sums at any moment."""
        by_size: defaultdict[int, list[EarlierSketch]] = defaultdict(list)
        for other in self._runs.all(("accepted", "started")):
            sketches = self._table.get_reviewed(other.run)
            if other.run == run or sketches is None:
                continue
            if self._identify_requests(other.run, self._list_queries(other.run), sketches) == requests:
                continue

            data = self._runs.offer(other.run).data
            for sketch in sketches.sketches:
                by_size[sketch.people].append(EarlierSketch(other.run, data, sketch))
        return by_size

    def _list_queries(self, run: str) -> list[Answered]:
        described = self._runs.described(run)
        return [] if described is None else describe_queries(described.summary, self._runs.offer(run))

    def _identify_requests(self, run: str, queries: Sequence[Answered], sketches: RunSketches) -> list[str]:
        """Return the keys of a run's request on the same table, and on the same values. Either marks an identical repeat."""
        # Equal rows are not enough: an answer that was rounded beside another one would be exact when asked alone.
        questions = {(query.question, query.definitions.digest if query.definitions else "") for query in queries}

        described = self._runs.described(run)
        if described is not None and not described.summary.only_queries:
            questions.add((described.summary.digest, ""))
        return [f"request/{make_digest(sorted(questions), rows)}" for rows in (sketches.table, sketches.content)]


def _collect_columns(sketches: Iterable[RowSketch]) -> _ColumnsByRows:
    columns: _ColumnsByRows = defaultdict(set)
    for sketch in sketches:
        columns[sketch.kind, sketch.checksums].update(sketch.columns)
    return columns


def _drop_repeated_pairs(
    candidates: Iterable[EarlierSketch], answered: set[str], requested: _ColumnsByRows
) -> Iterator[EarlierSketch]:
    """Yield the earlier sketches without the columns in which they and a new sketch only repeat an approved pair.

    The new run must have both sets of rows again, because an answer that was rounded beside another is exact when asked alone.

    Args:
        candidates: the earlier sketches.
        answered: the columns that approved runs have summed over exactly the rows of the new sketch.
        requested: the columns of all sketches of the new run.
    """
    for run, data, earlier in candidates:
        repeated = answered & requested[earlier.kind, earlier.checksums]
        remaining = tuple(column for column in earlier.columns if column not in repeated)
        yield EarlierSketch(run, data, replace(earlier, columns=remaining))


def _list_differences(
    data: str, sketch: RowSketch, candidates: Iterable[EarlierSketch], policy: Policy
) -> Iterator[tuple[Cause, str, str, str]]:
    """Yield the cause, key, earlier run and column of each difference of a sketch of the dataset ``data``."""
    columns = set(sketch.columns)
    for run, earlier_data, earlier in candidates:
        is_model = sketch.is_model or earlier.is_model
        min_rows = find_min_people(policy, is_model=is_model)
        if abs(sketch.people - earlier.people) >= min_rows:
            continue

        common = columns.intersection(earlier.columns)

        # Unrelated tables can agree by chance in a few people, or in the counts of a flag.
        is_other_table = earlier_data != data and earlier.table != sketch.table
        if not common or (is_other_table and (sketch.people < 2 * min_rows or sketch.kind == "content")):
            continue

        cause = find_cause(sketch, earlier, min_rows)
        if cause is not None:
            pair = make_digest(sorted((sketch.checksums, earlier.checksums)))
            scope = sketch.study if cause == "definitions" and sketch.study == earlier.study else pair
            mark = _MODEL_MARK if is_model else ""
            for column in common:
                yield cause, f"{cause}/{scope}/{mark}{make_digest(pair, column)}", run, column


def _make_concern(cause: Cause, differences: dict[str, tuple[str, str]], min_rows: int) -> Concern:
    runs = join_names(sorted({run for run, _ in differences.values()}))
    columns = join_names(sorted({column for _, column in differences.values()}))
    text = f"the {columns} of fewer than {min_rows} of your people, because {CAUSES[cause]} (compared with run {runs})"
    return Concern(" ".join(sorted(differences)), text)
