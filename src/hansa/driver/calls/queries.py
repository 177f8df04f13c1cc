"""A driver's call ``query``."""

from __future__ import annotations

from hansa.aggregation.statistics.exact_sum import make_summation
from hansa.analytics.query import Answer
from hansa.driver.coordinator import Coordinator
from hansa.driver.nested_party import NestedParty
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
        role = analysis.roles(limits.learner, make_summation(limits.aggregation, analysis.terms()))["server"]
        numbers = limits.query_numbers[name, not coordinator.me.may_have_peers_before_0_5]
        answer = await role.program(NestedParty(coordinator.me, offset=numbers.start - 1))
        coordinator.update(answers={**coordinator.state.answers, name: answer})

    return coordinator.state.answers[name]
