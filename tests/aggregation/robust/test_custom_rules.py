"""A rule that a user writes gets the same updates and the same f as a built-in one, and clear errors for its mistakes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.robust import Combined, Rule, Tolerant, Vectors
from hansa.core.pipeline_typing import compose
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, regression

DATA = regression((8, 9, 7, 10, 6, 8, 9, 7, 10, 6), features=5)
PROTOCOL = hs.FedAvg(rounds=2, cohort=10, quorum=1.0)


def simulate(aggregation):
    return try_simulate(hs.Plan(PROTOCOL, LeastSquares(), aggregation), DATA)


def train(aggregation):
    return simulate(aggregation).raise_if_failed().params.flat


def trim_with_numpy(self, vectors, context):
    ordered = np.sort(np.stack(vectors.arrays), axis=0)
    return Combined(ordered[context.n_byzantine : vectors.count - context.n_byzantine].mean(axis=0))


@dataclass(frozen=True)
class PlainTrim(Rule):
    byzantine: Any

    combine = trim_with_numpy


@dataclass(frozen=True)
class TolerantTrim(Tolerant):
    combine = trim_with_numpy


@pytest.mark.parametrize("kind", [PlainTrim, TolerantTrim])
@pytest.mark.parametrize("byzantine", [3, 0.25, "auto"])
def test_byzantine_setting_reaches_the_rule(kind, byzantine):
    np.testing.assert_allclose(train(kind(byzantine)), train(hs.trimmed_mean(byzantine)), atol=1e-6)


@pytest.mark.parametrize(("byzantine", "expected"), [(0, 0), (None, 0), (2.0, 2), (np.int64(2), 2), (0.6, 6)])
def test_plain_rule_accepts_settings_that_a_tolerant_one_rejects(byzantine, expected):
    assert PlainTrim(byzantine).count_byzantine(10) == expected


@pytest.mark.parametrize("mixing", [hs.nnm(2), hs.arc(2), hs.bucketing(2), hs.bucketing(2) | hs.nnm(0.2)])
def test_arrays_are_the_mixed_updates(mixing):
    np.testing.assert_allclose(train(mixing | TolerantTrim(1)), train(mixing | hs.trimmed_mean(1)), atol=1e-6)


def test_mixed_arrays_equal_the_matrix_product():
    rng = np.random.default_rng(0)
    updates = rng.normal(size=(5, 7))
    first = rng.random((4, 5))
    second = rng.random((2, 4))

    mixed = Vectors(list(updates)).mix(first).mix(second)

    np.testing.assert_allclose(mixed.arrays, second @ first @ updates)


def test_tolerant_rule_is_named_after_its_class():
    with pytest.raises(ConfigError, match="TolerantTrim: byzantine must be"):
        TolerantTrim(0.7)


@pytest.mark.parametrize(
    ("compute", "message"),
    [
        (lambda updates: updates.mean(axis=0), "must return Combined(aggregate), not a value of type ndarray"),
        (lambda updates: Combined(updates.mean(axis=1)), "like each update, not (10,)"),
        (lambda updates: Combined(updates.mean()), "like each update, not ()"),
        (lambda updates: Combined(updates[0], np.ones(3)), "one weight for each of the 10 updates"),
    ],
)
def test_wrong_output_is_explained(compute, message):
    class Mistaken(Rule):
        def combine(self, vectors, context):
            return compute(np.stack(vectors.arrays))

    run = simulate(Mistaken())

    assert run.status == "failed"
    assert "Mistaken.combine" in run.cause
    assert message in run.cause


@dataclass(frozen=True)
class NarrowTrim(Rule[Update]):
    byzantine: int

    combine = trim_with_numpy


@dataclass(frozen=True)
class NarrowTolerantTrim(Tolerant[Update]):
    combine = trim_with_numpy


@pytest.mark.parametrize("stage", [hs.nnm(2), hs.bucketing(2), hs.clip(1.0), hs.quantize(8)])
@pytest.mark.parametrize(("kind", "base"), [(NarrowTrim, "Rule"), (NarrowTolerantTrim, "Tolerant")])
def test_rule_that_is_declared_for_plain_updates_is_told_to_drop_the_type_argument(stage, kind, base):
    with pytest.raises(ConfigError, match=rf"derive {kind.__name__} from {base}, without the type argument"):
        simulate(stage | kind(1))

    assert simulate(stage | PlainTrim(1)).status == "completed"


def test_type_argument_is_not_blamed_if_no_rule_accepts_the_input():
    with pytest.raises(ConfigError, match=r"a robust rule compares individual updates$"):
        compose([hs.mean(), NarrowTrim(1)])
