"""A run's state in words, such as whom it is waiting for and why, derived from its :class:`~hansa.deployment.wire.api.RunView`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from hansa.deployment.wire.api import Participant, RunView
from hansa.deployment.wire.events import join_names
from hansa.deployment.wire.reasons import (
    Awaited,
    Busy,
    CalledUp,
    DataMismatch,
    Left,
    LoadingData,
    OnStandby,
    ResultAwaitsRelease,
    ResultWithheld,
    format_aside,
    format_obstacles,
    omit_locations,
    split_refusal,
)
from hansa.deployment.wire.releases import Hold

Reason = Literal["approval", "offline", "busy", "loading", "checking", "queued", "release"]

_TEXTS: Final[dict[Reason, tuple[str, str]]] = {  # singular and plural
    "approval": ("approval by the owner of {}", "approval by the owners of {}"),
    "offline": ("{}, which is offline", "{}, which are offline"),
    "busy": ("{}, which is busy with another run", "{}, which are busy with other runs"),
    "loading": ("{}, which is loading its data", "{}, which are loading their data"),
    "checking": ("{}, which is checking the plan", "{}, which are checking the plan"),
    "release": ("release by the owner of {}", "release by the owners of {}"),
}


class Wait(NamedTuple):
    """One reason for which a run is waiting, and the nodes to which it applies (none for "queued")."""

    reason: Reason
    nodes: tuple[str, ...] = ()

    def __str__(self) -> str:
        if self.reason == "queued":
            return "a free run slot at the hub"

        singular, plural = _TEXTS[self.reason]
        template = plural if len(self.nodes) > 1 else singular
        return template.format(join_names(self.nodes))


def describe_state(view: RunView, *, verbose: bool = True) -> str:
    """Return what follows a run's status in ``hansa runs``, the console and the report.

    That is why the run ended, or else what it waits for and which nodes have left it. Unless ``verbose``, a cause omits
    the reasons of the sites that refused the run.
    """
    if not view.cause:
        departures = {seat.host: f"{seat.host} {seat.reason}" for seat in view.participants if has_left(seat)}
        return "; ".join(filter(None, [describe_wait(view), *departures.values()]))

    summary, obstacles = separate_obstacles(view, view.cause)
    if obstacles and not verbose:
        return summary

    party = name_party(view, view.party)
    is_named = re.search(rf"(?<![\w-]){re.escape(party)}(?![\w-])", view.cause)
    return f"{party}: {view.cause}" if party and not is_named else view.cause


def describe_answer(view: RunView, participant: Participant) -> str:
    """Return how an invited party has answered the run's latest offer, or that it has left since."""
    if participant.answer == "accepted":
        return participant.reason if has_left(participant) else "accepted"
    if isinstance(participant.code, DataMismatch):
        return f"excluded: {participant.reason}"
    if participant.answer == "pending" and view.status != "joining":
        return "had not decided"

    answer = participant.answer or "no answer"
    return f"{answer}: {participant.reason}" if participant.reason else answer


def has_left(participant: Participant) -> bool:
    """Return whether a party has left a run for good, so that the run does not wait for its node."""
    return isinstance(participant.code, Left)


def find_waits(view: RunView) -> list[Wait]:
    """Return what a run is waiting for, approvals first. Empty if it runs with all its nodes online.

    For a running run, these are its offline nodes; its rounds continue without them if the quorum allows it. A run
    that has ended waits for nothing but the release of its result.
    """
    if view.status == "queued":
        return [Wait("queued")]
    if view.status == "completed":
        undecided = list_undecided(view.holds)
        return [Wait("release", undecided)] if undecided else []

    reason_by_node = {participant.host: _find_reason(view.status, participant) for participant in view.participants}
    waits = []
    for reason in _TEXTS:
        nodes = tuple(node for node in reason_by_node if reason_by_node[node] == reason)
        if nodes:
            waits.append(Wait(reason, nodes))
    return waits


def describe_wait(view: RunView) -> str:
    """Return one line such as "waiting for approval by the owner of south", or "" if the run is not waiting.

    For a completed run whose result was withheld, the line says that instead.
    """
    if view.status == "completed":
        return describe_holds(view.holds)

    if pause := describe_pause(view):
        return pause

    waits = find_waits(view)
    if not waits:
        return "waiting to start" if view.status == "joining" else ""
    if view.status == "running":
        (offline,) = waits
        verb = "is" if len(offline.nodes) == 1 else "are"
        return f"{join_names(offline.nodes)} {verb} offline"

    clauses = [f"{wait}{_describe_embedding(view, wait.nodes)}" for wait in waits]
    return "waiting for " + "; and for ".join(clauses)


