"""An aggregation weights clients as the algorithm says, or the user is told before round 1."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.capabilities import compare_components, describe_effective_weights, list_requirements
from hansa.core.pipeline import stages
from hansa.testing import LeastSquares, SmallData, regression
from tests.horizontal import pipelines
from tests.horizontal.helpers import QUIET, model, run

SIZES = (2000, 20, 20, 20)
ROUNDS: dict[str, Any] = {"rounds": 1, "cohort": 4, "evaluation": QUIET}
WEIGHTED_SCAFFOLD = hs.Scaffold(**ROUNDS, weights="examples")
CLIP = hs.clip(100.0)
WEIGHTED_SUM = CLIP | hs.secure_sum(weights="examples", max_weight=2000)

# Client i has the constant label i, and one step of this learner takes a model to a client's label.
CONSTANT_LABELS = SmallData([(np.ones((size, 1)), np.full(size, float(i))) for i, size in enumerate(SIZES)])
EXACT_LEARNER = LeastSquares(hs.SGD(1.0), batch_size=2000, epochs=1)


def list_weight_conflicts(protocol: Any, aggregation: Any) -> list[Any]:
    plan = hs.Plan(protocol, LeastSquares(), aggregation)
    conflicts = compare_components(plan.protocol, plan.learner, stages=stages(plan.aggregation))
    return [conflict for conflict in conflicts if conflict.code.startswith("weights.")]


@pytest.mark.parametrize(
    ("protocol", "aggregation", "weights", "description"),
    [
        (hs.FedAvg(**ROUNDS), hs.mean(), SIZES, "by their number of examples"),
        (hs.FedAvg(**ROUNDS), hs.mean("uniform"), None, "equally (set by mean)"),
        (hs.FedAvg(**ROUNDS), CLIP | hs.secure_sum(), SIZES, "by their number of examples"),
        (hs.FedAvg(**ROUNDS), CLIP | hs.secure_sum(weights="uniform"), None, "equally (set by secure_sum)"),
        (hs.FedAvg(**ROUNDS), WEIGHTED_SUM, SIZES, "by their number of examples, up to 2000"),
        (hs.Scaffold(**ROUNDS), CLIP | hs.secure_sum(), None, "equally"),
        (hs.AdaBest(**ROUNDS, beta=0.0), hs.mean(), None, "equally"),
        (WEIGHTED_SCAFFOLD, CLIP | hs.secure_sum(), SIZES, "by their number of examples"),
        (
            hs.AdaBest(**ROUNDS, beta=0.0, weights="examples"),
            CLIP | hs.secure_sum(),
            SIZES,
            "by their number of examples",
        ),
    ],
)
def test_described_weights_are_the_applied_ones(
    protocol: Any, aggregation: Any, weights: Any, description: str
) -> None:
    outcome = run(protocol, CONSTANT_LABELS, EXACT_LEARNER, aggregation)
    np.testing.assert_allclose(model(outcome), np.average(range(4), weights=weights), atol=1e-5)

    plan = outcome.plan
    assert describe_effective_weights(list_requirements(plan.protocol, stages(plan.aggregation))) == description


def test_secure_sum_keeps_its_precision_when_it_follows_the_algorithm() -> None:
    data = regression((1, 2, 3, 900))
    protocol = replace(WEIGHTED_SCAFFOLD, rounds=2)
    secure = run(protocol, data, aggregation=hs.clip(5.0) | hs.secure_sum())
    plain = run(protocol, data, aggregation=hs.clip(5.0) | hs.mean())
    np.testing.assert_allclose(model(secure), model(plain), rtol=0, atol=1e-9)


@pytest.mark.parametrize("protocol", [hs.FedAvg(**ROUNDS), hs.FedSGD(**ROUNDS), hs.FedNova(**ROUNDS)], ids=type)
def test_round_zero_notes_that_default_weights_are_replaced(protocol: Any) -> None:
    learner = LeastSquares()
    note = run(protocol, CONSTANT_LABELS, learner, CLIP | hs.secure_sum(bits=24)).history[0].note
    assert "secure_sum gives them equal weights" in note
    assert "give secure_sum weights = 'examples'" in note

    for aggregation in (hs.mean("uniform"), CLIP | hs.secure_sum()):
        assert "weights" not in run(protocol, CONSTANT_LABELS, learner, aggregation).history[0].note


@pytest.mark.slow
def test_every_stage_that_levels_the_weights_is_named() -> None:
    secure_sums = {name: make for name, make in pipelines.MEANS.items() if name.endswith("_sum")}
    settings = ROUNDS | pipelines.COHORT
    for name, make_aggregation in (secure_sums | pipelines.NOISE | pipelines.RULES).items():
        if name == "secure_sum":  # it follows the algorithm's weights
            for protocol in (hs.FedAvg(**settings), hs.Scaffold(**settings, weights="examples")):
                assert not list_weight_conflicts(protocol, make_aggregation())
            continue

        (note,) = list_weight_conflicts(hs.FedAvg(**settings), make_aggregation())
        assert note.severity == "note"
        assert f"but {name} gives" in note.message
        assert ";" not in note.message

        conflicts = list_weight_conflicts(hs.Scaffold(**settings, weights="examples"), make_aggregation())
        assert [conflict.severity for conflict in conflicts] == ["warning"]


@pytest.mark.parametrize(
    ("protocol", "aggregation", "message"),
    [
        (WEIGHTED_SCAFFOLD, hs.mean("uniform"), "but mean gives them equal weights; remove weights from mean"),
        (WEIGHTED_SCAFFOLD, CLIP | hs.secure_sum(bits=24), "the size of the largest site as max_weight"),
        (hs.FedDyn(**ROUNDS), WEIGHTED_SUM, "weights = 'examples' of secure_sum has no effect"),
    ],
)
def test_contradictory_settings_get_a_warning(protocol: Any, aggregation: Any, message: str) -> None:
    with pytest.warns(UserWarning, match=message):
        run(protocol, CONSTANT_LABELS, EXACT_LEARNER, aggregation)
