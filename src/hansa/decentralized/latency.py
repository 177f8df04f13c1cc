"""Latency-aware placement: measure the round-trip times between all peers and assign them to the topology's vertices.

In each pair, one peer sends a probe that the other echoes. The first peer collects all round-trip times, computes the
assignment and broadcasts it. The graph is always the topology's, whatever times are reported, so a Byzantine peer cannot
disconnect anyone; it can influence who its neighbours are.

Source: Marfoq, Xu, Neglia and Vidal, "Throughput-Optimal Topology Design for Cross-Silo Federated Learning", NeurIPS
2020 (round time is determined by the graph's slowest links, not their number). The local search is not from the paper.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import combinations
from typing import Final

import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.patterns.latency import is_valid_report, make_payload, measure_round_trip
from hansa.core.tensor import Array, Tensor
from hansa.decentralized.mixing import RoundGraph, get_meeting
from hansa.decentralized.topology import Topology
from hansa.errors import ConfigError, DeadlineExpired, MessageRefused, RunError

_MAX_PERIOD: Final = 32
"""The maximum period of a time-varying topology, in rounds."""
_MAX_MOVES: Final = 20_000
"""The maximum number of moves that the local search tries: about a second for 100 peers."""
_UNMEASURED: Final = 1e9
"""The latency in seconds at or above which a link counts as unmeasured."""

_Cost = Callable[[Array], tuple[float, float]]
"""Maps a placement, which is the peer at each vertex, to a pair of costs that is compared lexicographically."""


class PeerProbe(Message, frozen=True):
    """A random payload for measuring round-trip time; ``back`` marks the echo."""

    tag = "hansa.peer-probe/1"
    discloses = "only its round-trip time"

    filling: Tensor
    back: bool = False


class PeerLinks(Message, frozen=True):
    """Round-trip times in seconds to each peer, in roster order; infinite if not probed or not answered."""

    tag = "hansa.peer-links/1"
    discloses = "the latencies between one peer and others, to the first peer"

    seconds: Tensor


class PeerPlaces(Message, frozen=True):
    """The roster index of the peer at each vertex of the topology."""

    tag = "hansa.peer-places/1"
    discloses = "which peers have low latency to each other, to all peers"

    places: list[int]


async def place_by_latency(me: Party, topology: Topology, seconds: float) -> list[int]:
    """Measure latencies and return the roster index of the peer at each vertex; all peers get the same result.

    Args:
        me: one of the peers.
        topology: the communication graph.
        seconds: the total timeout for one peer's probes.

    Raises:
        ConfigError: placement cannot help with this topology.
        RunError: the first peer's assignment timed out.
        MessageRefused: the assignment is invalid.
    """
    names = me.roster["peer"]
    get_period(topology, len(names))  # It raises if placement cannot help.
    report_deadline = me.now() + 2 * seconds  # It allows for the others' probes, and for their reports.
    local_rtts = await _measure_rtts(me, names, seconds)
    if me.name != names[0]:
        await me.send(names[0], PeerLinks(Tensor(local_rtts)))
        return await _receive_placement(me, names, report_deadline + seconds)

    links = await _gather_links(me, names, local_rtts, report_deadline)
    places = await me.compute(optimize_placement, topology, links)
    await broadcast(me, names[1:], PeerPlaces(places))
    return places


async def _gather_links(me: Party, names: Sequence[str], local_rtts: Array, deadline: float) -> Array:
    """At the first peer, collect all round-trip times. Row i is peer i's report; infinite if it is missing or invalid."""
    links = np.full((len(names), len(names)), math.inf)
    links[0] = local_rtts

    missing = set(names[1:])
    with suppress(DeadlineExpired):
        while missing:
            sender, message = await _receive_echoing(me, PeerLinks, deadline)
            if isinstance(message, PeerLinks) and sender in missing:
                missing.discard(sender)
                if is_valid_report(message.seconds.array, len(names)):
                    links[names.index(sender)] = message.seconds.array

    return links


async def _receive_echoing(me: Party, kind: type[Message], deadline: float) -> tuple[str, Message]:
    """Receive the next message of ``kind`` or the next echo, echoing other peers' probes meanwhile."""
    while True:
        sender, message = await me.recv((PeerProbe, kind), within=deadline - me.now())
        if not isinstance(message, PeerProbe) or message.back:
            return sender, message
        await me.send(sender, PeerProbe(message.filling, back=True))


