"""Conversion of a chat record, in any common format, to OpenAI's messages and tools.

Chat templates read OpenAI's form. The other formats are ShareGPT's, Alpaca's, and TRL's prompts and completions. A part of
one that has no place in that form is refused, because the model would otherwise train on something that the file does not say.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, final

from hansa.errors import DataError

type Message = dict[str, Any]

REASONING_KEYS: Final = ("reasoning_content", "thinking", "reasoning")
"""The names under which files store an answer's reasoning, and under which templates look for it."""

_ROLES: Final = {
    **{role: role for role in ("system", "developer", "user", "assistant", "tool")},
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "model", "bot", "ai", "function_call"), "assistant"),
    **dict.fromkeys(("function", "observation", "ipython"), "tool"),
}
_SYSTEM_KEYS: Final = ("system", "system_prompt", "system_message")
_CONTEXT_KEYS: Final = ("input", "context", "question")
_INSTRUCTION_KEYS: Final = (*_CONTEXT_KEYS, "history", "instruction", "prompt", "response", "output", "completion")
_PART_KEYS: Final = frozenset({"type", "text"})
_TEXT_PARTS: Final = ("text", "input_text", "output_text")
_ATTACHMENT_KEYS: Final = ("image", "images", "video", "videos", "audio", "audios", "documents")
_VERDICT_KEYS: Final = ("label", "kto_tag")
_JSON_MESSAGES: Final = re.compile(r'\s*\[\s*\{.*"role"\s*:\s*"(user|assistant|system)"', re.DOTALL)
_PREFERENCE_KEYS: Final = ("chosen", "rejected")


@final
@dataclass(frozen=True)
class Conversation:
    """A chat in OpenAI's form.

    Args:
        messages: each has a ``role`` and a string as its ``content``, and may have ``tool_calls`` or reasoning.
        tools: the schemas of the functions that the assistant may call.
        options: further variables of the chat template, such as ``enable_thinking``.
        context: the number of leading messages that are not trained on, even if they are the assistant's.
    """

    messages: Sequence[Message]
    tools: Sequence[Mapping[str, Any]] = ()
    options: Mapping[str, Any] = field(default_factory=dict)
    context: int = 0

    def list_answers(self) -> list[int]:
        """Return the positions of the messages that are trained on."""
        positions = range(self.context, len(self.messages))
        return [position for position in positions if self.messages[position]["role"] == "assistant"]

    def head(self, count: int) -> Conversation:
        """Return the conversation up to, but without, the message at this position."""
        return replace(self, messages=self.messages[:count])


def read_chat(record: Mapping[str, Any], key: str) -> Conversation:
    """Return the conversation in a record whose field ``key`` lists the messages.

    Raises:
        DataError: the record is malformed, or a part of it would be lost.
    """
    record = _drop_missing(record)
    conversation = _assemble(record, [], _read_list(record.get(key), key), chosen=(key,))

    # Many datasets repeat the prompt or the response beside the messages, which loses nothing.
    written = "".join(message["content"] for message in conversation.messages)
    for other in _INSTRUCTION_KEYS:
        value = record.get(other)
        has_own_text = isinstance(value, str) and value.strip() not in written
        if other != key and (has_own_text or (other == "history" and value)):
            raise DataError(f"'{other}' beside '{key}' would not reach the text; put it in a message, or remove it")
    return conversation


def read_instruction(record: Mapping[str, Any], prompt_key: str, response_key: str = "") -> Conversation:
    """Return the conversation of a prompt and its response, each a string or messages; of the prompt alone without a key.

    Raises:
        DataError: as for :func:`read_chat`.
    """
    record = _drop_missing(record)
    chosen = (prompt_key, response_key)
    prompt = _parse_if_messages(record.get(prompt_key), prompt_key)
    extras = [_read_content(record[key]) for key in _CONTEXT_KEYS if key not in chosen and key in record]
    additions = [text for text in extras if text != prompt]
    if isinstance(prompt, list):
        if additions:
            raise DataError(f"'{prompt_key}' lists messages, so its input or context has no place; put it in a message")
        questions = prompt
    else:
        paragraphs = [read_string(record, prompt_key), *additions]
        questions = [{"role": "user", "content": "\n\n".join(paragraphs)}]

    answers = _parse_if_messages(record.get(response_key), response_key) if response_key else []
    if not isinstance(answers, list):
        reasoning = {key: record[key] for key in REASONING_KEYS if key not in chosen and record.get(key)}
        answers = [{"role": "assistant", "content": read_string(record, response_key), **reasoning}]

    # As in TRL, the answers among a prompt's messages are only context. Those of Alpaca's history are trained on.
    history = _read_history(record)
    if isinstance(prompt, list):
        return _assemble(record, [*history, *questions], answers, chosen)
    return _assemble(record, [], [*history, *questions, *answers], chosen)


