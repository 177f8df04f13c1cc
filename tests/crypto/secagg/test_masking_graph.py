"""The SecAgg+ graph: no choice of dropouts reveals a partial sum of honest clients, except with negligible probability."""

from __future__ import annotations

from fractions import Fraction
from itertools import product
from math import comb

import pytest

from hansa.crypto.secagg.masking_graph import choose_graph_params, permute_ring, ring_neighbours


def hypergeometric_tail(hits: int, count: int, marked: int, drawn: int) -> Fraction:
    """Return the hypergeometric tail: P(at least ``hits`` of ``drawn`` clients are among the ``marked``)."""
    ways = sum(comb(marked, k) * comb(count - marked, drawn - k) for k in range(hits, min(drawn, marked) + 1))
    return Fraction(ways, comb(count, drawn))


@pytest.mark.parametrize(
    ("count", "corrupt", "dropped"), [(101, 20, 10), (150, 1, 0), (200, 40, 20), (1000, 200, 100), (2000, 100, 200)]
)
def test_graph_params_meet_their_failure_bounds(count: int, corrupt: int, dropped: int) -> None:
    params = choose_graph_params(count, corrupt, dropped)
    assert params is not None
    degree, threshold = params
    corrupt_neighbourhood = count * hypergeometric_tail(threshold, count - 1, corrupt, degree)
    within = threshold - degree // 2 - 1
    assert within > 0
    two_arcs = Fraction(count**2, 2) * hypergeometric_tail(2 * within, count, corrupt, degree)
    assert corrupt_neighbourhood + two_arcs < 2**-59.9
    assert count * hypergeometric_tail(degree - threshold + 1, count - 1, dropped, degree) < 2**-19.9


@pytest.mark.slow
def test_too_many_corrupt_clients_need_the_complete_graph() -> None:
    assert choose_graph_params(1000, 500, 249) is None


def test_disconnection_needs_two_arcs_with_enough_corrupt_clients() -> None:
    """Enumerate the aggregator's strategies on a small ring: each client is honest, dropped, absent or corrupt."""
    count, degree, threshold = 8, 4, 4
    within = threshold - degree // 2 - 1
    adjacency = [sum(1 << other for other in ring_neighbours(range(count), index, degree)) for index in range(count)]
    cuts = 0
    for others in product(["honest", "dropped", "absent", "corrupt"], repeat=count - 1):
        status = ("honest", *others)
        honest, dropped, corrupt = (
            sum(1 << index for index, state in enumerate(status) if state == kind)
            for kind in ("honest", "dropped", "corrupt")
        )
        honest_indices = [index for index in range(count) if honest >> index & 1]
        if any((adjacency[index] & (honest | dropped | corrupt)).bit_count() < threshold for index in honest_indices):
            continue  # a client aborts with so few neighbours
        recoverable = [(adjacency[index] & (honest | corrupt)).bit_count() >= threshold for index in range(count)]
        component, grown = 0, 1
        while component != grown:  # the connected component of the first client
            component = grown
            grown |= sum(1 << index for index in honest_indices if adjacency[index] & component)
        masks = [
            index
            for index in range(count)
            if component >> index & 1 or (dropped >> index & 1 and adjacency[index] & component)
        ]
        if component == honest or not all(recoverable[index] for index in masks):
            continue
        cuts += 1
        arcs = [
            index
            for index in range(count)
            if sum(status[(index + step) % count] == "corrupt" for step in (0, 1)) >= within
        ]
        assert any(1 < (a - b) % count < count - 1 for a in arcs for b in arcs), status
    assert cuts > 0


@pytest.mark.slow
def test_ring_order_depends_on_all_keys() -> None:
    order = permute_ring(b"one" * 11, 101)
    assert sorted(order) == list(range(101))
    assert order == permute_ring(b"one" * 11, 101)
    assert order != permute_ring(b"two" * 11, 101)
