"""Pagination of the runs visible to a caller: newest first, limited by the requested count and the packet size."""

from __future__ import annotations

from functools import cache
from typing import Final

import msgspec
from msgspec.structs import replace

from hansa.deployment.hub.authorization import Resource, may
from hansa.deployment.hub.runs import Runs
from hansa.deployment.wire import packets
from hansa.deployment.wire.api import Before, ListRuns, Participant, RunList, RunView
from hansa.deployment.wire.reasons import Busy, CalledUp, LoadingData, OnStandby

MAX_PAGE_BYTES: Final = packets.MAX_PACKET - (64 << 10)
"""Maximum encoded size of the runs on one page, in bytes."""


def page(runs: Runs, kind: str, name: str, request: ListRuns) -> RunList:
    """Return the requested page of runs.

    *Guarantees*: the page fits in one packet, and holds at least one run if any remain. It does not reveal a run's other
    invited clients to a node that has not accepted the run.

    Args:
        runs: the hub's runs.
        kind, name: the caller's identity, from its certificate.
        request: the filter, cursor and page size.
    """
    visible = _list_visible(runs, kind, name, request)

    views = list[RunView]()
    remaining_bytes = MAX_PAGE_BYTES
    for run in visible[: request.most]:
        view = runs.view(runs.run_events.get(run), (kind, name))
        if kind == "node":
            view = _redact_for_node(view, name)
        view = truncate_to_fit(view)

        remaining_bytes -= _encoded_size(view)
        if remaining_bytes < 0:
            break
        views.append(view)

    n_remaining = len(visible) - len(views)
    if not (n_remaining and views):
        return RunList(tuple(views), more=n_remaining)

    last = runs.run_events.get(views[-1].run)
    return RunList(tuple(views), more=n_remaining, cursor=Before(last.queued, last.run))


def _list_visible(runs: Runs, kind: str, name: str, request: ListRuns) -> list[str]:
    """Return the IDs of all runs after the request's cursor that the caller may see."""

    # The decision depends only on these two values, which repeat over many runs.
    @cache
    def may_see(owner: tuple[str, str], is_party: bool) -> bool:
        parties = frozenset({name}) if is_party else frozenset[str]()
        return may(kind, name, "see", Resource("run", owner, parties))

    before = None if request.before is None else (request.before.created, request.before.run)
    heads = runs.table.heads(name, before, request.begins)
    return [run for run, owner, is_party in heads if may_see(owner, is_party)]


def _redact_for_node(view: RunView, node: str) -> RunView:
    """Redact a run's other clients, and its causes, which may name them, unless ``node`` has accepted the run."""
    if any(seat.host == node and seat.answer == "accepted" for seat in view.participants):
        return view
    # Clients are named after their hosts. Servers are not, and the offer reveals them anyway.
    visible = tuple(seat for seat in view.participants if seat.host == node or seat.party != seat.host)
    own_holds = tuple(hold for hold in view.holds if hold.node == node)
    return replace(view, participants=visible, cause="", party="", remedy="", holds=own_holds)


def truncate_to_fit(view: RunView) -> RunView:
    """Return the view unchanged if it fits in a packet, otherwise with its cause and the parties' reasons truncated."""
    if _encoded_size(view) <= MAX_PAGE_BYTES:
        return view

    view = replace(view, participants=tuple(map(_drop_long_code, view.participants)))
    bare = [replace(seat, reason="") for seat in view.participants]
    truncated = replace(view, cause=packets.sentence(view.cause), participants=tuple(bare))

    # The reasons share the remaining space. A UTF-8 character takes at most 4 bytes, and so does a length prefix.
    bytes_per_reason = (MAX_PAGE_BYTES - _encoded_size(truncated)) // max(1, len(bare))
    max_chars = max(0, bytes_per_reason // 4 - 1)
    seats = [replace(seat, reason=seat.reason[:max_chars]) for seat in view.participants]
    return replace(truncated, participants=tuple(seats))


def _drop_long_code(participant: Participant) -> Participant:
    """Drop a participant's code, unless it is one that tells what the run waits for. Those are short."""
    if isinstance(participant.code, Busy | LoadingData | OnStandby | CalledUp):
        return participant
    return replace(participant, detail=b"")


def _encoded_size(view: RunView) -> int:
    return len(msgspec.msgpack.encode(view))
