"""Builds the model of a plan's ``initial``, in the process that has the script's libraries."""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from functools import reduce
from typing import Any, Final

from hansa.client.description import Snapshot, take_snapshot
from hansa.client.generators import call_seeded
from hansa.client.models.views import make_view

_MAX_REBUILT_ELEMENTS: Final = 200_000_000
"""The size up to which a frozen part is built twice, to see whether it is random. A larger one counts as pretrained."""


def import_factory(name: str) -> Any:
    """Return the function or class that ``package.module:name`` names."""
    module, _, attributes = name.partition(":")
    return reduce(getattr, attributes.split("."), importlib.import_module(module))


def build_snapshot(factory: Callable[[], Any], seed: int, roles: Mapping[str, str]) -> Snapshot:
    """Return the model that ``factory`` builds with this seed. ``roles`` are the plan's, by name or glob pattern."""

    def find_role(name: str) -> str | None:
        # The most specific pattern counts. The learner, which applies the roles again, rejects a tie.
        patterns = [pattern for pattern in roles if fnmatchcase(name, pattern)]
        best = max(patterns, key=lambda pattern: len(pattern.replace("*", "")), default="")
        return roles.get(name, roles.get(best))

    def build(seed: int) -> Snapshot:
        return take_snapshot(make_view(call_seeded(factory, seed)), find_role)

    snapshot = build(seed)
    snapshot.description.seed = seed

    # A model class often draws its backbone at random, and each script then loads the pretrained weights.
    unsent = snapshot.description.unsent
    n_frozen = sum(math.prod(entry.shape) for entry in unsent.values() if entry.sketch is not None)
    if 0 < n_frozen <= _MAX_REBUILT_ELEMENTS:
        others = build(seed + 1).description.unsent
        is_random = any(name in others and others[name].sketch != entry.sketch for name, entry in unsent.items())
        for entry in unsent.values():  # this includes the backbone's zeros and ones, such as its biases
            entry.is_random = is_random and entry.sketch is not None

    return snapshot
