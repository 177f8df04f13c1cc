"""What a party derives from a question before it reads any of its rows.

That is the same for all parties, and for a small party it takes as long as its sums. The parties of a simulation receive
one and the same question object, so they share the result. Everything that depends on a party's rows or policy is computed
by that party alone, in :mod:`hansa.analytics.rounds.party`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple, final

from hansa.aggregation.statistics.exact_sum import ExactSum
from hansa.analytics.disclosure.output_checks import PublicState
from hansa.analytics.rounds.exchange import make_sum
from hansa.analytics.rounds.messages import Question
from hansa.analytics.rounds.setup import QuerySetup, RoundSetup
from hansa.analytics.vectors import Shapes, count_elements
from hansa.core.protocol import Aggregation
from hansa.errors import MessageRefused


class PreparedQuestion(NamedTuple):
    """A question of a plain query: its round, the shapes of the sums that it asks for, and their summation."""

    round: RoundSetup
    shapes: Shapes
    summation: ExactSum


@final
class QuestionReader:
    """Prepares the questions of one run, and remembers the latest.

    Args:
        make_setup: returns the setup of the run's query.
        aggregation: the plan's aggregation.
    """

    def __init__(self, make_setup: Callable[[], QuerySetup], aggregation: Aggregation[Any, Any]) -> None:
        self._make_setup = make_setup
        self._aggregation = aggregation
        self._latest: tuple[Question, PreparedQuestion] | None = None

    @cached_property
    def setup(self) -> QuerySetup:
        """The setup of the run's query."""
        return self._make_setup()

    def prepare(self, question: Question) -> PreparedQuestion:
        """Return what a party needs to answer a question of a plain query.

        Raises:
            MessageRefused: the question asks for sums that this query may not send.
        """
        if self._latest is not None:
            latest_question, latest_prepared = self._latest
            if question is latest_question:
                return latest_prepared

        state = PublicState.from_tensors(question.state)
        setup = self.setup.narrow(state.left_out)
        if (state.spelling_rules is not None or state.asks_for_coding) and setup.has_noise:
            raise MessageRefused("the server asks how categories are spelled, which no noise covers")
        if state.requested and not setup.pools_tallies:
            raise MessageRefused("the server asks for tallies, which only a secure sum without noise may carry")

        shapes = setup.list_shapes(state, question.parties)
        size = count_elements(shapes)
        summation = make_sum(self._aggregation, question, size, setup.choose_range(state), has_noise=setup.has_noise)
        prepared = PreparedQuestion(RoundSetup(setup, state, question.parties), shapes, summation)
        self._latest = (question, prepared)
        return prepared
