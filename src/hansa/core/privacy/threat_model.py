"""The threat model that a protocol's or stage's module declares as ``THREAT_MODEL``."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, final


class Situation(NamedTuple):
    """How a plan uses the component whose threat model is wanted.

    Args:
        component: the protocol, query or stage.
        learner: the plan's learner.
        is_secure: whether the plan has secure aggregation.
        cohort: the number of parties in a sum; None if it is not known.
        runs_submitted_code: whether the data owners run code that comes with the plan.
    """

    component: Any
    learner: Any
    is_secure: bool
    cohort: int | None
    runs_submitted_code: bool = False


@final
@dataclass(frozen=True)
class ThreatModel:
    """Who is trusted and what an adversary learns. ``hansa explain`` and the protocol reference print it.

    Args:
        text: one paragraph, which may use the inline markup of docstrings.
        extends: the module whose threat model also applies.
        if_exact: further sentences, which are omitted for a protocol that has ``record_level_dp``.
        only_if: the condition under which a sentence concerns a plan, by its first words. The reference lists all sentences.
    """

    text: str = ""
    extends: str = ""
    if_exact: str = field(default="", kw_only=True)
    only_if: Mapping[str | tuple[str, ...], Callable[[Situation], object]] = field(
        default_factory=dict, kw_only=True, compare=False
    )

    def describe(self, has_noise: bool, situation: Situation | None) -> str:
        """Return the sentences that concern a plan in this situation."""
        text = self.text if has_noise else f"{self.text} {self.if_exact}".strip()
        sentences = re.split(r"(?<=\.) ", text)
        for opening, applies in self.only_if.items():
            # A component that only extends this threat model may lack the setting, and then keeps the sentence.
            with suppress(AttributeError):
                if situation is not None and not applies(situation):
                    sentences = [sentence for sentence in sentences if not sentence.startswith(opening)]

        # Submitted code decides what an update contains, so no protocol can promise that anything stays at a site.
        if situation is not None and situation.runs_submitted_code:
            sentences = [sentence for sentence in sentences if "never leave" not in sentence]
        return " ".join(sentences)
