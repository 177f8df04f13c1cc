"""The coordinator's handler for a driver's call ``query``, which runs an analytics query that the plan declares.

Two answers that cover nearly the same people would reveal the others by subtraction. The coordinator therefore keeps the
*footprints* of its exact answers, which identify the rows behind each sum, and every later answer is checked against them; see
:mod:`hansa.analytics.disclosure.near_sums`.
"""

from __future__ import annotations

from hansa.aggregation.statistics.exact_sum import make_summation
from hansa.analytics.disclosure.near_sums import add_to_path
from hansa.analytics.query import Answer
from hansa.core.patterns.nested_party import NestedParty
from hansa.driver.coordinator import Coordinator
from hansa.driver.messages import pack_memory
from hansa.errors import ConfigError, nearest


async def query(coordinator: Coordinator, name: str) -> Answer:
    """Return the answer to a declared query, and ask the parties for it if this is the first time."""
    limits = coordinator.limits
    if name not in limits.analyses:
        raise ConfigError(
            f"the plan declares no query {name!r} in [protocol.queries]; {nearest(name, limits.analyses)}"
        )

    if name not in coordinator.state.answers:
        analysis = limits.analyses[name]
        summation = make_summation(limits.aggregation, analysis.terms())

        # A query counts its rounds from 1. On the wire, they are shifted into the range that is reserved for this query.
        wire_rounds = limits.query_numbers[name]
        me = NestedParty(coordinator.me, offset=wire_rounds.start - 1)

        # An empty list of footprints means that other queries may follow, and None that the plan has no others.
        state = coordinator.state
        earlier_footprints = state.footprints
        has_other_queries = len(limits.analyses) > 1
        to_compare = earlier_footprints if has_other_queries else None
        answer, new_footprints = await analysis.run_server(summation, me, earlier=to_compare)

        # The state stores the footprints in one field with the aggregation's memory and the round's notes, which stay as they are.
        footprints = earlier_footprints + add_to_path(name, new_footprints)
        memory = pack_memory(state.stage_memory, footprints, coordinator.state.notes)
        coordinator.update(answers={**state.answers, name: answer}, memory=memory)

    return coordinator.state.answers[name]
