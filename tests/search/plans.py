"""The plan file that the tests of grids vary."""

from __future__ import annotations

PLAN_TEXT = """
[protocol]
name = "fedavg"
rounds = 3
cohort = 2

[learner]
name = "softmax"
optimizer = { name = "sgd", learning_rate = 0.1 }

[data]
source = "sklearn:iris"
partition = { name = "dirichlet", alpha = 1.0 }
parties = 3
"""
