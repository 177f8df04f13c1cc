"""The threat model that a protocol's or stage's module declares as ``THREAT_MODEL``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Final, Literal, NamedTuple, TypeAlias, final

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
class ThreatStatement:
    """One or more sentences of a threat model, and the plans that they concern.

    Submitted code decides what an update contains, so a promise that something stays at a site needs this condition:

    >>> promise = ThreatStatement("A head never leaves its client.", when=lambda run: not run.runs_submitted_code)

    Args:
        text: full sentences, which may use the inline markup of docstrings.
        when: returns whether they concern a plan; None for always. Its argument has the plan's ``component``,
            ``learner``, ``is_secure``, ``cohort`` and ``runs_submitted_code``. The reference lists all statements.
        if_exact: whether they are omitted for a protocol that has ``record_level_dp``.
        is_prominent: whether ``hansa explain`` prints their paragraph even without ``-v``.
    """

    text: str
    when: Callable[[Situation], object] | None = field(default=None, kw_only=True, compare=False)
    if_exact: bool = field(default=False, kw_only=True)
    is_prominent: bool = field(default=False, kw_only=True)


@final
@dataclass(frozen=True)
class ThreatModel:
    """Who is trusted and what an adversary learns. ``hansa explain`` and the protocol reference print it.

    Args:
        text: the opening of its paragraph, which concerns every plan. It may use the inline markup of docstrings.
        extends: the module whose threat model also applies.
        statements: the rest of the paragraph, in order.
        reveals: the same in plain words, for an owner's first screen. If a protocol neither has nor extends any, owners are
            told to assume the worst.
    """

    text: str = ""
    extends: str = ""
    reveals: tuple[Leak | SiteOutput, ...] = field(default=(), kw_only=True, compare=False)
    statements: Sequence[ThreatStatement] = field(default=(), kw_only=True)

    def select(self, has_noise: bool, situation: Situation | None) -> list[ThreatStatement]:
        """Return the statements that concern a plan in this situation, beginning with the opening."""
        statements = [ThreatStatement(self.text), *self.statements] if self.text else list(self.statements)
        if has_noise:
            statements = [statement for statement in statements if not statement.if_exact]
        return [statement for statement in statements if situation is None or situation.meets(statement.when)]

    def describe(self, has_noise: bool, situation: Situation | None) -> str:
        """Return the sentences that concern a plan in this situation."""
        return " ".join(statement.text for statement in self.select(has_noise, situation))
