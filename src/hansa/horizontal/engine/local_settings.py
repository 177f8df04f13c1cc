"""How an algorithm's own ``epochs``, ``local_steps`` or ``batch_size`` combine with the learner's.

A plan stores only the settings that differ from their defaults, so a setting at its default counts as not set.
"""

from __future__ import annotations

from typing import Any

from hansa.config.settings import read_settings
from hansa.core.capabilities import Requirements, get_capabilities
from hansa.core.capabilities.conflicts import resolve_overrides
from hansa.core.learner import Learner


def select_changed(protocol: Any, **fields: str) -> dict[str, Any]:
    """Return the protocol's settings that the user changed, for :attr:`Requirements.overrides`.

    >>> from hansa import PerFedAvg
    >>> select_changed(PerFedAvg(rounds=1, cohort=1, local_steps=3), steps="local_steps", batch_size="batch_size")
    {'steps': 3}

    Args:
        protocol: a dataclass.
        fields: the name of the protocol's field for each setting of the learner.
    """
    settings = read_settings(protocol, *fields.values())
    return {name: settings[field].value for name, field in fields.items() if not settings[field].is_default}


def get_overrides(requirements: Requirements, learner: Learner) -> dict[str, Any]:
    """Return the declared ``overrides`` and ``defaults`` that apply to this learner, as arguments of ``LocalWork``.

    Building the work from them ensures that it is what ``hansa explain`` shows.
    """
    return resolve_overrides(requirements, get_capabilities(learner))
