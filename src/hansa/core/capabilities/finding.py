"""The outcome of comparing the components of a plan."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias, final

Severity: TypeAlias = Literal["error", "warning", "note"]


@final
@dataclass(frozen=True)
class Conflict:
    """One reason why the components of a plan do not fit together.

    Args:
        severity: whether the plan is rejected, runs with a warning, or only gets a note in ``hansa explain`` and in the
            record of round 0. A note is for a plan that is valid, but differs from what its user might expect.
        code: the kind of conflict, such as ``"feature.unsupported"`` or ``"setting.overridden"``.
        setting: the part of the plan that it concerns, such as ``"learner.optimizer.momentum"``.
        message: the cause and the remedy, for the user. That of a note has no semicolon, which separates a round's notes.
    """

    severity: Severity
    code: str
    setting: str
    message: str
