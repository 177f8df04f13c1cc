"""Freezing: while a gap in the ledger is open, a node refuses the runs whose limits it can no longer enforce.

What is frozen follows from the open gaps and today's policy. A limit that is set after the accident is therefore frozen
too, and a dataset without limits never is.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from hansa.deployment.guard.policy import ANY, Policy
from hansa.deployment.guard.policy.query_checks import is_exact
from hansa.deployment.guard.policy.table import is_listed
from hansa.deployment.store.tables.ledger_gaps import Gap, GapCause
from hansa.deployment.store.tables.served_rows import WINDOW_SECONDS
from hansa.deployment.wire.charges import describe_queries
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.deployment.wire.reasons import DatasetFrozen
from hansa.errors import PolicyRefused

_CAUSES: Final[dict[GapCause, str]] = {
    "restored": "the home was restored from a backup",
    "lost": "the database was lost, and the audit log cannot replace it",
    "rolled-back": "the home was set back to an older copy",
    "unknown-run": "the hub lists a run that the node does not know",
}
_REFUSED_RUNS: Final = {
    "max_epsilon": "all runs",
    "max_queries": "queries",
    "min_parties": "exact queries",
    "max_rows_per_day": "predictions",
}
"""What each frozen setting refuses."""


def list_frozen_settings(policy: Policy, data: str, gaps: Sequence[Gap], now: float) -> tuple[str, ...]:
    """Return the settings of the policy that the node cannot enforce on a dataset.

    Args:
        policy: the node's policy.
        data: the dataset's name.
        gaps: the gaps that are open for it.
        now: POSIX seconds.
    """
    if not gaps:
        return ()

    frozen = []
    if policy.limit_of(data) is not None:
        frozen.append("max_epsilon")
    if data in policy.max_queries or ANY in policy.max_queries:
        frozen.append("max_queries")

    # Without `peers` the guard against differencing already believes the hub about who the other parties are. The hub's
    # list of missed queries is then as good as the node's own, and the owner need not be asked.
    if _guards_against_differencing(policy, data) and policy.peers:
        frozen.append("min_parties")

    # Rows that were served before the accident leave the sliding window by themselves.
    is_recent = any(now - gap.time < WINDOW_SECONDS for gap in gaps)
    if is_recent and (data in policy.max_rows_per_day or ANY in policy.max_rows_per_day):
        frozen.append("max_rows_per_day")

    return tuple(frozen)


def _guards_against_differencing(policy: Policy, data: str) -> bool:
    """Return whether someone may query a dataset under a ``min_parties`` above 1."""
    return any(
        variant.min_parties > 1 and is_listed(data, variant.data) and is_listed("analysis", variant.protocols)
        for variant in policy.variants
    )


def require_not_frozen(policy: Policy, frozen: Sequence[str], offer: Offer, plan: PlanSummary) -> None:
    """Refuse a run that one of the ``frozen`` settings limits, under the ``policy`` that applies to the run.

    Raises:
        PolicyRefused: it does.
    """
    queries = describe_queries(plan, offer)
    limits_run = {
        "max_epsilon": True,
        "max_queries": bool(queries),
        "min_parties": policy.min_parties > 1 and any(is_exact(policy, query) for query in queries),
        "max_rows_per_day": plan.terms.rows_a_day is not None,
    }
    for setting in frozen:
        if limits_run[setting]:
            raise PolicyRefused.from_code(DatasetFrozen(offer.data, setting))


def describe_gaps(gaps: Sequence[Gap]) -> str:
    """Say why runs may be missing from the ledger, by the oldest of some open gaps.

    >>> describe_gaps([Gap("1", "", "restored", 0.0)])
    'the ledger may lack runs, because the home was restored from a backup (found 1970-01-01 00:00 UTC)'
    """
    found = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(gaps[0].time))
    return f"the ledger may lack runs, because {_CAUSES[gaps[0].cause]} (found {found})"


def describe_frozen(frozen: Sequence[str]) -> str:
    """Say which runs some frozen settings refuse.

    >>> describe_frozen(["max_queries", "max_rows_per_day"])
    'the node refuses queries (max_queries) and predictions (max_rows_per_day)'
    """
    return "the node refuses " + " and ".join(f"{_REFUSED_RUNS[setting]} ({setting})" for setting in frozen)
