"""The meaning of a text record's fields: which hold the text, the conversation and the label."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final
from unicodedata import normalize

from hansa.data.lazy.conversations import Conversation, read_chat, read_instruction, read_string
from hansa.errors import DataError, nearest

_DEFAULTS: Final = {
    "messages": ("messages", "conversations", "conversation"),
    "prompt": ("instruction", "prompt", "question"),
    "response": ("response", "output", "completion", "answer"),
    "text": ("text", "sentence", "content"),
    "label": ("label", "labels", "target"),
}
"""The usual keys of each field in public datasets, in order of preference."""
_NO_LABEL: Final = frozenset({"", "nan", "inf", "-inf", "n/a", "#n/a", "<na>", "null", "?"})
TASKS: Final = ("auto", "causal_lm", "classification", "regression")


@final
@dataclass(frozen=True)
class Fields:
    """The keys of a source's records; those that it does not use are empty.

    A source has one of three forms: ``text`` with an optional ``label``, ``prompt`` and ``response``, or ``messages``.
    """

    text: str = ""
    label: str = ""
    prompt: str = ""
    response: str = ""
    messages: str = ""

    def read_input(self, record: Mapping[str, Any]) -> str | Conversation:
        """Return a record's text or its conversation.

        Raises:
            DataError: a field is missing or empty, a part of the record would be lost, or it has no answer.
        """
        if self.text:
            return read_string(record, self.text)

        if self.prompt:
            conversation = read_instruction(record, self.prompt, self.response)
        else:
            conversation = read_chat(record, self.messages)

        if not conversation.list_answers():
            raise DataError(f"'{self.response or self.messages}' has no message with the role assistant to train on")
        return conversation

    def read_label(self, record: Mapping[str, Any]) -> str:
        """Return a record's label as a string; ``1``, ``1.0`` and ``true`` all give ``"1"``."""
        value = record.get(self.label)
        label = normalize("NFKC", str(value).strip())
        if not isinstance(value, str | int | float) or label.lower() in _NO_LABEL:
            raise DataError(f"'{self.label}' must be one class name or number; remove the record, or label it")

        try:
            number = float({"true": "1", "false": "0"}.get(label.lower(), label))
        except ValueError:
            return label

        return str(int(number)) if math.isfinite(number) and number.is_integer() else label


def find_fields(keys: Sequence[str], chosen: Fields, task: str, name: str) -> Fields:
    """Complete the user's choice of fields from the keys of the first records.

    Raises:
        DataError: a chosen field does not exist, or none holds a text.
    """
    matched = _match_fields(keys, chosen, name)

    is_supervised = task in ("classification", "regression") or bool(chosen.label)
    may_be_conversation = not chosen.text and not is_supervised
    if may_be_conversation:
        if matched.messages and not (chosen.prompt or chosen.response):
            return Fields(messages=matched.messages)
        if matched.prompt and matched.response:
            return Fields(prompt=matched.prompt, response=matched.response)

    # A record's only field is its text, whatever its key.
    text = matched.text
    if not text and len(keys) == 1 and not matched.label:
        text = keys[0]

    if not text and "chosen" in keys:
        raise DataError(f"{name} has preference pairs; to train on the better answers, set prompt= and response=chosen")
    if not text or (is_supervised and not matched.label):
        options = "label=" if text else "text=, with prompt= and response=, or with messages="
        raise DataError(f"{name} has the fields {', '.join(keys)[:200]}; choose among them with {options}")
    return Fields(text=text, label="" if task == "causal_lm" else matched.label)


def find_prompt_field(keys: Sequence[str], chosen: Fields, name: str) -> Fields:
    """Return the field of the ``messages`` or the ``prompt`` that a model is to answer. A record needs no response.

    Raises:
        DataError: none of several fields has a usual name.
    """
    matched = _match_fields(keys, chosen, name)
    if matched.messages and not chosen.prompt:
        return Fields(messages=matched.messages)

    prompt = keys[0] if len(keys) == 1 else matched.prompt or matched.text
    if not prompt:
        raise DataError(f"{name} has the fields {', '.join(keys)[:200]}; name one of them prompt or messages")
    return Fields(prompt=prompt)


def _match_fields(keys: Sequence[str], chosen: Fields, name: str) -> Fields:
    """Return each field's key: the user's choice, or else the first of its usual names that occurs."""
    by_lowercase = {key.strip().lower(): key for key in keys}
    matched = {}
    for field, usual_names in _DEFAULTS.items():
        choice = getattr(chosen, field)
        if choice and choice not in keys:
            raise DataError(f"{name} has no field '{choice}': {nearest(choice, keys)}")

        candidates = (by_lowercase[key] for key in usual_names if key in by_lowercase)
        matched[field] = choice or next(candidates, "")

    return Fields(**matched)
