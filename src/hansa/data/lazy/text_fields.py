"""The meaning of a text record's fields: which hold the text, the conversation and the label."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final
from unicodedata import normalize

from hansa.errors import DataError, nearest

Turns = list[dict[str, str]]
"""A conversation: each turn has a ``role`` and a ``content``."""
_DEFAULTS: Final = {
    "messages": ("messages", "conversations", "conversation"),
    "prompt": ("instruction", "prompt", "question"),
    "response": ("response", "output", "completion", "answer"),
    "text": ("text", "sentence", "content"),
    "label": ("label", "labels", "target"),
}
"""The usual keys of each field in public datasets, in order of preference."""
_CONTEXT: Final = ("input", "context")
"""The keys whose text follows an instruction's prompt."""
_ROLES: Final = {"human": "user", "gpt": "assistant"}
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

    def read_input(self, record: Mapping[str, Any]) -> str | Turns:
        """Return a record's text, or its conversation as dicts of ``role`` and ``content``.

        Raises:
            DataError: a field is missing or empty, or no turn is the assistant's.
        """
        if self.text:
            return _read_string(record, self.text)

        if self.prompt:
            return self._read_instruction(record)

        turns = _read_turns(record.get(self.messages))
        if not any(turn["role"] == "assistant" for turn in turns):
            raise DataError(f"'{self.messages}' has no message with the role assistant")
        return turns

    def _read_instruction(self, record: Mapping[str, Any]) -> Turns:
        """Return a prompt and its response as a conversation, with the record's context and system prompt."""
        paragraphs = [_read_string(record, self.prompt)]
        for key in _CONTEXT:
            if key not in (self.prompt, self.response) and record.get(key):
                paragraphs.append(str(record[key]))

        turns = []
        if record.get("system"):
            turns.append({"role": "system", "content": str(record["system"])})
        turns.append({"role": "user", "content": "\n\n".join(paragraphs)})
        turns.append({"role": "assistant", "content": _read_string(record, self.response)})
        return turns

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


def _read_string(record: Mapping[str, Any], key: str) -> str:
    value = record.get(key)
    if isinstance(value, bool) or not isinstance(value, str | int | float) or not str(value).strip():
        raise DataError(f"'{key}' is missing, empty or not a string; remove the record")
    return str(value)


def _read_turns(value: Any) -> Turns:
    """Read messages with the keys ``role`` and ``content``, or ``from`` and ``value``; they may be a JSON string."""
    try:
        messages = json.loads(value) if isinstance(value, str) else value
        pairs = [(turn.get("role", turn.get("from")), turn.get("content", turn.get("value"))) for turn in messages]
    except AttributeError, TypeError, ValueError:
        pairs = []

    if not pairs or not all(isinstance(part, str) for pair in pairs for part in pair):
        raise DataError("the messages must be a list of objects with the strings role and content")
    return [{"role": _ROLES.get(role.lower(), role.lower()), "content": content} for role, content in pairs]


def find_fields(keys: Sequence[str], chosen: Fields, task: str, name: str) -> Fields:
    """Complete the user's choice of fields from the keys of the first records.

    Raises:
        DataError: a chosen field does not exist, or none holds a text.
    """
    matched = _match_fields(keys, chosen, name)

    is_supervised = task in ("classification", "regression") or bool(chosen.label)
    may_be_conversation = not chosen.text and not is_supervised
    if may_be_conversation:
        if matched.messages and not chosen.prompt:
            return Fields(messages=matched.messages)
        if matched.prompt and matched.response:
            return Fields(prompt=matched.prompt, response=matched.response)

    # A record's only field is its text, whatever its key.
    text = matched.text
    if not text and len(keys) == 1 and not matched.label:
        text = keys[0]

    if not text or (is_supervised and not matched.label):
        options = "label=" if text else "text=, with prompt= and response=, or with messages="
        raise DataError(f"{name} has the fields {', '.join(keys)[:200]}; choose among them with {options}")
    return Fields(text=text, label="" if task == "causal_lm" else matched.label)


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
