"""The rules of ``find_conflicts`` that compare an algorithm with the aggregation's stages."""

import pytest

from hansa.core.capabilities import ClientWeights, Requirements, WeightHandling, find_conflicts
from hansa.core.capabilities.updates import UpdateHandling, UpdateTracking


def compare(algorithm, stage):
    """Return the severity and code of each conflict, all of which must name both components."""
    conflicts = find_conflicts([Requirements(name="Algo", **algorithm), Requirements(name="stage", **stage)], None)
    for conflict in conflicts:
        assert conflict.setting == "aggregation"
        assert "Algo" in conflict.message and "stage" in conflict.message
    return [(conflict.severity, conflict.code) for conflict in conflicts]


@pytest.mark.parametrize(
    ("weights", "handling", "expected"),
    [
        (ClientWeights("examples"), WeightHandling("reported"), []),
        (ClientWeights("uniform", "required"), WeightHandling("uniform"), []),
        (ClientWeights("examples"), WeightHandling("uniform", is_chosen=True), []),
        (ClientWeights("examples"), WeightHandling("uniform"), [("note", "weights.replaced")]),
        (ClientWeights("examples", "chosen"), WeightHandling("uniform"), [("warning", "weights.overridden")]),
        (
            ClientWeights("own", "required"),
            WeightHandling("listed", is_chosen=True),
            [("warning", "weights.overridden")],
        ),
        (ClientWeights("uniform"), WeightHandling("reported", is_chosen=True), [("warning", "weights.unused")]),
    ],
)
def test_stage_that_changes_the_weights_is_reported(weights, handling, expected):
    assert compare({"weights": weights}, {"weight_handling": handling}) == expected


@pytest.mark.parametrize(
    ("tracking", "effect", "expected"),
    [
        (None, "unknown", []),
        (UpdateTracking(), "known", []),
        (UpdateTracking(), "delayed", []),
        (UpdateTracking(), "unknown", [("warning", "state.inconsistent")]),
        (UpdateTracking(replaces_error_feedback=True), "delayed", [("note", "compression.feedback_replaced")]),
    ],
)
def test_stage_that_client_state_cannot_follow_is_reported(tracking, effect, expected):
    assert compare({"update_tracking": tracking}, {"update_handling": UpdateHandling(effect)}) == expected
