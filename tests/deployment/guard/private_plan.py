"""A plan with differential privacy, whose runs spend a dataset's budget. The hub adds the noise, so that needs ``trust_hub``."""

from __future__ import annotations

PLAN = """
[protocol]
name = "fedavg"
rounds = 3
cohort = 2
quorum = 1.0
deadline = 20.0
[learner]
name = "softmax"
batch_size = 8
[[aggregation]]
name = "clip"
clip_norm = 1.0
[[aggregation]]
name = "mean"
weights = "uniform"
[[aggregation]]
name = "gaussian"
noise_multiplier = 4.0
[privacy]
epsilon = 2.0
"""
