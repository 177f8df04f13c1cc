"""How an algorithm's own ``epochs``, ``local_steps`` or ``batch_size`` combine with the learner's.

Such a field has a :class:`~hansa.config.settings.LearnerDefault`. A plan omits every setting that has its default value, so the
other machines of a run cannot know whether the user wrote that value out. It therefore always counts as not set, and a user who did
write it out is warned if the learner's setting applies instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields
from typing import Any

from hansa.config.settings import LearnerDefault
from hansa.core.capabilities import Requirements, get_capabilities
from hansa.core.capabilities.setting_conflicts import resolve_overrides
from hansa.core.learner import Learner


def select_changed(protocol: Any) -> dict[str, Any]:
    """Return the values that differ from their :class:`LearnerDefault`, by the learner's names, for ``Requirements.overrides``.

    >>> from hansa import PerFedAvg
    >>> select_changed(PerFedAvg(rounds=1, cohort=1, local_steps=3))
    {'steps': 3}
    """
    return {default.setting: value for default, value in _list_settings(protocol) if value != default}


def select_restated(protocol: Any) -> dict[str, Any]:
    """Return the values that the user gave although they equal their :class:`LearnerDefault`, by the learner's names."""
    return {
        default.setting: value
        for default, value in _list_settings(protocol)
        if value == default and not isinstance(value, LearnerDefault)
    }


def _list_settings(protocol: Any) -> Iterator[tuple[LearnerDefault, Any]]:
    """Yield the default and the value of each field that stands in for a setting of the learner."""
    for field in fields(protocol):
        if isinstance(field.default, LearnerDefault):
            yield field.default, getattr(protocol, field.name)


def get_overrides(requirements: Requirements, learner: Learner) -> dict[str, Any]:
    """Return the declared ``overrides`` and ``defaults`` that apply to this learner, as arguments of ``LocalWork``.

    Building the work from them ensures that it is what ``hansa explain`` shows.
    """
    return resolve_overrides(requirements, get_capabilities(learner))
