"""How well language models answer chats, as plain data that run folders and pages share.

:mod:`hansa.learners.torch.chat_scoring` and :mod:`hansa.learners.torch.memorization` compute it.
"""

from __future__ import annotations

import msgspec


class ChatScores(msgspec.Struct, frozen=True):
    """The scores of one answer, or their means over several.

    Args:
        exact_match: whether it equals the reference, apart from its reasoning and the whitespace around it.
        token_overlap: the F1 score of its words against the reference's, as in SQuAD.
        stop_rate: whether the model ended it by itself, within the limit of new tokens.
    """

    exact_match: float
    token_overlap: float
    stop_rate: float


class ChatComparison(msgspec.Struct, frozen=True, kw_only=True):
    """The scores of several models on the same chats.

    Args:
        models: each model's scores, by its name for readers; empty if none could be scored.
        chats: the number of scored chats.
        available: the number of chats of which they are a sample.
        is_held_out: whether the chats are known not to have trained the models.
        notes: what a reader must know about the scores, as sentences without a full stop.
    """

    models: dict[str, ChatScores] = {}
    chats: int = 0
    available: int = 0
    is_held_out: bool = True
    notes: list[str] = []


class MemorizedAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A training answer that an adapter completes.

    Args:
        start: the text that the model was given.
        text: the whole answer.
        location: the file and the line of the first chat that has it.
        chats, persons: how many of each have it.
    """

    start: str
    text: str
    location: str
    chats: int
    persons: int


class Completions(msgspec.Struct, frozen=True):
    """How many distinct answers an adapter has ``completed``, of those that were ``tried``, which are a part of ``total``."""

    completed: int
    tried: int
    total: int


class Memorization(msgspec.Struct, frozen=True, kw_only=True):
    """The answers of few persons that an adapter completes from their start, although its base does not.

    Args:
        training: the counts for the training answers.
        held_out: those for the answers that only held-out chats have, which show what the adapter can guess.
        max_persons: the most persons that a counted answer belongs to.
        examples: the first of the completed training answers. They quote the data, so no report or run folder holds them.
    """

    training: Completions
    held_out: Completions
    max_persons: int
    examples: list[MemorizedAnswer] = []