async def _measure_rtts(me: Party, names: Sequence[str], seconds: float) -> Array:
    """Measure round-trip times to this peer's half of the others, sequentially so that probes do not queue."""
    index = names.index(me.name)
    count = len(names)

    # Measure each pair once: a peer probes the half of the roster that follows it cyclically. Of two peers that are
    # exactly opposite, only the first one probes.
    targets = []
    for step in range(1, count // 2 + 1):
        is_opposite = 2 * step == count
        if not is_opposite or 2 * index < count:
            targets.append((index + step) % count)

    probe = PeerProbe(make_payload(me))
    rtts = np.full(count, math.inf)

    async def receive_echo(peer: str, sent_at: float) -> None:
        deadline = sent_at + seconds / 2 / len(targets)  # The timeout is shared by two attempts per target.
        sender = None
        while sender != peer:  # Any other sender's echo is late.
            sender, _ = await _receive_echoing(me, PeerProbe, deadline)

    for target in targets:
        # Two attempts, because the first may wait until the other peer has started.
        rtts[target] = await measure_round_trip(me, names[target], probe, receive_echo, attempts=2)

    return rtts


async def _receive_placement(me: Party, names: Sequence[str], deadline: float) -> list[int]:
    """Receive and validate the first peer's assignment."""
    try:
        sender, message = await _receive_echoing(me, PeerPlaces, deadline)
        while not isinstance(message, PeerPlaces):  # a late echo
            sender, message = await _receive_echoing(me, PeerPlaces, deadline)
    except DeadlineExpired:
        raise RunError(
            f"timed out waiting for the peer placement from {names[0]}", party=me.name, remedy="raise deadline"
        ) from None

    if sender != names[0] or sorted(message.places) != list(range(len(names))):
        raise MessageRefused(f"{sender} sent places in the topology that are not one for each peer")
    return message.places


@lru_cache(maxsize=16)
def get_period(topology: Topology, peers: int) -> Sequence[RoundGraph]:
    """Return the graphs of one period of a topology.

    >>> from hansa.decentralized.topology import MixedRadix, Ring
    >>> len(get_period(Ring(), 12)), len(get_period(MixedRadix(), 12))
    (1, 3)

    Raises:
        ConfigError: the topology is aperiodic or complete, so no placement is better than another.
    """
    name = type(topology).__name__
    remedy = "so latency-aware placement has no effect; remove placement"

    # The period is the smallest shift that leaves the sequence of graphs unchanged.
    graphs = [get_meeting(topology, peers, round) for round in range(1, 2 * _MAX_PERIOD + 1)]
    period = next((shift for shift in range(1, _MAX_PERIOD + 1) if graphs[shift:] == graphs[:-shift]), 0)
    if not period:
        raise ConfigError(f"{name} draws other neighbours in each round, {remedy}")

    is_complete = all(len(targets) == peers - 1 for graph in graphs[:period] for targets in graph.targets)
    if is_complete:
        raise ConfigError(f"with {name} each of {peers} peers sends to all others, {remedy}")
    return graphs[:period]


def optimize_placement(topology: Topology, links: Array) -> list[int]:
    """Assign peers to vertices so that the topology's edges use fast links; return the peer at each vertex.

    A local search by swaps and 2-opt reversals minimizes the duration of a period, in which each round lasts as long as
    its slowest link. Ties are broken by total latency. The result may be a local optimum.

    >>> from hansa.decentralized.topology import Ring
    >>> road = np.array([0.0, 5.0, 1.0, 6.0, 2.0, 7.0])
    >>> optimize_placement(Ring(), np.abs(road[:, None] - road))  # along the road, peers stand at 5, 1, 0, 2, 6, 7: no link is longer than 4
    [1, 2, 0, 4, 3, 5]

    Args:
        topology: the communication graph.
        links: pairwise latencies in seconds, shape (peers, peers). The smaller of a pair's two entries is used; if
            both are infinite, the link is unmeasured and treated as slow.
    """
    latency = np.minimum(links, links.T)
    measured = latency < _UNMEASURED
    unmeasured_latency = 10 * latency[measured].max(initial=1.0)
    latency = np.where(measured, latency, unmeasured_latency)

    cost = _make_cost(topology, latency)
    roster_order = np.arange(len(links))
    start = min(roster_order, _greedy_order(latency), key=cost)
    return [int(peer) for peer in _search_locally(start, cost)]


def _make_cost(topology: Topology, latency: Array) -> _Cost:
    """Return the function that gives a placement's duration of one period and its total latency, in seconds."""
    edges_by_round = []
    for graph in get_period(topology, len(latency)):
        edges_by_round.append([(i, j) for i, targets in enumerate(graph.targets) for j in targets])

    # The edges of all rounds are concatenated as two arrays of vertices, and `round_starts` has each round's first index.
    senders, receivers = np.array([edge for edges in edges_by_round for edge in edges]).T
    round_starts = np.cumsum([0, *map(len, edges_by_round[:-1])])

    def cost(order: Array) -> tuple[float, float]:
        seconds = latency[order[senders], order[receivers]]
        period_duration = float(np.maximum.reduceat(seconds, round_starts).sum())
        total_latency = float(seconds.sum())
        return round(period_duration, 9), round(total_latency, 9)  # Rounding errors must not break ties.

    return cost


def _search_locally(start: Array, cost: _Cost) -> Array:
    """Improve a placement by swaps and reversals, until a sweep over all pairs of vertices finds none or the moves run out."""
    best = start
    best_cost = cost(best)
    moves = 0
    cost_before_sweep = (math.inf, math.inf)
    while best_cost < cost_before_sweep and moves < _MAX_MOVES:
        cost_before_sweep = best_cost
        for i, j in combinations(range(len(best)), 2):
            swapped = best.copy()
            swapped[[i, j]] = swapped[[j, i]]
            two_opt = best.copy()
            two_opt[i : j + 1] = two_opt[i : j + 1][::-1]

            candidate = min(swapped, two_opt, key=cost)
            if cost(candidate) < best_cost:
                best = candidate
                best_cost = cost(candidate)

            moves += 1
            if moves == _MAX_MOVES:
                break

    return best


def _greedy_order(latency: Array) -> Array:
    """Order the peers by the greedy nearest-neighbour heuristic."""
    order = [0]
    rest = set(range(1, len(latency)))
    while rest:
        order.append(min(rest, key=lambda peer: (latency[order[-1], peer], peer)))
        rest.discard(order[-1])

    return np.array(order)
