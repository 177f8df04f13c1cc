"""Editions of the policy's defaults.

A safer default would change what an existing ``node.toml`` means. So the defaults come in editions, each named after
the release that introduced it. A node's home records the edition that was current when the node joined, and
``[policy] defaults`` selects another. A setting that the file gives always wins over the edition's value.

The defaults of the :class:`~hansa.deployment.Policy` class are those of edition 0.3.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hansa.config import schema
from hansa.core.disclosure.rules import NEW_NODE_RULES
from hansa.core.editions import LATEST_EDITION
from hansa.deployment.guard.policy.table import Policy

_SINCE_0_4: Final = {"trust_hub": False, "published_constructions_only": True, "check_every_delta": True}
_SINCE_0_5: Final = {**_SINCE_0_4, "disclosure": {"max_parameters_per_row": 0.33}}
_SINCE_0_6: Final = {
    **_SINCE_0_5,
    "disclosure": {"max_parameters_per_row": 0.33, "hide_empty_cells": False, "check_implied_counts": False},
    "allow_evaluation": True,
    "allow_checkpoints": True,
    "allow_okamoto_uchiyama": True,
    "allow_vertical_models": True,
}
_SINCE_0_7: Final = {**_SINCE_0_6, "allow_split_learning": False}
EDITIONS: Final[Mapping[str, Mapping[str, Any]]] = {
    "0.3": {},
    "0.4": {**_SINCE_0_4, "disclosure": {}},  # an empty table switches on every rule of the output checker
    "0.5": _SINCE_0_5,
    "0.6": _SINCE_0_6,
    "0.7": _SINCE_0_7,
    "0.8": {**_SINCE_0_7, "allow_shared_noise": True, "hold_retraining": True},
}
"""The settings that each edition adds to a ``[policy]`` table that lacks them, as TOML would give them.

The values of a released edition never change, so none of them may refer to a constant that describes a new node.
"""

SAFE_POLICY: Final = Policy(**{**EDITIONS[LATEST_EDITION], "disclosure": NEW_NODE_RULES})
"""The policy of a new node whose file sets nothing."""


def fill_defaults(policy: Mapping[str, Any], home_edition: str, note: schema.Note) -> dict[str, Any]:
    """Return a ``[policy]`` table in which the settings of an edition replace the key ``defaults``.

    >>> fill_defaults({"trust_hub": True}, "0.4", print)
    {'trust_hub': True, 'published_constructions_only': True, 'check_every_delta': True, 'disclosure': {}}

    Args:
        policy: the table in the standard spelling, before it is checked against the schema.
        home_edition: the edition that applies unless the table names one.
        note: called if the edition is unknown.
    """
    filled = dict(policy)
    edition = filled.pop("defaults", home_edition)
    if not isinstance(edition, str) or edition not in EDITIONS:
        known = " or ".join(f'"{name}"' for name in EDITIONS)
        note("policy", f"defaults must be {known}, not {edition!r}")
        return filled

    for setting, value in EDITIONS[edition].items():
        written = filled.setdefault(setting, value)
        if isinstance(value, Mapping) and isinstance(written, Mapping):
            filled[setting] = {**value, **written}
    return filled
