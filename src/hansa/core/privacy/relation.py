"""Neighbouring relations, and which guarantees imply which.

Epsilons compose only under one relation. A guarantee carries over to another relation if any two neighbours under that
relation are at most two steps apart under its own; two steps cost group privacy (Dwork and Roth, "The Algorithmic
Foundations of Differential Privacy", 2014, section 2.3).
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from hansa.core.privacy.claim import Adjacency, Unit

_COARSEST_FIRST: Final = ("client", "example", "label")
_MAX_EXPONENT: Final = 700.0
"""Slightly less than the largest argument of ``math.exp`` that does not overflow."""


class Relation(NamedTuple):
    """A privacy unit with its adjacency."""

    unit: Unit
    adjacency: Adjacency

    def __str__(self) -> str:
        return f"{self.unit}-level, {self.adjacency} adjacency"


def count_steps(source: Relation, target: Relation) -> int | None:
    """Return how many steps under ``source`` separate two neighbours under ``target``; None if no bound exists.

    A change to one example replaces its client's data, and a replacement is a removal followed by an addition.

    >>> client, example = Relation("client", "add/remove"), Relation("example", "add/remove")
    >>> count_steps(client, client), count_steps(client, example), count_steps(example, client)
    (1, 2, None)
    """
    if source == target:
        return 1

    finer = _COARSEST_FIRST.index(target.unit) > _COARSEST_FIRST.index(source.unit)
    if finer or (source.unit == target.unit and target.adjacency == "replace-one"):
        return 2 if source.adjacency == "add/remove" else 1
    return None


def apply_group_privacy(epsilon: float, delta: float) -> tuple[float, float]:
    """Return the guarantee for datasets two steps apart: (2 epsilon, (1 + e^epsilon) delta)."""
    group_delta = (1 + math.exp(min(epsilon, _MAX_EXPONENT))) * delta
    return 2 * epsilon, min(1.0, group_delta)
