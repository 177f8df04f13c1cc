"""What ``hansa init`` knows of the starter for chats, whose code needs PyTorch and so belongs to an optional part."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from hansa.core.services import Service
from hansa.starter.guesses import Guess


class ChatDraft(NamedTuple):
    """A starter plan's text, the lines that describe its data, and its guess of the persons."""

    text: str
    summary: list[str]
    guesses: list[Guess]


DRAFT_FOR_CHATS: Final[Service[Callable[..., ChatDraft]]] = Service("hansa.starter.chat_plan")
"""Drafts the plan, given the arguments of that module's ``draft_for_chats``."""
