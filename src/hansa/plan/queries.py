"""The analytics queries of a plan: that of an analysis, or those that a driver may run.

Each query of a driver must meet the same conditions as if it were submitted alone. It is therefore represented by the plan
that would ask only this query, to which the usual checks of a policy and of the data apply.
"""

from __future__ import annotations

from hansa.core.protocol import get_protocol_facts
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.study import Definition
from hansa.core.study.definitions import parse_criterion
from hansa.plan.plan import Plan


def list_driver_queries(plan: Plan) -> list[Plan]:
    """Return a stand-alone plan for each query that the plan's driver may run, in the order of their declaration."""
    analyses = plan.protocol.list_analyses(plan.aggregation)
    return [
        Plan(
            analysis,
            aggregation=aggregation,
            seed=plan.seed,
            codebook=plan.codebook,
            cohort=plan.cohort,
            variables=plan.variables,
            target=plan.target,
            optional_columns=plan.optional_columns,
            is_resolved=True,
        )
        for analysis, aggregation in analyses
    ]


def list_query_criteria(plan: Plan) -> tuple[Definition, ...]:
    """Return each distinct ``where`` of the queries that a plan or its driver may run, sorted by their text."""
    protocols = [plan.protocol, *(analysis for analysis, _ in plan.protocol.list_analyses(plan.aggregation))]
    queries = [query for protocol in protocols for query in get_protocol_facts(protocol).analysis.list_subqueries()]
    criteria = {get_query_facts(query).criterion for query in queries}
    return tuple(parse_criterion(text) for text in sorted(filter(None, criteria)))


def has_queries(plan: Plan) -> bool:
    """Return whether the parties answer any query."""
    return plan.protocol.question is not None or bool(plan.protocol.list_analyses(plan.aggregation))


def trains_and_queries(plan: Plan) -> bool:
    """Return whether the parties train a model and answer a driver's queries, and so read their data in two forms."""
    return "learner" in plan.protocol.uses and bool(plan.protocol.list_analyses(plan.aggregation))


def only_queries(plan: Plan) -> bool:
    """Return whether the parties answer queries and train no model."""
    return has_queries(plan) and not trains_and_queries(plan)
