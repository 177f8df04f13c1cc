"""Recognizing that a node of an earlier release could not read a plan. Such a refusal has no code, only its text."""

from __future__ import annotations

import re
from importlib.metadata import entry_points
from typing import Final

_READING_ERRORS: Final = (
    "plan: ",  # each mistake that the parser finds is a line with this prefix
    "codebook.",
    # The node has parsed the plan, but understands it in another way than the hub.
    "plan digest mismatch: ",
    "the plan has the digest ",
    "invalid offer: its roles differ ",
)
_LOCAL_CAUSE: Final = re.compile(r"\[policy\]|needs the .* extras?\b|cannot import|cannot be imported|No module named")
"""The parser also fails on what the node forbids or has not installed, which no upgrade changes."""
_UNKNOWN_COMPONENT: Final = re.compile(r" is named '([^']*)'")


def is_unreadable_plan(reason: str) -> bool:
    """Return whether a refusal reports a mistake in a plan that is not due to the node's policy or installation."""
    if not reason.startswith(_READING_ERRORS):
        return False

    mistakes = reason.split("\nplan: ")
    return any(not _LOCAL_CAUSE.search(mistake) and not _lacks_plugin(mistake) for mistake in mistakes)


def _lacks_plugin(mistake: str) -> bool:
    """Return whether the node does not know a component that this machine has from another package."""
    unknown = _UNKNOWN_COMPONENT.search(mistake)
    if unknown is None:
        return False
    return any(entry.group.startswith("hansa.") for entry in entry_points(name=unknown[1]))
