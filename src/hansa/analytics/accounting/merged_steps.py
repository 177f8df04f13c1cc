"""Merges the steps of a flow diagram until each removes at least ``min_rows`` people.

After the criterion "discharged alive", the criterion "under 100" excludes one patient if the only centenarian lived, and
none if she died. So a step of a few people is merged with a neighbour, and so is a step of nobody.

The analyses of a study share the plan's criteria, and differ in their own steps, such as a ``where`` or missing values. If
they merged the criteria differently, their diagrams could be subtracted. The criteria are therefore merged among
themselves first. Steps that have no neighbour to merge with are taken off the rows read, which are then approximate.
Rounding would not do, because the exact rows used and the rounding interval together could reveal the number excluded.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import NamedTuple

import numpy as np

from hansa.core.tensor import Array


class Step(NamedTuple):
    """One step of a flow diagram, or several that are merged.

    Args:
        criteria: the names of its criteria.
        reasons: its phrases that complete "left out for".
        rows: the rows that it removes, with NaN where they are withheld; shape (slots,).
        people: a lower bound on the people in those rows.
    """

    criteria: tuple[str, ...]
    reasons: tuple[str, ...]
    rows: Array
    people: Array


class Diagram(NamedTuple):
    """The counts of a flow diagram, each of shape (slots,). The rows read are those of the steps plus those used.

    Args:
        read, steps, used: the counts.
        is_read_approximate: whether ``read`` may lack the rows of a few people, whose step then has zero rows.
    """

    read: Array
    steps: list[Step]
    used: Array
    is_read_approximate: bool = False


def merge_small_steps(diagram: Diagram, n_shared: int, min_rows: int, *, has_repeated_people: bool) -> Diagram:
    """Return a diagram that shows no step of fewer than ``min_rows`` people, in any slot.

    Args:
        diagram: the exact counts.
        n_shared: the number of leading steps that are the plan's criteria.
        min_rows: the fewest people in a step.
        has_repeated_people: whether a person may have rows in several steps, so that their people cannot be added.
    """
    if min_rows <= 1:
        return diagram

    def find_small_slots(step: Step) -> Array:
        # A withheld count shows nothing, and a site that has read no row takes no part.
        is_small: Array = (step.people < min_rows) & ~np.isnan(step.rows) & (diagram.read != 0)
        return is_small

    def join(first: Step, second: Step) -> Step:
        people = np.maximum(first.people, second.people) if has_repeated_people else first.people + second.people
        return Step(first.criteria + second.criteria, first.reasons + second.reasons, first.rows + second.rows, people)

    def merge(steps: Sequence[Step]) -> list[Step]:
        """Join each small step to the next, and a small last one to the one before."""
        merged: list[Step] = []
        for step in steps:
            if merged and find_small_slots(merged[-1]).any():
                merged[-1] = join(merged[-1], step)
            else:
                merged.append(step)

        if merged and find_small_slots(merged[-1]).any():
            merged[-2:] = [reduce(join, merged[-2:])]
        return merged

    shared = merge(diagram.steps[:n_shared])
    own = merge(diagram.steps[n_shared:])
    if shared and own and find_small_slots(own[0]).any() and not find_small_slots(shared[-1]).any():
        shared[-1] = join(shared[-1], own.pop())

    read = diagram.read
    steps = []
    is_read_approximate = False
    for step in (*shared, *own):
        is_small = find_small_slots(step)
        read = read - np.where(is_small, step.rows, 0)
        steps.append(step._replace(rows=np.where(is_small, 0.0, step.rows)))
        is_read_approximate |= bool(is_small.any())
    return Diagram(read, steps, diagram.used, is_read_approximate)
