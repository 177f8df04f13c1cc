"""How an algorithm's own ``epochs``, ``local_steps`` or ``batch_size`` combine with the learner's.

A plan omits every setting that has its default value, so the other machines of a run cannot know whether the user wrote that value out.
A default therefore always counts as not set, and a user who did write it out is warned if the learner's setting applies instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from hansa.core.capabilities import Requirements, get_capabilities
from hansa.core.capabilities.setting_conflicts import resolve_overrides
from hansa.core.learner import Learner
from hansa.core.stated_settings import get_stated_names

Kind = TypeVar("Kind", bound=type)


class _StandIn(NamedTuple):
    """A field of an algorithm that stands in for a setting of the learner."""

    field: str
    default: int
    setting: str


def defers_to_learner(**settings: str) -> Callable[[Kind], Kind]:
    """Return a decorator for an algorithm with fields that yield to the learner's settings while they have their defaults.

    Place it directly above ``@dataclass``, and declare :func:`select_changed` as the ``overrides`` of the requirements.

    Args:
        settings: by field, the learner's setting that it stands in for: ``"epochs"``, ``"steps"`` or ``"batch_size"``.
    """

    def decorate(kind: Any) -> Any:
        kind._stand_ins = [_StandIn(name, getattr(kind, name), setting) for name, setting in settings.items()]
        return kind

    return decorate


def select_changed(protocol: Any) -> dict[str, Any]:
    """Return the fields of :func:`defers_to_learner` that differ from their defaults, by the learner's names.

    >>> from hansa import PerFedAvg
    >>> select_changed(PerFedAvg(rounds=1, cohort=1, local_steps=3))
    {'steps': 3}
    """
    changed = {}
    for field, default, setting in protocol._stand_ins:
        value = getattr(protocol, field)
        if value != default:
            changed[setting] = value

    return changed


def select_restated(protocol: Any) -> dict[str, Any]:
    """Return the fields of :func:`defers_to_learner` whose default the user wrote out, by the learner's names."""
    written = get_stated_names(protocol) or ()
    return {
        setting: default
        for field, default, setting in getattr(protocol, "_stand_ins", ())
        if field in written and getattr(protocol, field) == default
    }


def get_overrides(requirements: Requirements, learner: Learner) -> dict[str, Any]:
    """Return the declared ``overrides`` and ``defaults`` that apply to this learner, as arguments of ``LocalWork``.

    Building the work from them ensures that it is what ``hansa explain`` shows.
    """
    return resolve_overrides(requirements, get_capabilities(learner))
