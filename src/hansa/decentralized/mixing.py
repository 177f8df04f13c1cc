"""Mixing matrices for gossip averaging, and their consensus rates.

The Metropolis-Hastings weights W_ij = 1 / (1 + max(d_i, d_j)) and W_ii = 1 - sum_{j != i} W_ij need only the degrees of
a peer and its neighbours. W is doubly stochastic, so gossip preserves the mean of all models.

Sources: Xiao, Boyd and Lashkari, "A scheme for robust distributed sensor fusion based on average consensus", IPSN 2005
(weights); Boyd, Diaconis and Xiao, "Fastest mixing Markov chain on a graph", SIAM Review 2004 (spectral gap).
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final

import numpy as np
import numpy.typing as npt

from hansa.decentralized.topology import Graph, Topology
from hansa.errors import ConfigError

_HORIZON: Final = 32
"""The number of rounds over which a time-varying topology is measured; it covers any finite-time consensus cycle."""
_MAX_PEERS: Final = 500
"""The maximum number of peers for which a forecast is computed."""
_TOLERANCE: Final = 1e-13
"""The rounding error below which consensus counts as exact."""


@dataclass(frozen=True)
class RoundGraph:
    """One round's communication graph: each peer's out-neighbours (``targets``) and in-neighbours (``sources``)."""

    targets: Graph
    sources: Graph

    @cached_property
    def averages(self) -> bool:
        """Whether the weights are doubly stochastic: the graph is undirected, or all in- and out-degrees are equal."""
        if self.targets == self.sources:
            return True
        degrees = {len(neighbours) for neighbours in (*self.targets, *self.sources)}
        return len(degrees) < 2

    def weights(self, peer: int) -> dict[int, float]:
        """Return row ``peer`` of the mixing matrix: the weight of each in-neighbour, and the self-weight last.

        Neighbour ``j`` has weight ``1 / (1 + max(degree_i, degree_j))``.

        Raises:
            ConfigError: these weights would not be doubly stochastic.
        """
        if not self.averages:
            raise ConfigError(
                "no doubly stochastic mixing weights: some peers of this topology receive more models than they send,"
                " so averaging would change the mean; use push_sum, or another topology"
            )

        degree = len(self.targets[peer])
        weights = {j: 1.0 / (1.0 + max(degree, len(self.targets[j]))) for j in self.sources[peer]}
        weights[peer] = 1.0 - sum(weights.values())
        return weights


def make_meeting(graph: Graph) -> RoundGraph:
    """Build a :class:`RoundGraph` from the out-neighbours in ``graph``.

    >>> make_meeting(((1,), (2,), (0,))).sources
    ((2,), (0,), (1,))
    """
    sources: list[list[int]] = [[] for _ in graph]
    for i, targets in enumerate(graph):
        for j in targets:
            sources[j].append(i)
    return RoundGraph(graph, tuple(tuple(senders) for senders in sources))


@lru_cache(maxsize=64)
def get_meeting(topology: Topology, peers: int, round: int) -> RoundGraph:
    """Return a round's communication graph, cached for the many simulated peers of one process."""
    return make_meeting(topology.graph(peers, round))


def mixing_matrix(graph: Graph) -> npt.NDArray[np.float64]:
    """Return the Metropolis-Hastings mixing matrix, shape (peers, peers).

    *Guarantees*: doubly stochastic, zero for non-neighbours, and symmetric if the graph is undirected.

    >>> mixing_matrix(((1, 2), (0,), (0,))).round(2).tolist()
    [[0.33, 0.33, 0.33], [0.33, 0.67, 0.0], [0.33, 0.0, 0.67]]

    Raises:
        ConfigError: the graph is directed and not regular.
    """
    return _metropolis_matrix(make_meeting(graph))


def _metropolis_matrix(meeting: RoundGraph) -> npt.NDArray[np.float64]:
    peers = len(meeting.targets)
    matrix = np.zeros((peers, peers))
    for i in range(peers):
        weights = meeting.weights(i)
        matrix[i, list(weights)] = list(weights.values())

    return matrix


def spectral_gap(matrix: npt.NDArray[np.float64]) -> float:
    """Return the spectral gap of a symmetric mixing matrix: 1 minus its second largest absolute eigenvalue.

    It is the fraction of the consensus error that a round removes: 1 for the complete graph, 0 for a disconnected one.

    >>> round(spectral_gap(mixing_matrix(((1, 2), (0, 2), (0, 1)))), 9)
    1.0
    """
    if len(matrix) < 2:
        return 1.0
    values = np.sort(np.abs(np.linalg.eigvalsh(matrix)))
    return float(1.0 - values[-2])


