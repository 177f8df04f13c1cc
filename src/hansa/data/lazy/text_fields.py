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
_DEFAULTS: Final = {
    "messages": ("messages", "conversations", "conversation"),
    "prompt": ("instruction", "prompt", "question"),
    "response": ("response", "output", "completion", "answer"),
    "text": ("text", "sentence", "content"),
    "label": ("label", "labels", "target"),
}
_CONTEXT: Final = ("input", "context")
_ROLES: Final = {"human": "user", "gpt": "assistant"}
_NO_LABEL: Final = frozenset({"", "nan", "inf", "-inf", "n/a", "#n/a", "<na>", "null", "?"})
TASKS: Final = ("auto", "causal_lm", "classification", "regression")


@final
@dataclass(frozen=True)
class Fields:
    """The keys of a source's records; those that it does not use are empty."""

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
            context = (record[key] for key in _CONTEXT if key not in (self.prompt, self.response) and record.get(key))
            prompt = "\n\n".join([_read_string(record, self.prompt), *map(str, context)])
            answer = {"role": "assistant", "content": _read_string(record, self.response)}
            system = [{"role": "system", "content": str(record["system"])}] if record.get("system") else []
            return [*system, {"role": "user", "content": prompt}, answer]

        turns = _read_turns(record.get(self.messages))
        if not any(turn["role"] == "assistant" for turn in turns):
            raise DataError(f"'{self.messages}' has no message with the role assistant")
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
    try:
        messages = json.loads(value) if isinstance(value, str) else value
        pairs = [(turn.get("role", turn.get("from")), turn.get("content", turn.get("value"))) for turn in messages]
    except (AttributeError, TypeError, ValueError):
        pairs = []

    if not pairs or not all(isinstance(part, str) for pair in pairs for part in pair):
        raise DataError("the messages must be a list of objects with the strings role and content")
    return [{"role": _ROLES.get(role.lower(), role.lower()), "content": content} for role, content in pairs]


def find_fields(keys: Sequence[str], given: Fields, task: str, name: str) -> Fields:
    """Complete the user's choice of fields from the keys of the first records.

    Raises:
        DataError: a chosen field does not exist, or none holds a text.
    """
    by_lowercase = {key.strip().lower(): key for key in keys}
    matched_keys = {}
    for field, defaults in _DEFAULTS.items():
        chosen = getattr(given, field)
        if chosen and chosen not in keys:
            raise DataError(f"{name} has no field '{chosen}': {nearest(chosen, keys)}")
        matched_keys[field] = chosen or next((by_lowercase[key] for key in defaults if key in by_lowercase), "")

    is_supervised = task in ("classification", "regression") or bool(given.label)
    if not (given.text or is_supervised):
        if matched_keys["messages"] and not given.prompt:
            return Fields(messages=matched_keys["messages"])
        if matched_keys["prompt"] and matched_keys["response"]:
            return Fields(prompt=matched_keys["prompt"], response=matched_keys["response"])

    text = matched_keys["text"] or (keys[0] if len(keys) == 1 and not matched_keys["label"] else "")
    if not text or (is_supervised and not matched_keys["label"]):
        options = "label=" if text else "text=, with prompt= and response=, or with messages="
        raise DataError(f"{name} has the fields {', '.join(keys)[:200]}; choose among them with {options}")
    return Fields(text=text, label="" if task == "causal_lm" else matched_keys["label"])
