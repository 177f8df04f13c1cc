"""Communication topologies for decentralized learning.

A :class:`Topology` gives a graph for any number of peers, possibly a different one in each round.
:mod:`hansa.decentralized.mixing` derives the mixing matrix from it.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.config.settings import coerce_fields
from hansa.core.rng import Key
from hansa.errors import ConfigError

Graph = tuple[tuple[int, ...], ...]
"""Adjacency lists: each peer's out-neighbours, sorted by index, without self-loops. Most topologies are undirected."""

_MAX_ATTEMPTS: Final = 100
"""The number of times that a random graph is sampled in search of a connected one."""


class Topology(ABC):
    """A family of graphs, indexed by the number of peers and by the round."""

    @abstractmethod
    def graph(self, peers: int, round: int) -> Graph:
        """Return each peer's out-neighbours in this round.

        Raises:
            ConfigError: the topology has no graph for this many peers.
        """


@final
@dataclass(frozen=True)
class Ring(Topology):
    """A ring: a peer's neighbours are the next ``neighbors_per_side`` peers on both sides.

    Args:
        neighbors_per_side: at least 1.

    >>> Ring().graph(5, round=1)[0]
    (1, 4)
    """

    neighbors_per_side: int = 1

    def __post_init__(self) -> None:
        coerce_fields(self)
        _check_at_least("Ring.neighbors_per_side", self.neighbors_per_side, 1)

    def graph(self, peers: int, round: int) -> Graph:
        return _make_undirected(peers, _ring_edges(peers, range(1, self.neighbors_per_side + 1)))


@final
@dataclass(frozen=True)
class Torus(Topology):
    """A 2D torus: a grid with wrap-around edges, in which each peer has four neighbours.

    The sides are the two closest factors of the number of peers, so a prime number of peers gives a ring.

    >>> Torus().graph(9, round=1)[4]
    (1, 3, 5, 7)
    """

    def graph(self, peers: int, round: int) -> Graph:
        return _make_undirected(peers, _lattice(peers, periodic=True))


@final
@dataclass(frozen=True)
class Grid(Topology):
    """A 2D grid without wrap-around edges. The sides are chosen as for :class:`Torus`.

    >>> Grid().graph(9, round=1)[0]
    (1, 3)
    """

    def graph(self, peers: int, round: int) -> Graph:
        return _make_undirected(peers, _lattice(peers, periodic=False))


@final
@dataclass(frozen=True)
class Complete(Topology):
    """The complete graph, on which one round of gossip gives the exact average.

    >>> Complete().graph(4, round=1)[2]
    (0, 1, 3)
    """

    def graph(self, peers: int, round: int) -> Graph:
        return _make_undirected(peers, ((i, j) for i in range(peers) for j in range(i)))


@final
@dataclass(frozen=True)
class Star(Topology):
    """A star with the first peer at its centre.

    >>> Star().graph(4, round=1)
    ((1, 2, 3), (0,), (0,), (0,))
    """

    def graph(self, peers: int, round: int) -> Graph:
        return _make_undirected(peers, ((0, i) for i in range(1, peers)))


@final
@dataclass(frozen=True)
class Exponential(Topology):
    """The exponential graph: neighbours at distances 1, 2, 4, 8, ..., for logarithmic degree and diameter.

    *Guarantees*: with ``one_peer`` and 2^k peers, any k consecutive rounds give the exact average.

    Args:
        one_peer: use the directed one-peer exponential graph: in each round a peer sends to one peer and receives
            from one, cycling through the distances.

    Source: Ying, Yuan, Chen, Hu, Pan and Yin, "Exponential graph is provably efficient for decentralized deep training",
    NeurIPS 2021.

    >>> Exponential().graph(8, round=1)[0]
    (1, 2, 4, 6, 7)
    >>> [Exponential(one_peer=True).graph(8, round)[0] for round in (1, 2, 3, 4)]
    [(1,), (2,), (4,), (1,)]
    """

    one_peer: bool = False

    def graph(self, peers: int, round: int) -> Graph:
        n_distances = (peers - 1).bit_length()  # the powers of two below the number of peers
        distances = [2**k for k in range(n_distances)]
        if self.one_peer and distances:
            distance = distances[(round - 1) % len(distances)]
            return tuple(((i + distance) % peers,) for i in range(peers))
        return _make_undirected(peers, _ring_edges(peers, distances))