def read_string(record: Mapping[str, Any], key: str) -> str:
    """Return a field's text, and raise ``DataError`` if it has none."""
    value = _drop_missing(record).get(key)
    if isinstance(value, bool) or not isinstance(value, str | int | float) or not str(value).strip():
        raise DataError(f"'{key}' is missing, empty or not a string; remove the record")
    return str(value)


def _drop_missing(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that have a value. A table's export gives every record all keys, with null or NaN for the others."""
    present = {key: value for key, value in fields.items() if value not in (None, "", [])}
    return {key: value for key, value in present.items() if not (isinstance(value, float) and math.isnan(value))}


def _parse_if_messages(value: Any, key: str) -> Any:
    """Return the messages in a cell of a CSV file, and any other value as it is."""
    has_messages = isinstance(value, str) and _JSON_MESSAGES.match(value)
    return _parse_json(value, key) if has_messages else value


def _assemble(
    record: Mapping[str, Any], context: Sequence[Any], turns: Sequence[Any], chosen: Sequence[str]
) -> Conversation:
    """Return the conversation of these turns, with what the record's fields other than ``chosen`` add to it."""
    others = {key: value for key, value in record.items() if key not in chosen}
    _check_other_fields(others, names_preferred_answer="chosen" in chosen)

    all_turns = [*context, *turns]
    messages = [_read_message(turn) for turn in all_turns]
    context_size = max(len(context), _count_unweighted(all_turns, messages))

    system_prompts = [
        {"role": "system", "content": _read_content(others[key])} for key in _SYSTEM_KEYS if key in others
    ]
    added = [message for message in system_prompts if message not in messages]
    if context_size:
        context_size += len(added)

    options = others.get("chat_template_kwargs", {})
    if not isinstance(options, dict):
        raise DataError("'chat_template_kwargs' must be an object")
    return Conversation([*added, *messages], _read_tools(others), options, context_size)


def _check_other_fields(fields: Mapping[str, Any], *, names_preferred_answer: bool) -> None:
    """Refuse the fields of known formats that supervised training on text cannot follow."""
    _refuse_attachments(fields)

    for key in _VERDICT_KEYS:
        if str(fields.get(key)).lower() == "false":
            raise DataError(f"'{key}' is false, which marks the answer as a bad one; remove the record")

    preferences = [key for key in _PREFERENCE_KEYS if key in fields]
    if preferences and not names_preferred_answer:
        raise DataError(
            f"'{preferences[0]}' belongs to a preference pair; to train on the better answer, set prompt= and response=chosen"
        )


def _refuse_attachments(fields: Mapping[str, Any]) -> None:
    for key in _ATTACHMENT_KEYS:
        if fields.get(key):
            raise DataError(f"'{key}' would not reach the text; remove the field or the record")


def _read_history(record: Mapping[str, Any]) -> list[Any]:
    """Return the earlier turns of an instruction, which are pairs of a question and an answer, or messages."""
    turns = []
    for entry in _read_list(record.get("history") or [], "history"):
        if isinstance(entry, list) and len(entry) == 2:
            turns += [{"role": "user", "content": entry[0]}, {"role": "assistant", "content": entry[1]}]
        else:
            turns.append(entry)
    return turns


def _read_message(turn: Any) -> Message:
    """Return one turn in OpenAI's form."""
    if not isinstance(turn, dict):
        raise DataError("each message must be an object with a role and a content")

    fields = _drop_missing(turn)
    _refuse_attachments(fields)

    speaker = str(fields.get("role", fields.get("from", ""))).strip().lower()
    if speaker not in _ROLES:
        raise DataError(f"a message has the role '{speaker[:40]}'; use system, user, assistant or tool")

    content = _read_content(fields.get("content", fields.get("value", fields.get("refusal", ""))))
    calls = _read_list(fields.get("tool_calls", []), "tool_calls")
    if "function_call" in fields:
        calls = [*calls, fields["function_call"]]
    if speaker == "function_call":  # ShareGPT writes the calls as the content of a role of their own
        written = _parse_json(content, "function_call")
        calls = written if isinstance(written, list) else [written]
        content = ""

    message: Message = {"role": _ROLES[speaker], "content": content}
    message |= {key: fields[key] for key in ("name", "tool_call_id") if key in fields}
    if calls:
        message["tool_calls"] = [_read_call(call) for call in calls]

    reasoning = next((_read_content(fields[key]) for key in REASONING_KEYS if fields.get(key)), "")
    if reasoning:
        message |= dict.fromkeys(REASONING_KEYS, reasoning)

    # A system prompt or a tool's result may be empty. An answer without its question would teach the model to invent.
    may_be_empty = message["role"] not in ("user", "assistant") and ("content" in turn or "value" in turn)
    is_complete = bool(content.strip() or calls) or may_be_empty
    if not is_complete:
        raise DataError(f"a message of the role {speaker} has no content; remove it, or the record")
    return message


def _read_content(content: Any) -> str:
    """Return the text of a content, which may be a list of parts."""
    if isinstance(content, str):
        return content

    has_parts = isinstance(content, list) and any(
        isinstance(part, dict) and part.keys() & _PART_KEYS for part in content
    )
    if not has_parts:  # a number, or a tool's result
        return json.dumps(content, ensure_ascii=False)

    texts = []
    for part in content:
        kind = part.get("type", "text") if isinstance(part, dict) else type(part).__name__
        if kind not in _TEXT_PARTS or not isinstance(part.get("text"), str):
            raise DataError(f"a message has a part of the type '{str(kind)[:40]}', and only text can be trained on")
        texts.append(part["text"])
    return "".join(texts)


def _read_call(call: Any) -> dict[str, Any]:
    """Return a tool call with its arguments as an object. OpenAI stores them as JSON text, which templates would quote."""
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise DataError("each of the tool_calls must name a function")

    arguments = _parse_json(function.get("arguments") or function.get("parameters") or {}, "arguments")
    identifier = {"id": call["id"]} if call.get("id") else {}
    return {**identifier, "type": "function", "function": {"name": function["name"], "arguments": arguments}}


def _read_tools(fields: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the schemas of a record's tools. Older formats list the bare functions."""
    key = "tools" if "tools" in fields else "functions"
    tools = []
    for tool in _read_list(fields.get(key, []), key):
        if not isinstance(tool, dict) or not isinstance(tool.get("function", tool), dict):
            raise DataError(f"each of the {key} must be the JSON schema of a function")
        tools.append(tool if "function" in tool else {"type": "function", "function": tool})
    return tools


def _count_unweighted(turns: Sequence[Mapping[str, Any]], messages: Sequence[Message]) -> int:
    """Return the number of messages up to the last answer with OpenAI's ``weight`` of 0, which is not to be trained on."""
    answers = [position for position, message in enumerate(messages) if message["role"] == "assistant"]
    unweighted = [position for position in answers if turns[position].get("weight") == 0]
    if unweighted != answers[: len(unweighted)]:
        raise DataError("an answer with the weight 0 follows one that is trained on; end the record before it")
    return unweighted[-1] + 1 if unweighted else 0


def _read_list(value: Any, key: str) -> list[Any]:
    entries = _parse_json(value, key)
    if not isinstance(entries, list):
        raise DataError(f"'{key}' is missing or no list; correct the record, or remove it")
    return entries


def _parse_json(value: Any, key: str) -> Any:
    """Return a value that may be written as JSON text, as it must be in a CSV file."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except ValueError:
        raise DataError(f"'{key}' is no valid JSON; correct the record, or remove it") from None
