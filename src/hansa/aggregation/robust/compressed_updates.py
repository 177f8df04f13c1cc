"""Warnings about compression that defeats a robust rule.

A coordinate-wise rule discards each coordinate's extreme values. If most clients send 0 for a coordinate, these are the
only non-zero ones, so the model barely moves. Krum keeps one client's update per round, so compression errors no longer
average out, and error feedback cannot recover the discarded updates. Rules that average whole vectors are not affected,
nor is a projection that all clients share.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from hansa.config.schema import display_name
from hansa.core.capabilities import get_stage_facts

_REMEDY: Final = "Use geometric_median or multi_krum, or compress with random_k or an 8-bit quantize."


def warn_of_sparsity(rule: object, before: Sequence[Any]) -> tuple[str, ...]:
    """Return a warning for each stage before a coordinate-wise rule that declares ``sparsifies``."""
    name = display_name(type(rule))
    return tuple(
        f"{display_name(type(stage))} before {name} can lose much accuracy: each client sets different coordinates to 0,"
        f" and {name} discards the few non-zero values of a coordinate as outliers. {_REMEDY}"
        for stage in before
        if get_stage_facts(stage).sparsifies
    )


def warn_of_single_update(rule: object, before: Sequence[Any]) -> tuple[str, ...]:
    """Return a warning for each stage before a rule that selects one update, if it ``sparsifies`` or ``is_biased``."""
    name = display_name(type(rule))
    return tuple(
        f"{display_name(type(stage))} before {name} can lose much accuracy: {name} keeps one update per round, so the"
        f" compression error does not average out. {_REMEDY}"
        for stage in before
        if get_stage_facts(stage).sparsifies or get_stage_facts(stage).is_biased
    )
