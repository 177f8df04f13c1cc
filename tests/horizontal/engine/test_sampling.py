"""Client sampling: cohort sizes, no duplicates, and the documented distributions."""

from __future__ import annotations

import math
from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.party import Roster
from hansa.core.rng import Key
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.horizontal.engine.sampling import Fixed, Poisson, RoundRobin, Uniform, Weighted

DRAWS = 2000


def is_plausible(count: int, probability: float) -> bool:
    """Return whether a count is within five binomial standard deviations (false positive rate about 1e-6)."""
    return abs(count - DRAWS * probability) < 5 * math.sqrt(DRAWS * probability * (1 - probability))


@given(parties=st.integers(1, 60), cohort=st.integers(1, 80), seed=st.integers(0, 10**6))
def test_cohort_has_requested_size_and_no_duplicates(parties: int, cohort: int, seed: int) -> None:
    roster, key = Roster("client", parties), Key.root(seed)
    for sampling in (Uniform(), Weighted(tuple(float(i + 1) for i in range(parties)))):
        sampled = sampling.draw(key, roster, cohort)
        assert len(sampled) == min(cohort, parties) == len(set(sampled))
        assert set(sampled) <= set(roster)
        assert sampled == sampling.draw(key, roster, cohort)
    poisson = Poisson().draw(key, roster, cohort)
    assert len(poisson) == len(set(poisson))
    assert set(poisson) <= set(roster)


def test_uniform_samples_all_pairs_equally_often() -> None:
    roster = Roster("client", 6)
    pairs = Counter(frozenset(Uniform().draw(Key.root(1).child("c", i), roster, 2)) for i in range(DRAWS))
    assert len(pairs) == 15
    assert all(is_plausible(count, 1 / 15) for count in pairs.values())


def test_full_participation_keeps_roster_order() -> None:
    assert Uniform().draw(Key.root(0), Roster("client", 4), 9) == [f"client-{i}" for i in range(4)]


def test_weighted_samples_proportionally_without_replacement() -> None:
    weights = (1.0, 2.0, 3.0, 4.0)
    pairs = Counter(
        tuple(Weighted(weights).draw(Key.root(3).child("c", i), Roster("client", 4), 2)) for i in range(DRAWS)
    )
    for i, a in enumerate(weights):
        for j, b in enumerate(weights):
            if i != j:
                assert is_plausible(pairs[f"client-{i}", f"client-{j}"], a / 10 * b / (10 - a))


@given(parties=st.integers(1, 60), cohort=st.integers(1, 70))
def test_round_robin_respects_minimum_separation(parties: int, cohort: int) -> None:
    separation = Terms(None, None, cohort, sampling="turns").separation(parties)
    last, rounds = dict[str, int](), 3 * separation + 3
    for round in range(1, rounds + 1):
        sampled = RoundRobin().draw(Key.root(0), Roster("client", parties), cohort, round)
        assert len(sampled) == len(set(sampled)) == min(cohort, parties)
        assert all(round - last.get(name, round - separation) >= separation for name in sampled)
        last |= dict.fromkeys(sampled, round)
    assert len(last) == parties


@pytest.mark.slow
def test_poisson_samples_clients_independently() -> None:
    roster = Roster("client", 10)
    sampled = [Poisson().draw(Key.root(4).child("c", i), roster, 3) for i in range(DRAWS)]
    counts = Counter(name for names in sampled for name in names)
    assert all(is_plausible(counts[name], 0.3) for name in roster)
    sizes = np.array([len(names) for names in sampled])
    assert abs(sizes.mean() - 3.0) < 5 * math.sqrt(2.1 / DRAWS)
    assert abs(sizes.var() - 2.1) < 0.3
    together = sum("client-0" in names and "client-7" in names for names in sampled)
    assert is_plausible(together, 0.09)


def test_poisson_at_rate_one_selects_everyone() -> None:
    assert Poisson().draw(Key.root(0), Roster("client", 5), 5) == [f"client-{i}" for i in range(5)]


def test_sampling_does_not_materialize_a_million_clients() -> None:
    class Counting:
        asked = 0

        def __len__(self) -> int:
            return 1_000_000

        def __getitem__(self, index: int) -> str:
            self.asked += 1
            return f"client-{index}"

    for sampling in (Uniform(), Poisson(), RoundRobin()):
        population = Counting()
        sampled = sampling.draw(Key.root(0), population, 1000)  # type: ignore[arg-type]
        assert population.asked == len(sampled) < 1500


def test_fixed_returns_its_names() -> None:
    names = ("client-3", "client-1")
    assert [Fixed(names).draw(Key.root(i), Roster("client", 5), 1) for i in range(3)] == [list(names)] * 3


@pytest.mark.parametrize("weights", [(), (1.0, 0.0), (1.0, -1.0), (float("nan"),), (float("inf"),)])
def test_invalid_weights_are_rejected(weights: tuple[float, ...]) -> None:
    with pytest.raises(ConfigError, match="weight"):
        Weighted(weights)


def test_wrong_number_of_weights_is_rejected() -> None:
    with pytest.raises(ConfigError, match="2 weights for 3 parties"):
        Weighted((1.0, 2.0)).draw(Key.root(0), Roster("client", 3), 1)


@pytest.mark.parametrize(("names", "word"), [((), "at least one"), (("client-0", "client-0"), "twice")])
def test_invalid_fixed_names_are_rejected(names: tuple[str, ...], word: str) -> None:
    with pytest.raises(ConfigError, match=word):
        Fixed(names)


@pytest.mark.parametrize("name", ["client-5", "server", "client-00", "client--1", ""])
def test_unknown_fixed_name_is_rejected(name: str) -> None:
    with pytest.raises(ConfigError, match="no party is named"):
        Fixed((name,)).draw(Key.root(0), Roster("client", 5), 1)