def _describe_embedding(view: RunView, nodes: Sequence[str]) -> str:
    """Return the range of these nodes' progress as an aside; empty if none of them has begun to embed its data."""
    codes = [
        participant.code for participant in view.participants if participant.host in nodes and participant.connected
    ]
    percents = [code.percent for code in codes if isinstance(code, LoadingData)]
    if all(percent is None for percent in percents):
        return ""

    lowest = min(percent or 0 for percent in percents)
    highest = max(percent or 0 for percent in percents)
    span = f"{lowest}%" if lowest == highest else f"{lowest}% to {highest}%"
    return f" (embedding: {span} done)"


def describe_pause(view: RunView) -> str:
    """Return what a paused run is waiting for, or "" if the run is not paused."""
    if view.status != "running":
        return ""

    awaited = {participant.host for participant in view.participants if isinstance(participant.code, Awaited)}
    if awaited:
        return f"paused: waiting for {Wait('offline', tuple(sorted(awaited)))}"

    is_suspended = any(isinstance(participant.code, OnStandby) for participant in view.participants)
    return "paused: waiting for another run to free its slots" if is_suspended else ""


def list_undecided(holds: Sequence[Hold]) -> tuple[str, ...]:
    """Return the nodes whose release a result waits for; none once it is withheld, since they cannot change that."""
    if any(hold.state == "withheld" for hold in holds):
        return ()
    return tuple(hold.node for hold in holds if hold.state == "held")


def describe_holds(holds: Sequence[Hold]) -> str:
    """Return why the result of a completed run is not available, or "" if it is.

    >>> describe_holds([Hold("north", "released"), Hold("south")])
    'waiting for release by the owner of south'
    >>> describe_holds([Hold("north", "withheld", "too few patients"), Hold("south")])
    'withheld by the owner of north: too few patients'
    """
    for hold in holds:
        if hold.state == "withheld":
            sentence = f"withheld by the owner of {hold.node}"
            return f"{sentence}: {hold.reason}" if hold.reason else sentence

    undecided = list_undecided(holds)
    return f"waiting for {Wait('release', undecided)}" if undecided else ""


def find_hold_code(run: str, holds: Sequence[Hold]) -> ResultWithheld | ResultAwaitsRelease | None:
    """Return the code of why the result of a completed run is not available, or None if it is."""
    for hold in holds:
        if hold.state == "withheld":
            return ResultWithheld(run, hold.node, hold.reason)

    undecided = list_undecided(holds)
    return ResultAwaitsRelease(run, undecided) if undecided else None


def separate_obstacles(view: RunView, cause: str) -> tuple[str, list[str]]:
    """Return a failed run's cause without the refusals that it quotes, and a line for each obstacle of all its sites."""
    summary = cause
    obstacles = {}
    for participant in view.participants:
        code, reason = participant.code, participant.reason
        if participant.answer == "refused" and not isinstance(code, DataMismatch):
            obstacles[participant.host] = split_refusal(code, reason)
            summary = summary.replace(format_aside(reason), "").replace(format_aside(omit_locations(code, reason)), "")

    return summary, [] if summary == cause else format_obstacles(obstacles)


def name_party(view: RunView, party: str) -> str:
    """Return a party's name, with its node if the party is named after its role: "ward (guest)"."""
    host = next((participant.host for participant in view.participants if participant.party == party), party)
    return party if host in (party, "hub") else f"{host} ({party})"


def _find_reason(status: str, participant: Participant) -> Reason | None:
    """Return why a run with this status waits for a participant, or None if it does not."""
    if status == "running":
        is_offline = participant.answer == "accepted" and not participant.connected
        return "offline" if is_offline and not has_left(participant) else None
    if status != "joining" or participant.answer == "refused":
        return None

    code = participant.code
    if participant.answer == "accepted":
        must_answer_again = isinstance(code, OnStandby | CalledUp)
        return "offline" if must_answer_again and not participant.connected else None

    if not participant.connected:
        return "offline"  # also with a pending approval: the owner can approve only on a running node
    if participant.answer != "pending":
        return "checking"
    if isinstance(code, LoadingData):
        return "loading"
    if isinstance(code, Busy):
        return "busy"
    return "approval"