@final
@dataclass(frozen=True)
class Hypercube(Topology):
    """The one-peer hypercube: each round pairs the peers whose indices differ in one bit, cycling through the bits.

    *Guarantees*: with 2^k peers, any k consecutive rounds give the exact average.

    Raises:
        ConfigError: the number of peers is not a power of 2. :class:`MixedRadix` accepts any number.

    >>> [Hypercube().graph(8, round)[0] for round in (1, 2, 3, 4)]
    [(1,), (2,), (4,), (1,)]
    """

    def graph(self, peers: int, round: int) -> Graph:
        if peers.bit_count() > 1:
            raise ConfigError(f"Hypercube: {peers} peers is not a power of 2; use MixedRadix")
        return MixedRadix().graph(peers, round)


@final
@dataclass(frozen=True)
class MixedRadix(Topology):
    """A one-peer hypercube generalized to any number of peers, which average in groups sized by its prime factors.

    Each index is written in mixed radix, with one digit per prime factor. A round's groups consist of the peers that
    differ only in that round's digit.

    *Guarantees*: with k prime factors, any k consecutive rounds give the exact average. 12 peers need three rounds, with
    1, 1 and 2 neighbours. A prime number of peers forms one group.

    >>> [MixedRadix().graph(12, round)[0] for round in (1, 2, 3)]
    [(1,), (2,), (4, 8)]
    """

    def graph(self, peers: int, round: int) -> Graph:
        factors = _prime_factors(peers)
        if not factors:
            return _make_undirected(peers, ())

        position = (round - 1) % len(factors)
        radix = factors[position]
        stride = math.prod(factors[:position])

        # Within a group, the digit at this round's position takes every value and the other digits are fixed.
        graph = []
        for peer in range(peers):
            digit = peer // stride % radix
            first = peer - digit * stride
            group = range(first, first + radix * stride, stride)
            graph.append(tuple(member for member in group if member != peer))
        return tuple(graph)


@final
@dataclass(frozen=True)
class RandomPairs(Topology):
    """Randomized gossip over a fresh random matching in each round; with an odd number of peers, one is unmatched.

    Args:
        seed: the public seed of the matchings.

    Source: Boyd, Ghosh, Prabhakar and Shah, "Randomized gossip algorithms", IEEE Transactions on Information Theory 2006.

    >>> sorted(len(neighbours) for neighbours in RandomPairs().graph(5, round=1))
    [0, 1, 1, 1, 1]
    """

    seed: int = 0

    def graph(self, peers: int, round: int) -> Graph:
        order = Key.root(self.seed).child("random-pairs", peers, round).generator().permutation(peers).tolist()
        return _make_undirected(peers, zip(order[::2], order[1::2], strict=False))


@final
@dataclass(frozen=True)
class RandomTargets(Topology):
    """A fresh random directed graph in each round, with a fixed out-degree. It requires push-sum.

    Args:
        count: the out-degree, at least 1.
        seed: the public seed of the graphs.

    >>> [len(targets) for targets in RandomTargets(2).graph(5, round=1)]
    [2, 2, 2, 2, 2]
    """

    count: int = 1
    seed: int = 0

    def __post_init__(self) -> None:
        coerce_fields(self)
        _check_at_least("RandomTargets.count", self.count, 1)

    def graph(self, peers: int, round: int) -> Graph:
        generator = Key.root(self.seed).child("random-targets", peers, round).generator()
        count = min(self.count, peers - 1)

        graph = []
        for peer in range(peers):
            # Sample among the other peers, whose indices skip this peer's own.
            sample = generator.choice(peers - 1, count, replace=False).tolist()
            targets = [index if index < peer else index + 1 for index in sample]
            graph.append(tuple(sorted(targets)))
        return tuple(graph)


@final
@dataclass(frozen=True)
class ErdosRenyi(Topology):
    """An Erdős-Rényi random graph, in which each edge exists independently with the same probability.

    Args:
        probability: the edge probability, in (0, 1].
        seed: the public seed of the graph.
        redraw: sample a new, possibly disconnected graph in each round. Otherwise one graph is resampled until it is
            connected.

    >>> ErdosRenyi(0.5, seed=1).graph(6, round=1) == ErdosRenyi(0.5, seed=1).graph(6, round=9)
    True
    """

    probability: float
    seed: int = 0
    redraw: bool = False

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 < self.probability <= 1:
            raise ConfigError(f"ErdosRenyi.probability must be above 0 and at most 1, not {self.probability}")

    def graph(self, peers: int, round: int) -> Graph:
        key = Key.root(self.seed).child("erdos-renyi", peers)
        if self.redraw:
            return self._sample(peers, key.child("edges", round))

        for attempt in range(_MAX_ATTEMPTS):
            graph = self._sample(peers, key.child("edges", attempt))
            if connected(graph):
                return graph

        # Such a graph is almost surely connected once the probability exceeds ln(n) / n by a constant factor.
        suggested = min(1.0, 1.5 * math.log(max(2, peers)) / peers)
        raise ConfigError(
            f"ErdosRenyi: {_MAX_ATTEMPTS} graphs of {peers} peers with probability {self.probability:g} are all disconnected;"
            f" raise probability to {suggested:.2g} or more"
        )

    def _sample(self, peers: int, key: Key) -> Graph:
        first, second = np.triu_indices(peers, 1)
        is_edge = key.generator().random(len(first)) < self.probability
        return _make_undirected(peers, zip(first[is_edge].tolist(), second[is_edge].tolist(), strict=True))


