"""The result of one check."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, final

from hansa.core.escaping import printable

Verdict = Literal["ok", "warning", "problem"]
"""The severity of a finding."""
_MAX_LINE_LENGTH: Final = 8000
"""The number of characters after which a finding is truncated."""


@final
@dataclass(frozen=True)
class Diagnostic:
    """The result of one check.

    Args:
        verdict: "ok", "warning" or "problem".
        about: the part that was checked.
        text: the result, and a remedy if it is not ok.
    """

    verdict: Verdict
    about: str
    text: str

    def __str__(self) -> str:
        return printable(f"{self.verdict:<8} {self.about}: {self.text}", _MAX_LINE_LENGTH)
