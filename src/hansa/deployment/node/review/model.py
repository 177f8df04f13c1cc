"""The structure of a review, independent of how it is displayed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, final

from hansa.core.escaping import unmistakable
from hansa.core.plurals import format_count
from hansa.deployment.guard.run_facts import RoleFacts
from hansa.deployment.identity.names import HUB

Tone: TypeAlias = Literal["", "good", "open", "bad"]
"""Neutral, a formal guarantee, a caution, or a missing protection."""
MAX_SHOWN_MACHINES: Final = 10
"""The number of machines that a sentence names. It counts the rest, so that the first screen stays short."""


@final
@dataclass(frozen=True)
class Item:
    """A labelled statement.

    Args:
        label: a short noun phrase.
        text: one paragraph; may be empty if there are points or names.
        points: a list below the text.
        names: identifiers, such as columns.
        tone: its emphasis.
        is_detail: whether it concerns only specialists, so that the console lists it last.
    """

    label: str
    text: str = ""
    points: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    tone: Tone = ""
    is_detail: bool = False


@final
@dataclass(frozen=True)
class Section:
    """One question of the reviewer, with a one-sentence answer and the statements behind it."""

    key: str
    title: str
    lead: str
    items: tuple[Item, ...] = ()
    tone: Tone = ""


def name_machines(role: RoleFacts) -> str:
    """Name the other machines that run a role.

    >>> name_machines(RoleFacts(("hub",), 0, False)), name_machines(RoleFacts((), 2, True))
    ('the hub', '2 other sites, which the hub does not name')
    """
    shown = role.machines[:MAX_SHOWN_MACHINES]
    names = ["the hub" if name == HUB else unmistakable(name) for name in shown]
    n_further = role.unnamed + len(role.machines) - len(shown)
    if not n_further:
        return join_words(names)

    unnamed = format_count(n_further, "other site")
    if not names:
        return f"{unnamed}, which the hub does not name"
    return join_words([*names, unnamed])


def escape(text: str) -> str:
    """Escape the submitter's text without shortening it, because the part that is cut off could be the harmful one."""
    return unmistakable(text, len(text))


def join_words(words: Sequence[str]) -> str:
    """Join words as in "a, b and c"."""
    if len(words) < 2:
        return "".join(words)
    leading = ", ".join(words[:-1])
    return f"{leading} and {words[-1]}"


def as_sentence(text: str) -> str:
    """Capitalize a clause and end it with a full stop."""
    if not text:
        return ""
    return f"{text[0].upper()}{text[1:].removesuffix('.')}."
