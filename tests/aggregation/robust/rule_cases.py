"""Every robust rule, with ways to apply one to plain vectors or in a small run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

import hansa as hs
from hansa.aggregation.robust import Combined, Rule, RuleContext, Vectors
from hansa.core.protocol import NOTHING, Aggregation, StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.testing import LeastSquares, regression

DATA = regression((8, 9, 7, 10, 6), features=5)
LEARNER = LeastSquares()
ROUNDS = 3

RULES: Mapping[str, Callable[[int], Any]] = {
    "median": lambda f: hs.median(),
    "trimmed_mean": hs.trimmed_mean,
    "meamed": hs.meamed,
    "krum": hs.krum,
    "multi_krum": hs.multi_krum,
    "bulyan": hs.bulyan,
    "geometric_median": lambda f: hs.geometric_median(),
    "mda": hs.mda,
    "caf": hs.caf,
    "dnc": hs.dnc,
    "norm_bound": lambda f: hs.norm_bound(),
    "exclude": lambda f: hs.norm_bound(1.5, exclude=True),
    "fltrust": lambda f: hs.fltrust("client-0"),
    "centered_clip": lambda f: hs.centered_clip(4.0),
    "flame": lambda f: hs.flame(0.0),
    "foolsgold": lambda f: hs.foolsgold(),
}
"""A factory for each rule, given the number f of Byzantine clients to tolerate."""


def plan(aggregation: Aggregation[Any, Any], learner: Any = LEARNER, rounds: int = ROUNDS) -> hs.Plan:
    protocol = hs.FedAvg(rounds=rounds, cohort=5, quorum=1.0, evaluation=hs.Evaluation(parties=0))
    return hs.Plan(protocol, learner, aggregation)


def combine(rule: Any, rows: Array, state: StageState = NOTHING) -> Combined:
    assert isinstance(rule, Rule)
    parties = [f"client-{i}" for i in range(len(rows))]
    return rule.combine(
        Vectors([np.array(row) for row in rows]),
        RuleContext(parties, rule.count_byzantine(len(rows)), Key.root(0), state),
    )


def aggregate(rule: Any, rows: Array) -> Array:
    return combine(rule, rows).delta


SELF_CONTAINED_RULES = [
    "median",
    "trimmed_mean",
    "meamed",
    "krum",
    "multi_krum",
    "bulyan",
    "geometric_median",
    "mda",
    "caf",
]
"""Rules that use no reference point besides the updates and tolerate arbitrary outliers."""
