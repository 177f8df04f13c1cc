"""The checks of an analytics query against those that the node has answered before."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from hansa.deployment.machine.policy import floors
from hansa.deployment.machine.policy.refusal import refuse
from hansa.deployment.machine.policy.table import ANY, Policy
from hansa.deployment.wire.plan_summary import Answered, PlanSummary


def check_question(
    policy: Policy,
    plan: PlanSummary,
    data: str,
    run: str,
    parties: Collection[str],
    answered: Sequence[tuple[str, Answered]],
    *,
    target: str = "",
) -> None:
    """Check an analytics query against the query limit, and against differencing attacks.

    Answers over different sets of parties can be added and subtracted to isolate a group of parties that belong to
    exactly the same sets. Every such group must therefore have at least ``min_parties`` members. Queries that share a
    column count as the same query, since a histogram with different bin edges reveals the same data. If an answer may
    omit dropouts, or this party does not know all participants, the sets are unknown and the query is answered once.

    Args:
        policy: the party's policy.
        plan: the plan's summary.
        data: the name of the requested dataset.
        run: the run ID.
        parties: the queried parties.
        answered: earlier queries on the dataset, each with its run ID; may include earlier attempts at this run.
        target: the dataset's target column, which a query may also call ``target``.

    Raises:
        PolicyRefused: the query is not allowed; the message cites the policy line.
    """
    if not plan.question:
        return

    max_queries = policy.max_queries.get(data, policy.max_queries.get(ANY))
    other_runs = {query_run for query_run, _ in answered} - {run}
    if max_queries is not None and len(other_runs) >= max_queries:
        refuse(policy, "max_queries", f"= {max_queries} allows no more queries on this dataset")

    if policy.min_parties < 2:  # A single party's result may be revealed, so there is nothing to protect.
        return

    _check_repeat(policy, plan, run, parties, answered)
    overlapping = [query.parties for _, query in answered if query.overlaps(plan, target)]
    if overlapping:
        _check_differencing(policy, [parties, *overlapping])


def _check_repeat(
    policy: Policy, plan: PlanSummary, run: str, parties: Collection[str], answered: Sequence[tuple[str, Answered]]
) -> None:
    """Refuse to answer a query again unless the parties behind every answer, including the new one, are known."""
    repeats = []
    for query_run, query in answered:
        # Retrying this run with the same parties reveals the same sums, so it is not a repeat.
        is_retry = query_run == run and set(query.parties) == set(parties)
        if query.question == plan.question and not is_retry:
            repeats.append(query)
    if not repeats:
        return

    tolerates_dropouts = plan.terms.quorum < 1
    are_earlier_parties_known = all(query.whole for query in repeats)
    if tolerates_dropouts or not are_earlier_parties_known:
        refuse(
            policy,
            "min_parties",
            f"= {policy.min_parties} does not allow repeating this query, because the parties in each answer are not all "
            "known; only a query first run with quorum = 1 and secure_sum can be repeated",
        )


def _check_differencing(policy: Policy, party_sets: Sequence[Collection[str]]) -> None:
    """Refuse a query if the answers over these sets of parties would isolate fewer than ``min_parties`` of them."""
    min_parties = policy.min_parties
    group_size = floors.min_isolated_group(party_sets)
    if group_size < min_parties:
        refuse(
            policy,
            "min_parties",
            f"= {min_parties} does not allow repeating this query: different parties answered a query on the same "
            f"columns, and differencing the answers would reveal the sum over {group_size} of them; query the "
            "same parties",
        )
