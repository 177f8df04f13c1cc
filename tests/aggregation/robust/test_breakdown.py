"""Breakdown points of the robust rules under omniscient, colluding attackers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest

from hansa.attacks.poisoning import Insight, Tailored
from hansa.core.tensor import Array
from tests.aggregation.robust.rule_cases import RULES, SELF_CONTAINED_RULES, aggregate

HONEST, ATTACKERS, SIZE = 19, 4, 60

ATTACKS: Mapping[str, Callable[[Array], Array]] = {
    "sign flip": lambda honest: -10 * honest.mean(axis=0),
    "noise": lambda honest: 100 * np.random.default_rng(9).standard_normal(SIZE),
    "a little is enough": lambda honest: honest.mean(axis=0) - 1.5 * honest.std(axis=0),
    "inner product": lambda honest: -0.5 * honest.mean(axis=0),
}
"""The update that all colluding clients send, as a function of the honest updates."""


def honest_updates(seed: int = 0) -> Array:
    """Return updates with a common direction plus noise of the same magnitude."""
    rng = np.random.default_rng(seed)
    return rng.standard_normal(SIZE) + rng.standard_normal((HONEST, SIZE))


@pytest.mark.slow(except_for=["a little is enough-meamed"])
@pytest.mark.parametrize("name", SELF_CONTAINED_RULES)
@pytest.mark.parametrize("attack", ATTACKS)
def test_colluding_attackers_do_not_reverse_the_aggregate(name: str, attack: str) -> None:
    for seed in range(2):
        honest = honest_updates(seed)
        rows = np.concatenate([np.tile(ATTACKS[attack](honest), (ATTACKERS, 1)), honest])
        result, honest_mean = aggregate(RULES[name](ATTACKERS), rows), honest.mean(axis=0)
        assert result @ honest_mean > 0.5 * (honest_mean @ honest_mean), seed
        assert np.linalg.norm(result - honest_mean) <= np.linalg.norm(honest - honest_mean, axis=1).max(), seed


def test_same_attacks_reverse_the_mean() -> None:
    honest = honest_updates()
    honest_mean = honest.mean(axis=0)
    for attack in ("sign flip", "noise"):
        rows = np.concatenate([np.tile(ATTACKS[attack](honest), (ATTACKERS, 1)), honest])
        assert rows.mean(axis=0) @ honest_mean < 0 or np.linalg.norm(rows.mean(axis=0)) > 10 * np.linalg.norm(
            honest_mean
        )


@pytest.mark.parametrize("name", [name for name in RULES if name not in ("mda", "fltrust")])
def test_adaptive_attack_stays_within_honest_range(name: str) -> None:
    """The attackers search for the most harmful perturbation by querying the rule, as in the attack's paper.

    ``mda`` is too slow for 33 queries, and ``fltrust`` has its own test.
    """
    honest = honest_updates()

    def aggregate_with(crafted: Array) -> Array:
        return aggregate(RULES[name](ATTACKERS), np.concatenate([np.tile(crafted, (ATTACKERS, 1)), honest]))

    honest_mean, radius = honest.mean(axis=0), np.linalg.norm(honest - honest.mean(axis=0), axis=1).max()
    unused: Any = dict.fromkeys(
        ("own", "params", "round", "cohort", "corrupt", "key", "common", "learner", "examples", "trained")
    )
    insight = Insight(known=lambda: honest, aggregate=aggregate_with, **unused)
    for perturbation in ("unit", "sign", "deviation"):
        crafted = Tailored(perturbation=perturbation).forged(insight)
        assert np.linalg.norm(aggregate_with(crafted) - honest_mean) <= radius


@pytest.mark.parametrize(
    ("name", "breakdown"), [("median", 19), ("geometric_median", 19), ("trimmed_mean", 5), ("meamed", 5)]
)
def test_rule_breaks_beyond_its_tolerance(name: str, breakdown: int) -> None:
    """The documented breakdown points are exact: with 19 honest clients, one attacker fewer is tolerated."""
    honest = honest_updates()

    def breaks(attackers: int) -> bool:
        rows = np.concatenate([np.full((attackers, SIZE), 1e6), honest])
        return bool(np.linalg.norm(aggregate(RULES[name](ATTACKERS), rows)) > 1e4)

    assert breaks(breakdown) and not breaks(breakdown - 1)
