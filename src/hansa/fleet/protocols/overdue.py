"""The message that explains to the submitter why a round lacks reports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from hansa.core.plurals import format_count
from hansa.device.failures import DECLINE_CODES
from hansa.fleet.intake.counters import CHECK_IN, CHECK_IN_OUTCOMES, DECLINED, REJECTION_CAUSES, REPORT
from hansa.fleet.protocols.messages import RoundStatus
from hansa.fleet.protocols.settings import FleetProtocol


def describe_overdue_round(
    protocol: FleetProtocol, round: int, statuses: Sequence[RoundStatus], silent_gateways: Sequence[str]
) -> str:
    """Return a round's reports so far, and what keeps devices from sending more; empty if it has enough.

    Only counters with known names are read, so that a gateway cannot write into the owner's terminal.
    """
    n_reports = sum(status.count for status in statuses)
    if n_reports >= protocol.min_reports:
        return ""

    silence = f"no answer from {', '.join(silent_gateways)}"
    if not statuses:
        return f"round {round} is past its deadline; {silence}"

    events = Counter[str]()
    for status in statuses:
        events.update(status.counters)

    clauses = [f"round {round} has {n_reports:,} of {protocol.min_reports:,} reports, and stays open"]
    clauses += list_declines(events)
    clauses += _list_check_in_problems(protocol, round, events)
    for cause in REJECTION_CAUSES:
        if n_rejected := events[REPORT + cause]:
            clauses.append(f"{format_count(n_rejected, 'upload')} failed: {cause}")
    if silent_gateways:
        clauses.append(silence)
    return "; ".join(clauses)


def list_declines(counters: Mapping[str, float]) -> list[str]:
    """Return a clause for each reason for which devices have declined a round's task."""
    clauses = []
    for code in DECLINE_CODES:
        if n_declined := counters.get(DECLINED + code):
            clauses.append(f"{format_count(int(n_declined), 'device')} refused it: {code}")
    return clauses


def _list_check_in_problems(protocol: FleetProtocol, round: int, events: Counter[str]) -> list[str]:
    """Return the clauses on check-ins that got no task. A device checks in repeatedly, so they do not count devices."""
    if not any(events[CHECK_IN + outcome] for outcome in CHECK_IN_OUTCOMES):
        return [f"no device of the population {protocol.population!r} has checked in"]

    resting = "came from resting devices, which have already reported or refused"
    if round > 1 and protocol.separation > 1:
        resting += (
            f" (with min_separation = {protocol.separation}, the run needs about {protocol.recommended_devices:,}"
            " devices; if the app has fewer, submit the plan again with a lower value)"
        )
    explanations = {
        "invalid_token": "had an invalid token",
        "malformed": "had a malformed body",
        "unfit": "came from unfit apps, whose SDK is too old or whose interface differs from the model's",
        "resting": resting,
    }

    clauses = []
    for outcome, explanation in explanations.items():
        if n_check_ins := events[CHECK_IN + outcome]:
            clauses.append(f"{format_count(n_check_ins, 'check-in')} {explanation}")
    return clauses
