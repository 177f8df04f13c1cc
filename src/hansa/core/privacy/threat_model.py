"""The threat model that a protocol's or stage's module declares as ``THREAT_MODEL``."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Final, Literal, NamedTuple, TypeAlias, final

ADJUSTS_FOR_SITE: Final = "A model that adjusts for site"
"""Starts the sentence of a threat model that ``hansa explain`` prints even without ``-v``."""
THE_SERVER: Final = "the server's operator"
THE_GUEST: Final = "the guest"
EACH_HOST: Final = "each host"
"""How a leak names these roles. A review finds the words in stored statements, and adds who has the role in its run."""

Noise: TypeAlias = Literal["none", "others", "own"]


class Situation(NamedTuple):
    """How a plan uses the component whose threat model is wanted.

    Args:
        component: the protocol, query or stage.
        learner: the plan's learner.
        is_secure: whether the plan has secure aggregation.
        cohort: the number of parties in a sum; None if it is not known.
        runs_submitted_code: whether the data owners run code that comes with the plan.
        noise: whose noise gives a site strong DP against the receivers of its messages.
    """

    component: Any
    learner: Any
    is_secure: bool
    cohort: int | None
    runs_submitted_code: bool = False
    noise: Noise = "none"

    @property
    def is_exact(self) -> bool:
        """Whether no strong DP holds against the receivers of a site's messages."""
        return self.noise == "none"

    def meets(self, condition: Callable[[Situation], object] | None) -> bool:
        """Return whether a caveat with this condition concerns the plan."""
        try:
            return condition is None or bool(condition(self))
        except AttributeError:
            # A component that only extends a threat model may lack the setting, and then keeps the caveat.
            return True


class Harm(IntEnum):
    """How much a party learns, with the worst first."""

    RECORDS = 0
    """It can read something about single people."""
    INFERENCE = 1
    """It may be able to, depending on the data and on what else it knows."""
    SITE = 2
    """It learns about a site as a whole, or needs another party's help."""
    LIMITED = 3
    """It learns only what DP allows, or what the run is meant to publish."""


@final
@dataclass(frozen=True)
class Leak:
    """Something that a party can learn.

    Args:
        text: a clause in plain words that begins with that party, without a capital or a full stop.
        harm: its rank among the run's leaks.
        when: the condition under which it concerns a plan; None for always.
    """

    text: str
    harm: Harm
    when: Callable[[Situation], object] | None = field(default=None, kw_only=True)


@final
@dataclass(frozen=True)
class SiteOutput:
    """What each site sends under the protection of the plan's aggregation and noise, which decide what leaks from it.

    Args:
        noun: its name, in the plural.
        reading: what its receiver can do with it if it has no noise.
        harm, when: as for a :class:`Leak`.
        reader: its receiver.
    """

    noun: str
    reading: str = "may be able to reconstruct individual people's records"
    harm: Harm = Harm.INFERENCE
    reader: str = field(default=THE_SERVER, kw_only=True)
    when: Callable[[Situation], object] | None = field(default=None, kw_only=True)


@final
@dataclass(frozen=True)
class ThreatModel:
    """Who is trusted and what an adversary learns. ``hansa explain`` and the protocol reference print it.

    Args:
        text: one paragraph, which may use the inline markup of docstrings.
        extends: the module whose threat model also applies.
        if_exact: further sentences, which are omitted for a protocol that has ``record_level_dp``.
        only_if: the condition under which a sentence concerns a plan, by its first words. The reference lists all sentences.
        reveals: the same in plain words, for an owner's first screen. If a protocol neither has nor extends any, owners are
            told to assume the worst.
    """

    text: str = ""
    extends: str = ""
    if_exact: str = field(default="", kw_only=True)
    only_if: Mapping[str | tuple[str, ...], Callable[[Situation], object]] = field(
        default_factory=dict, kw_only=True, compare=False
    )
    reveals: tuple[Leak | SiteOutput, ...] = field(default=(), kw_only=True, compare=False)

    def describe(self, has_noise: bool, situation: Situation | None) -> str:
        """Return the sentences that concern a plan in this situation."""
        text = self.text if has_noise else f"{self.text} {self.if_exact}".strip()
        sentences = re.split(r"(?<=\.) ", text)
        for opening, applies in self.only_if.items():
            if situation is not None and not situation.meets(applies):
                sentences = [sentence for sentence in sentences if not sentence.startswith(opening)]

        # Submitted code decides what an update contains, so no protocol can promise that anything stays at a site.
        if situation is not None and situation.runs_submitted_code:
            sentences = [sentence for sentence in sentences if "never leave" not in sentence]
        return " ".join(sentences)
