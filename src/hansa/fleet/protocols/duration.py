"""How long a fleet's run takes with a number of daily users, and whether the servers' time limits allow that."""

from __future__ import annotations

import math
from typing import Final

from hansa.core.protocol import Protocol
from hansa.fleet.protocols.settings import FleetProtocol
from hansa.plan.fleet_services import DESCRIBE_ROUNDS

_DAY: Final = 86_400.0
MAX_RUN_DAYS: Final = 7
"""The default of ``[limits] max_run_time`` at a hub and at a node, such as the helper."""


def estimate_days(protocol: FleetProtocol, daily_users: int) -> float:
    """Return a run's duration if that many devices, none of which must rest, report evenly over each day.

    A round ends with the cohort, or with the minimum batch once its deadline has passed.
    """
    full = protocol.cohort / daily_users
    sufficient = max(protocol.min_reports / daily_users, protocol.deadline / _DAY)
    return protocol.most_rounds * min(full, sufficient)


def describe_devices(protocol: FleetProtocol) -> str:
    """Return how many devices a run needs, and how the separation changes that."""
    needed = f"the run needs at least {protocol.min_devices:,} different devices"
    if protocol.turns > 1:
        if protocol.recommended_devices > protocol.min_devices:
            needed += f", and about {protocol.recommended_devices:,} to be safe"
        outcome = "stalls" if protocol.waits_for_quorum else "fails"
        return (
            f"{needed}; with fewer it {outcome}, unless you lower cohort or min_separation (now {protocol.separation})"
        )

    if protocol.differential_privacy and protocol.most_rounds > 1:
        return f"{needed}; with several times as many, raise min_separation, which needs less noise for the same ε"
    return needed


def describe_time_limit(protocol: FleetProtocol) -> str:
    """Return how many daily users finish a run before the default time limit ends it."""
    needed = math.ceil(protocol.most_rounds * protocol.min_reports / MAX_RUN_DAYS)
    reports = "one report" if needed == 1 else f"{needed:,} reports"
    return (
        f"by default, the hub and the helper end a run after {MAX_RUN_DAYS} days ([limits] max_run_time); to finish by"
        f" then, this plan needs at least {reports} a day"
    )


def describe_rounds(protocol: Protocol, daily_users: int | None) -> list[str]:
    """Return the lines of ``hansa explain`` on when a fleet's rounds end, and how long they take together."""
    assert isinstance(protocol, FleetProtocol)
    outcome = "it stays open" if protocol.waits_for_quorum else "the run fails"
    ending = f"it ends with {protocol.cohort} reports, or after {protocol.deadline:g} s with {protocol.min_reports}"
    lines = [f"{ending}; with fewer {outcome}", describe_devices(protocol)]
    if daily_users is None:
        return [*lines, f"{describe_time_limit(protocol)}; --daily-users N estimates the duration"]

    days = estimate_days(protocol, daily_users)
    duration = f"{days:,.1f} days" if days >= 1 else f"{24 * days:.2g} hours"
    lines.append(
        f"with {daily_users:,} daily users the run takes about {duration}, and longer if some of them rest or decline"
    )

    if daily_users < protocol.min_devices:
        lines.append(f"if they are the same {daily_users:,} users every day, the run cannot finish")

    per_deadline = daily_users * protocol.deadline / _DAY
    if not protocol.waits_for_quorum and per_deadline < protocol.min_reports:
        lines.append(f'warning: they bring {per_deadline:.3g} reports per deadline; remove missed_quorum = "stop"')

    if days <= MAX_RUN_DAYS:
        return [*lines, f"that is within the {MAX_RUN_DAYS} days of the default [limits] max_run_time"]

    limits = f"by default, the hub and the helper end a run after {MAX_RUN_DAYS} days, and a gateway after 90"
    remedy = f'set [limits] max_run_time = "{math.ceil(2 * days)}d" on each machine that allows less'
    return [*lines, f"warning: {limits}; {remedy}"]


DESCRIBE_ROUNDS.provide(describe_rounds)
