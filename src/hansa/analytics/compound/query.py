"""The interface of compound queries, which compute no sums themselves but combine the answers of other queries.

A compound query runs as if by::

    while new_parts := the entries of query.list_parts(outcomes) that have no outcome yet:
        for name, inputs in new_parts.items():
            outcomes[name] = the answer of query.make_part(name, inputs), or its failure
    answer = query.combine(outcomes)

Parts that do not wait for each other share their exchanges, so five folds take as many rounds as one. Each part is checked
and suppressed like a query that was submitted alone, and may be compound itself.

The parties build every part themselves, from the approved query and the part's name and inputs. The server therefore
cannot ask for another query than the plan describes.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, NoReturn, TypeAlias, final

from hansa.analytics.fit import NoEstimate
from hansa.analytics.query import Answer, Query, State, Sums
from hansa.analytics.table import Table
from hansa.core.disclosure import DisclosureError
from hansa.core.study import Definition
from hansa.core.tensor import Array
from hansa.errors import RunError

Inputs: TypeAlias = Any
"""The public values that a part needs from earlier answers, such as a group's label or a :class:`~hansa.analytics.fit.Fit`.
All parties see them. They travel as MessagePack, so :meth:`CompoundQuery.make_part` gets plain lists and dicts, which it checks
with ``msgspec.convert``."""


@final
@dataclass(frozen=True)
class Part:
    """One query of a compound query, and the view of a party's table that it gets.

    Args:
        query: the query.
        columns: further columns of numbers, such as a model's predictions, with NaN for a missing value. Each function
            gets the table with the columns before it, and must compute a row's value from that row alone.
        rows: returns the mask of the rows that the query sees; None for all.
        weights: the name of a column that multiplies the sample weights; None for none.
        rows_label: names ``rows`` in the accounting and in errors, like a criterion of the cohort.
        definitions: the expressions among ``columns``, whose labels the sites check like those of a plan's variables.
    """

    query: Query
    columns: Mapping[str, Callable[[Table], Array]] = field(default_factory=dict)
    rows: Callable[[Table], Array] | None = None
    weights: str | None = None
    rows_label: str = "selected rows"
    definitions: Sequence[Definition] = field(default=(), kw_only=True)


@final
@dataclass(frozen=True)
class Outcomes:
    """What the server knows of a compound query's finished parts.

    Args:
        sites: the names of the parties, which are the values of the column :data:`~hansa.analytics.table.SITE`.
        answers: the answers, by the name of the part.
        failures: the errors of the parts that have no answer, because of the data or of a site's policy.
        checks_outputs: whether the parts' sums pass the output checker.
    """

    sites: Sequence[str]
    answers: Mapping[str, Answer] = field(default_factory=dict)
    failures: Mapping[str, RunError] = field(default_factory=dict)
    checks_outputs: bool = field(default=False, kw_only=True)

    def __contains__(self, name: str) -> bool:
        """Return whether a part has finished, with an answer or without."""
        return name in self.answers or name in self.failures

    def __getitem__(self, name: str) -> Answer:
        """Return a part's answer.

        Raises:
            RunError: the part has failed. Unless the compound query catches this, it fails with the same error.
        """
        if name in self.failures:
            raise self.failures[name]
        return self.answers[name]

    def may_be_withheld(self, name: str) -> bool:
        """Return whether a part has failed, and a disclosure rule may be the cause. No estimate may then do without it."""
        error = self.failures.get(name)
        if error is None or isinstance(error, NoEstimate):
            return False
        return self.checks_outputs or isinstance(error, DisclosureError)

    def collect(self, names: Sequence[str]) -> dict[str, Answer]:
        """Return the answers of these parts. That of a failed one is empty, of the kind ``withheld``, and gives the reason.

        Raises:
            RunError: all of them have failed. It is the error of the first, with any other causes.
        """
        if all(name in self.failures for name in names):
            raise self.summarize_failures(names)

        answers = {}
        for name in names:
            if name in self.failures:
                answers[name] = Answer.of([], {}, kind="withheld", remarks=[_to_sentence(self.failures[name])])
            else:
                answers[name] = self.answers[name]
        return answers

    def summarize_failures(self, names: Sequence[str]) -> RunError:
        """Return the error of the first of these failed parts. A refusal names the other refusals too, to save a submission."""
        first = self.failures[names[0]]
        refusals = {
            name: self.failures[name].what for name in names if isinstance(self.failures[name], DisclosureError)
        }
        if not isinstance(first, DisclosureError) or len(set(refusals.values())) == 1:
            return first

        causes = "; ".join(f"for {name}: {cause}" for name, cause in refusals.items())
        return DisclosureError(causes, round=first.round, remedy=first.remedy)

    def describe_failures(self, names: Sequence[str]) -> list[str]:
        """Return a remark on each of these parts that has failed."""
        return [f"There is no answer for {name}: {self.failures[name]}." for name in names if name in self.failures]


def _to_sentence(error: RunError) -> str:
    text = str(error)
    return f"{text[:1].upper()}{text[1:]}."


class CompoundQuery(Query):
    """Base class of queries that combine the answers of other queries.

    Attributes:
        has_independent_parts: whether the query is of use if a policy withholds its parts with output per site. If not,
            such a node refuses it when it is offered.
    """

    has_independent_parts: ClassVar[bool] = False
    supports_weights: ClassVar[bool] = True  # Each part is checked for itself.

    @abstractmethod
    def list_stages(self) -> Sequence[Sequence[Query]]:
        """Return an example of each kind of part, grouped into the stages that run one after another.

        They bound the number of rounds, and tell a node what the query may do before it runs.
        """

    @abstractmethod
    def check(self, table: Table) -> None:
        """Read every column that some part will read. ``table`` has no rows.

        Raises:
            DataError: a column is absent or has the wrong type.
        """

    @abstractmethod
    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        """Return the parts that can run by now, with their inputs. Those that have already started are ignored.

        The server calls this at the start, and whenever a part has finished.

        Raises:
            RunError: the query has no answer on this data.
        """

    @abstractmethod
    def make_part(self, name: str, inputs: Inputs) -> Part:
        """Return one of the parts. A party calls this with a name and inputs from the server, which it must not trust."""

    @abstractmethod
    def combine(self, outcomes: Outcomes) -> Answer:
        """Return the answer, once every part has finished.

        Raises:
            RunError: the query has no answer on this data.
        """

    @property
    def rounds(self) -> int:
        return sum(max(query.resolve().rounds for query in stage) for stage in self.list_stages() if stage)

    @property
    def exposes_rows(self) -> bool:
        return any(query.resolve().exposes_rows for stage in self.list_stages() for query in stage)

    # Only the parts have a state and sums.

    def first(self) -> State:
        self._reject_sums()

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        self._reject_sums()

    def sums(self, table: Table, state: State) -> Sums:
        self._reject_sums()

    def next(self, state: State, total: Sums) -> State | Answer:
        self._reject_sums()

    def _reject_sums(self) -> NoReturn:
        raise TypeError(
            f"{type(self).__name__} is a compound query, which has no sums of its own; run it with Analysis"
        )
