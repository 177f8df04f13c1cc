"""The names of the message classes that 0.7.0 has replaced by typed ones.

Programs know messages by those names: as the keys of a run's traffic, in a fault plan, and in a conformance test. A
simulation's checkpoint stores them too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

_PREDECESSORS: Final = {
    "SiteEvaluation": ("Scores", "PeerScores", "Measured", "Examined"),
    "TreeRules": ("Scores",),
    "ModelEvaluated": ("ModelScored", "OpenScores"),
}
"""By the name of a typed message's class, those of the classes in which its content was sent before."""


def name_as_declared(name: str, declared: Collection[str]) -> str:
    """Return the name under which a class is ``declared``: its own, or else a former one."""
    return name if name in declared else _find_former_name(name, declared)


def _find_former_name(name: str, declared: Collection[str]) -> str:
    return next((former for former in _PREDECESSORS.get(name, ()) if former in declared), name)


def group_by_former_name[Counts](traffic: Mapping[str, Counts], declared: Collection[str]) -> dict[str, list[Counts]]:
    """Group the counts of each class under the name that earlier releases gave them, among a plan's ``declared`` classes."""
    groups: dict[str, list[Counts]] = {}
    for name, counts in traffic.items():
        groups.setdefault(_find_former_name(name, declared), []).append(counts)
    return groups
