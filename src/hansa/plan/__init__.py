"""The plan: the run configuration that all parties agree on, identified by its digest.

A plan is data, not code. A TOML file and the equivalent Python value have the same digest::

    name = "digits"
    seed = 7

    [protocol]
    name = "fedavg"
    rounds = 50
    cohort = 10

    [learner]
    name = "softmax"
    optimizer = { name = "sgd", learning_rate = 0.05 }

    [[aggregation]]
    name = "clip"
    clip_norm = 10.0

    [[aggregation]]
    name = "mean"

    [data]
    source = "sklearn:digits"
    parties = 100
    partition = { name = "dirichlet", alpha = 0.3 }
"""

from hansa.config.toml import inline as inline
from hansa.config.toml import to_toml as to_toml
from hansa.plan.data_spec import DataSpec as DataSpec
from hansa.plan.defaults.implied_parts import NoLearner as NoLearner
from hansa.plan.parsing import ATTACK as ATTACK
from hansa.plan.parsing import BESIDE as BESIDE
from hansa.plan.plan import Budget as Budget
from hansa.plan.plan import Plan as Plan
from hansa.plan.plan import load as load
from hansa.plan.plan import parse as parse
from hansa.plan.plan import plain as plain

__all__ = ["ATTACK", "BESIDE", "Budget", "DataSpec", "NoLearner", "Plan", "inline", "load", "parse", "plain", "to_toml"]
