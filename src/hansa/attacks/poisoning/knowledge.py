"""The knowledge that an attack gets in a run, and how to state it to the user."""

from __future__ import annotations

from typing import Final, Literal

from hansa.attacks.poisoning.attack import Attack, Need, has_default_knowledge
from hansa.plan.attack import DESCRIBE_NEED

_DEFAULTS: Final[dict[Need, str]] = {
    "own": "It needs only a corrupt party's own data.",
    "several": (
        "It needs the updates of several parties. Unless knowledge is set, it knows the corrupt parties' data, or all"
        " parties' data if only one party is corrupt."
    ),
    "honest": "It needs the updates of honest parties. Unless knowledge is set, it knows all parties' data.",
}


def choose_knowledge(attack: Attack, attackers: int) -> Literal["corrupt", "all"]:
    """Return the knowledge that the user chose, or else the least with which this many corrupt parties can attack.

    >>> from hansa.attacks.poisoning import MinMax
    >>> choose_knowledge(MinMax(), 1), choose_knowledge(MinMax(), 2), choose_knowledge(MinMax(knowledge="corrupt"), 1)
    ('all', 'corrupt', 'corrupt')
    """
    if not has_default_knowledge(attack):
        return attack.knowledge
    if attack.needs == "honest" or (attack.needs == "several" and attackers < 2):
        return "all"
    return "corrupt"


def find_missing_knowledge(attack: Attack, attackers: int, population: int | None) -> str:
    """Return why the attack does not get the updates that it needs, with the remedy; empty if it gets them.

    Args:
        attack: the attack.
        attackers: the number of corrupt parties.
        population: the number of parties, or None if it is unknown.
    """
    if choose_knowledge(attack, attackers) == "corrupt":
        if attack.needs == "honest":
            return 'knowledge = "corrupt" hides the honest updates that it needs; remove knowledge, or set it to "all"'
        if attack.needs == "several" and attackers < 2:
            return (
                'with one corrupt party, knowledge = "corrupt" gives it only that party\'s update, but it needs several;'
                ' remove knowledge, or set it to "all"'
            )
        return ""

    if population is None:
        return ""
    n_honest = population - attackers
    if attack.needs == "honest" and n_honest == 0:
        return "it needs an honest party's update, but all parties are corrupt; corrupt fewer parties"
    if attack.needs == "several" and (n_honest == 1 or population == 1):
        return "it needs the updates of several honest parties, but there are fewer than two; add honest parties"
    return ""


def describe_knowledge(attack: Attack, attackers: int) -> str:
    """Return what the attackers are assumed to know, as the object of "knows"."""
    if choose_knowledge(attack, attackers) == "corrupt":
        return "the corrupt parties' data"
    if has_default_knowledge(attack):
        return "all parties' data, which it needs"
    return "all parties' data"


def describe_need(kind: type[Attack]) -> str:
    """Return full sentences on what an attack needs, and what it knows by default."""
    return _DEFAULTS[kind.needs]


DESCRIBE_NEED.provide(describe_need)