@final
@dataclass(frozen=True)
class SmallWorld(Topology):
    """A Watts-Strogatz small-world graph: a ring in which each edge is rewired to a random peer with some probability.

    Args:
        neighbors_per_side: the number of neighbours on each side before rewiring, at least 1.
        rewire: the rewiring probability, in [0, 1].
        seed: the public seed of the graph, which is resampled until it is connected.

    Source: Watts and Strogatz, "Collective dynamics of 'small-world' networks", Nature 1998.

    >>> SmallWorld(rewire=0.0).graph(8, round=1) == Ring(neighbors_per_side=2).graph(8, round=1)
    True
    """

    neighbors_per_side: int = 2
    rewire: float = 0.1
    seed: int = 0

    def __post_init__(self) -> None:
        coerce_fields(self)
        _check_at_least("SmallWorld.neighbors_per_side", self.neighbors_per_side, 1)
        if not 0 <= self.rewire <= 1:
            raise ConfigError(f"SmallWorld.rewire must be from 0 to 1, not {self.rewire}")

    def graph(self, peers: int, round: int) -> Graph:
        key = Key.root(self.seed).child("small-world", peers)
        for attempt in range(_MAX_ATTEMPTS):
            graph = _make_undirected(peers, self._edges(peers, key.child("edges", attempt).generator()))
            if connected(graph):
                return graph

        raise ConfigError(
            f"SmallWorld: {_MAX_ATTEMPTS} graphs of {peers} peers are all disconnected; raise neighbors_per_side or lower rewire"
        )

    def _edges(self, peers: int, generator: np.random.Generator) -> Iterable[tuple[int, int]]:
        """Return the ring's edges after rewiring. An edge stays if its new end would give a loop or a duplicate."""
        ring = _ring_edges(peers, range(1, self.neighbors_per_side + 1))
        edges = {(min(i, j), max(i, j)) for i, j in ring if i != j}
        for i, j in sorted(edges):
            if generator.random() < self.rewire:
                end = int(generator.integers(peers))
                rewired = (min(i, end), max(i, end))
                if end != i and rewired not in edges:
                    edges.discard((i, j))
                    edges.add(rewired)

        return edges


def connected(graph: Graph) -> bool:
    """Return whether an undirected graph is connected."""
    seen = {0}
    frontier = [0]
    while frontier:
        new = [j for i in frontier for j in graph[i] if j not in seen]
        frontier = list(dict.fromkeys(new))
        seen.update(frontier)

    return len(seen) >= len(graph)


def _ring_edges(peers: int, distances: Sequence[int]) -> Iterable[tuple[int, int]]:
    """Yield an edge from each peer to the peers that are ``distances`` ahead of it on a ring."""
    for peer in range(peers):
        for distance in distances:
            yield peer, (peer + distance) % peers


def _make_undirected(peers: int, edges: Iterable[tuple[int, int]]) -> Graph:
    """Return the graph that has each edge in both directions. Loops and duplicates are dropped."""
    neighbours: list[set[int]] = [set() for _ in range(peers)]
    for i, j in edges:
        if i != j:
            neighbours[i].add(j)
            neighbours[j].add(i)

    return tuple(tuple(sorted(adjacent)) for adjacent in neighbours)


def _prime_factors(number: int) -> list[int]:
    """Return the prime factors of ``number`` in ascending order, with multiplicity."""
    factors = []
    factor = 2
    while factor * factor <= number:
        while number % factor == 0:
            factors.append(factor)
            number //= factor
        factor += 1

    if number > 1:
        factors.append(number)
    return factors


def _lattice(peers: int, *, periodic: bool) -> Iterable[tuple[int, int]]:
    """Yield the edges of the most nearly square grid of ``peers`` vertices; with ``periodic``, they wrap around."""
    rows = max(side for side in range(1, math.isqrt(peers) + 1) if peers % side == 0)
    columns = peers // rows

    for vertex in range(peers):
        row, column = divmod(vertex, columns)
        right = row * columns + (column + 1) % columns
        below = (row + 1) % rows * columns + column
        if periodic or column + 1 < columns:
            yield vertex, right
        if periodic or row + 1 < rows:
            yield vertex, below


def _check_at_least(setting: str, value: int, minimum: int) -> None:
    if value < minimum:
        raise ConfigError(f"{setting} must be at least {minimum}, not {value}")