@lru_cache(maxsize=16)
def min_eigenvalue(topology: Topology, peers: int) -> float:
    """Return the smallest eigenvalue of an undirected topology's mixing matrix in the first round.

    >>> from hansa.decentralized.topology import Complete, Ring
    >>> round(min_eigenvalue(Ring(), 6), 2), abs(round(min_eigenvalue(Complete(), 6), 2))
    (-0.33, 0.0)
    """
    return float(np.linalg.eigvalsh(_metropolis_matrix(get_meeting(topology, peers, 1)))[0])


def _push_sum_matrix(meeting: RoundGraph) -> npt.NDArray[np.float64]:
    """Return push-sum's column-stochastic mixing matrix, shape (peers, peers)."""
    peers = len(meeting.targets)
    matrix = np.eye(peers)
    for i, targets in enumerate(meeting.targets):
        matrix[list(targets), i] = 1.0
    return matrix / matrix.sum(axis=0)


def consensus_error(topology: Topology, peers: int, *, push: bool = False, pace: float = 1.0) -> tuple[int, float]:
    """Return a number of rounds, and the worst-case fraction of the consensus error that remains after them.

    This assumes gossip without training. The horizon is one cycle of a topology that reaches exact consensus, one round
    of a static undirected graph, and 32 rounds otherwise.

    >>> from hansa.decentralized.topology import MixedRadix, Ring
    >>> consensus_error(MixedRadix(), 12)
    (3, 0.0)
    >>> rounds, left = consensus_error(Ring(), 12)
    >>> rounds, round(left, 2)
    (1, 0.91)

    Args:
        topology, peers: the topology and the number of peers.
        push: whether the peers average by push-sum.
        pace: the consensus step size; the effective mixing matrix is ``(1 - pace) I + pace W``.
    """
    mean = np.full((peers, peers), 1 / peers)
    build_matrix = _push_sum_matrix if push else _metropolis_matrix
    horizon = _HORIZON if push or not is_static(topology, peers) else 1

    # `product` maps the initial models to those after the rounds so far.
    product = np.eye(peers)
    residual = mean
    for round in range(1, horizon + 1):
        matrix = build_matrix(get_meeting(topology, peers, round))
        product = pace * matrix @ product + (1 - pace) * product
        # Normalizing the rows is push-sum's de-biasing; it leaves a doubly stochastic product unchanged.
        residual = product / product.sum(axis=1, keepdims=True) - mean
        if np.abs(residual).max() < _TOLERANCE:
            return round, 0.0

    return horizon, float(np.linalg.norm(residual, 2))


def is_static(topology: Topology, peers: int) -> bool:
    """Return whether the topology is static, judging by its first three rounds."""
    return len({get_meeting(topology, peers, round).targets for round in (1, 2, 3)}) == 1


def is_undirected(topology: Topology, peers: int) -> bool:
    """Return whether the topology is undirected, judging by its first three rounds."""
    meetings = [get_meeting(topology, peers, round) for round in (1, 2, 3)]
    return all(meeting.targets == meeting.sources for meeting in meetings)


@lru_cache(maxsize=16)
def describe_consensus_rate(topology: Topology, peers: int, *, push: bool = False, pace: float = 1.0) -> str:
    """Describe the consensus rate; return an empty string above 500 peers.

    >>> from hansa.decentralized.topology import Hypercube, Ring
    >>> print(describe_consensus_rate(Hypercube(), 64))
    without training, 64 peers agree on the exact mean of their models after 6 rounds
    >>> print(describe_consensus_rate(Ring(), 64))
    without training, a round removes at least 0.32 % of the disagreement of 64 peers

    Args:
        topology, peers, push, pace: as for :func:`consensus_error`.

    Raises:
        ConfigError: the topology has no graph for this many peers, or no doubly stochastic weights.
    """
    if peers > _MAX_PEERS:
        meeting = get_meeting(topology, peers, 1)
        if not push:
            meeting.weights(0)  # It raises if the graph has no doubly stochastic weights.
        return ""

    rounds, residual = consensus_error(topology, peers, push=push, pace=pace)
    if not residual:
        after = f"{rounds} rounds" if rounds > 1 else "each round"
        return f"without training, {peers} peers agree on the exact mean of their models after {after}"

    rate = 1 - residual ** (1 / rounds)
    if rate < _TOLERANCE:
        return f"the {peers} peers never agree: the graph is disconnected"

    percentage = f"at least {100 * rate:.2g} %"
    if rounds > 1:
        percentage += " on average"
    return f"without training, a round removes {percentage} of the disagreement of {peers} peers"
