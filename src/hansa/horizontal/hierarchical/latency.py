"""Latency-based assignment of clients to edge servers.

Each leaf edge measures its round-trip time (RTT) to every client with :mod:`hansa.core.patterns.latency`.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.patterns.latency import is_valid_report, make_payload, measure_round_trip
from hansa.core.protocol import MAX_LISTED_PARTIES, Role
from hansa.core.tensor import Array, Tensor
from hansa.errors import DeadlineExpired


class LinksTask(Message, frozen=True):
    """The server's request that an edge measure its RTT to all clients.

    Args:
        seconds: the time for all measurements.
        place, edges: the receiver's index among the measuring edges, and their number.
    """

    tag = "hansa.links-task/1"
    discloses = "the request to measure round-trip times, to each leaf edge"

    seconds: float
    place: int
    edges: int


class Probe(Message, frozen=True):
    """A random payload that the client echoes."""

    tag = "hansa.probe/1"
    discloses = "nothing but its round-trip time"
    content_kind = "control"

    filling: Tensor


class Links(Message, frozen=True):
    """An edge's RTT to each client in seconds, in roster order; infinite where the probe timed out."""

    tag = "hansa.links/1"
    discloses = "the round-trip time between one edge and each party, to the server"

    seconds: Tensor


def add_latency_probing(roles: Mapping[str, Role], server: str, edges: Sequence[str], client: str) -> dict[str, Role]:
    """Return ``roles`` extended so that ``server`` can have ``edges`` measure their RTTs to the role ``client``."""

    async def measure(me: Party, sender: str, task: LinksTask) -> None:
        await me.send(sender, await _measure_links(me, me.roster[client], task))

    async def reflect(me: Party, sender: str, probe: Probe) -> None:
        await me.send(sender, probe)

    extended = dict(roles)
    extended[server] = _add_receive(roles[server], Links, edges)
    for edge in edges:
        receives_echoes = _add_receive(roles[edge], Probe, (client,))
        extended[edge] = _add_handler(receives_echoes, LinksTask, (server,), measure)
    extended[client] = _add_handler(roles[client], Probe, edges, reflect)
    return extended


def _add_receive(role: Role, kind: type[Message], senders: Sequence[str]) -> Role:
    return replace(role, receives={**role.receives, kind: tuple(senders)})


def _add_handler[M: Message](
    role: Role, kind: type[M], senders: Sequence[str], answer: Callable[[Party, str, M], Awaitable[None]]
) -> Role:
    """Return ``role`` extended to handle messages of ``kind`` with ``answer``."""

    async def program(me: Party) -> Any:
        try:
            sender, message = await me.recv(kind, within=0.0)
        except DeadlineExpired:
            return await role.program(me)
        return await answer(me, sender, message)

    return replace(_add_receive(role, kind, senders), program=program, invitations=(*role.invitations, kind))


async def _measure_links(me: Party, parties: Sequence[str], task: LinksTask) -> Links:
    """Measure an edge's RTTs sequentially, so that no probe queues behind another."""
    probe = Probe(make_payload(me))
    rtts = np.full(len(parties), math.inf)

    async def receive_echo(party: str, sent_at: float) -> None:
        await me.recv(Probe, within=task.seconds / len(parties), sender=party)

    # Each edge starts at a different offset, so that few clients get two probes at once.
    offset = task.place * len(parties) // task.edges
    for index in np.roll(np.arange(len(parties)), -offset).tolist():
        rtts[index] = await measure_round_trip(me, parties[index], probe, receive_echo)

    return Links(Tensor(rtts))


async def gather_links(me: Party, edges: Sequence[str], parties: int, seconds: float) -> Array:
    """Return the RTTs of all edges, shape (edges, parties); infinite where none was reported in time."""
    for index, edge in enumerate(edges):
        await me.send(edge, LinksTask(seconds, index, len(edges)))

    rtts = np.full((len(edges), parties), math.inf)
    missing = set(edges)
    deadline = me.now() + 2 * seconds
    while missing:
        try:
            edge, links = await me.recv(Links, within=deadline - me.now(), sender=missing)
        except DeadlineExpired:
            break
        missing.discard(edge)
        if is_valid_report(links.seconds.array, parties):
            rtts[edges.index(edge)] = links.seconds.array

    return rtts


def assign_edges(links: Array) -> Array:
    """Assign each client the index of a nearby edge, such that region sizes differ by at most one.

    The assignment is greedy by regret: clients with the largest gap between their two nearest edges choose first.

    >>> assign_edges(np.array([[0.1, 0.1, 0.3, 0.9], [0.9, 0.2, 0.2, 0.1]])).tolist()
    [0, 0, 1, 1]

    Args:
        links: the RTTs in seconds, shape (edges, parties).
    """
    n_edges, n_parties = links.shape
    rtts = np.where(np.isfinite(links), links, 1e9)
    nearest_first = np.argsort(rtts, axis=0, kind="stable")
    sorted_rtts = np.sort(rtts, axis=0)
    regret = sorted_rtts[min(1, n_edges - 1)] - sorted_rtts[0]

    # Every edge gets the same number of clients, and ``n_spare`` edges get one more. Their capacity ends at -1.
    capacity = np.full(n_edges, n_parties // n_edges)
    n_spare = n_parties % n_edges

    def has_room(edge: int) -> bool:
        return bool(capacity[edge] > 0 or (capacity[edge] == 0 and n_spare > 0))

    assignment = np.zeros(n_parties, np.int64)
    for party in np.argsort(-regret, kind="stable").tolist():
        edge = next(edge for edge in nearest_first[:, party].tolist() if has_room(edge))
        if capacity[edge] == 0:
            n_spare -= 1
        capacity[edge] -= 1
        assignment[party] = edge

    return assignment


def describe_regions(regions: Mapping[str, Sequence[str]], links: Array) -> dict[str, str]:
    """Return run notes: each edge's clients (just a count if there are many), and how many were unreachable."""
    many = sum(map(len, regions.values())) > MAX_LISTED_PARTIES
    notes = {edge: f"{len(names)} parties" if many else ", ".join(names) for edge, names in regions.items()}
    unreachable = int(np.isinf(links).all(axis=0).sum())
    if unreachable:
        notes["links"] = (
            f"{unreachable} parties returned no probe in time and are at any edge; a longer deadline gives them more"
        )

    return notes
