"""The original of a learner that ``hansa submit`` has exported for a fleet's devices.

The plan that a hub runs has a stand-in, which keeps the user's ``[learner]`` table as plain data. Whoever uses the run's
model needs that learner again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hansa.core.initial_model import GRAPHS, UNTRAINED

EXPORTED: Final = "exported"
"""The stand-in's name in plans."""


def find_original_learner(plan_tables: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the ``[learner]`` table that a plan's stand-in replaces; None if the plan has no stand-in."""
    learner = plan_tables.get("learner")
    if not isinstance(learner, Mapping) or learner.get("name") != EXPORTED:
        return None

    original = learner.get("original")
    return original if isinstance(original, Mapping) else None


def restore_learner(plan_tables: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a plan's tables with its original learner, and without the inputs that only the stand-in reads.

    >>> restore_learner({"learner": {"name": "exported", "original": {"name": "mlp"}}, "inputs": {"graphs": "sha256:0"}})
    {'learner': {'name': 'mlp'}}
    """
    original = find_original_learner(plan_tables)
    if original is None:
        return plan_tables

    restored = {**plan_tables, "learner": original}
    inputs = restored.pop("inputs", None)
    if isinstance(inputs, Mapping):
        own_inputs = {name: reference for name, reference in inputs.items() if name not in (GRAPHS, UNTRAINED)}
        if own_inputs:
            restored["inputs"] = own_inputs
    return restored
