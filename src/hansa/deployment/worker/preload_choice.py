"""Chooses what a machine imports ahead for its next workers: what its earlier runs have used.

A policy allows many methods, of which a node uses a few. Importing the libraries of all would cost every node seconds at its
start, and hundreds of megabytes. The names come from Hansa's own tables, so a plan cannot choose the code that is imported.
"""

from __future__ import annotations

from collections import deque
from typing import Final, final

from hansa.config.built_in_entries import COMPONENTS, QUERIES, Group
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.deployment.wire.worker_messages import Described

_LEARNERS: Final = {
    "linear": "hansa.learners:Linear",
    "softmax": "hansa.learners:Softmax",
    "mlp": "hansa.learners:MLP",
    "boosted_trees": "hansa.learners:BoostedTrees",
    "script": "hansa.learners:Script",
    "torch": "torch",
    "torch_loop": "torch",
    "sklearn": "sklearn.linear_model",
}
"""What to import for each learner. The libraries of the others may start threads, after which a process cannot fork safely."""
_FOR_QUERIES: Final = (*(query.path for query in QUERIES.values()), "hansa.core.expressions.parser")
_MAX_PLANS: Final = 256


@final
class Preloads:
    """The import paths for the plans that were described most recently. Only a plan that then runs has them imported."""

    def __init__(self) -> None:
        self._recent: deque[tuple[int, list[str]]] = deque(maxlen=_MAX_PLANS)

    def record(self, described: Described) -> None:
        """Choose the paths for a plan."""
        self._recent.append((hash(described.plan), list_preloads(described.summary)))

    def find(self, plan: str) -> list[str]:
        """Return the paths for a plan in its resolved form; none if it was not described."""
        return dict(self._recent).get(hash(plan), [])


def list_preloads(summary: PlanSummary) -> list[str]:
    """Return the import paths, ``module`` or ``module:Name``, that a further run of this kind needs."""
    paths = _find_paths("protocols", [summary.protocol])
    paths += _find_paths("stages", [stage.name for stage in summary.stages])
    if summary.queries:
        paths += _FOR_QUERIES

    learner = summary.learner
    if learner in _LEARNERS:
        paths.append(_LEARNERS[learner])
    return paths


def _find_paths(group: Group, names: list[str]) -> list[str]:
    """Return the import paths of those components that are built in."""
    return [COMPONENTS[group][name].path for name in names if name in COMPONENTS[group]]
