"""An upgrade adds settings, which a stored standing approval does not list."""

import pytest

from hansa.core.privacy.claim import DPClaim
from hansa.deployment.guard.standing.settings import format_claims, is_default_added_since

PLAN = """
[protocol]
name = "fedavg"
evaluation = { pool_scores = true }

[learner]
name = "script"
config = { export = false }

[[aggregation]]
name = "mean"

[privacy]
epsilon = 1.0
evaluation_share = 0.2
"""


@pytest.mark.parametrize(
    ("name", "approved", "current", "is_covered"),
    [
        ("protocol.added", None, "False", True),
        ("protocol.evaluation.pool_scores", None, "True", False),
        ("learner.config.export", None, "False", False),
        ("protocol.rounds", "3", "30", False),
        ("protocol.rounds", "3", None, False),
        ("privacy", "{'epsilon': 1.0}", "{'added': None, 'epsilon': 1.0}", True),
        ("privacy", "{'epsilon': 0.5}", "{'added': None, 'epsilon': 1.0}", False),
        ("privacy", "{'epsilon': 1.0}", "{'epsilon': 1.0, 'evaluation_share': 0.2}", False),
        ("aggregation", "[{'name': 'mean'}]", "[{'added': 1, 'name': 'mean'}]", True),
        ("aggregation", "[{'name': 'clip'}, {'name': 'mean'}]", "[{'name': 'mean'}]", False),
        ("the machines", "north@north", "south@south", False),
    ],
)
def test_only_an_added_default_is_no_change(name, approved, current, is_covered):
    assert is_default_added_since(name, approved, current, PLAN) is is_covered


def test_a_claim_has_the_text_that_an_approval_of_0_7_0_stores():
    claim = DPClaim("example", "add/remove", "DP-SGD", 3.0, 1e-5, example_replace_epsilon=6.72)

    assert format_claims((claim,)) == (
        "(DPClaim(unit='example', adjacency='add/remove', mechanism='DP-SGD', epsilon=3.0, delta=1e-05, budget=None,"
        " noise_multiplier=None, clip_norm=None, rounds=None, sampling='', note='', replace_epsilon=None, assumptions=(),"
        " releases=None, exclusions=(), metric_exclusions=(), noise_source=None, is_per_round=False,"
        " has_public_noise=False),)"
    )
