"""A driver's call ``query``."""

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
        numbers = limits.query_numbers[name]
        summation = make_summation(limits.aggregation, analysis.terms())
        me = NestedParty(coordinator.me, offset=numbers.start - 1)

        state = coordinator.state
        earlier = state.footprints
        has_siblings = len(limits.analyses) > 1
        answer, footprints = await analysis.run_server(summation, me, earlier=earlier if has_siblings else None)

        memory = pack_memory(state.stage_memory, earlier + add_to_path(name, footprints), coordinator.state.notes)
        coordinator.update(answers={**state.answers, name: answer}, memory=memory)

    return coordinator.state.answers[name]
