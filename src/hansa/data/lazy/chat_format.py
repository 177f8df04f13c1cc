"""The tokens of a conversation under a tokenizer's chat template, and which of them are the assistant's.

Many templates render an answer differently once another message follows it, so the assistant's tokens cannot be read off the
text. TRL keeps a training variant of each common template, which marks them. For any other template, an answer is what its
rendering adds to that of the messages before it, and a conversation for which that does not hold is refused.
"""

from __future__ import annotations

import re
from dataclasses import replace
from functools import cached_property
from itertools import takewhile
from typing import Any, Final, NamedTuple, final

from hansa.data.lazy.conversations import REASONING_KEYS, Conversation, Message
from hansa.errors import DataError, MissingExtra

IGNORED: Final = -100
"""The label that PyTorch's cross-entropy skips."""
_THINK_TAG: Final = re.compile(r"(</?think>)")
_OTHER_BASE: Final = "use a base whose template supports that, or change the record"


class Exchange(NamedTuple):
    """The tokens from which a model is to continue, and those of the right answer, including its end."""

    prompt: list[int]
    answer: list[int]


@final
class ChatFormat:
    """Tokenizes conversations. A tokenizer without a template gets lines of ``role: content``."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer

    def encode(self, conversation: Conversation) -> tuple[list[int], list[int]]:
        """Return a conversation's tokens, and their labels, which are :data:`IGNORED` except in the answers.

        Raises:
            DataError: the template rejects the conversation, leaves out a part of it, or hides where an answer is.
        """
        self._check_nothing_lost(conversation)
        if self._marked_template:
            encoded = self._apply_template(conversation, return_assistant_tokens_mask=True, return_dict=True)
            ids, is_answer = encoded["input_ids"], encoded["assistant_masks"]
        else:
            ids, is_answer = self._compare_prefixes(conversation)

        start = 0
        if conversation.context:
            first_answer = conversation.list_answers()[0]
            start = _count_common(ids, self.encode_prompt(conversation.head(first_answer)))

        labels = [token if is_answer[position] and position >= start else IGNORED for position, token in enumerate(ids)]
        if set(labels[1:]) <= {IGNORED}:
            raise DataError("the chat template marks no token as the assistant's; use another base")
        return ids, labels

    def encode_prompt(self, conversation: Conversation) -> list[int]:
        """Return the tokens after which a model writes the conversation's next answer."""
        ids: list[int] = self._tokenize(self._render(conversation, add_generation_prompt=True))["input_ids"]
        return ids

    def split_last_answer(self, conversation: Conversation) -> Exchange:
        """Return a conversation's last answer, with everything before it as the prompt."""
        last = conversation.list_answers()[-1]
        prompt = self.encode_prompt(conversation.head(last))
        ids = self._tokenize(self._render(conversation.head(last + 1)))["input_ids"]
        return Exchange(prompt, ids[_count_common(ids, prompt) :])

    @cached_property
    def stop_tokens(self) -> frozenset[int]:
        """The tokens that end an answer. A template may have its own, which the tokenizer does not list."""
        tokens = {self._tokenizer.eos_token_id}
        if self._tokenizer.chat_template:
            tokens.add(_import_trl().get_chat_template_end_of_turn_token_id(self._tokenizer))
        return frozenset(tokens - {None})

    @cached_property
    def _marked_template(self) -> str:
        """A template that marks the assistant's tokens: TRL's variant, or the tokenizer's own; empty if there is neither."""
        if not self._tokenizer.chat_template:
            return ""

        try:
            variant = _import_trl().get_training_chat_template(self._tokenizer, require_prefix_preservation=False)
        except ValueError:
            return ""
        return str(variant or self._tokenizer.get_chat_template())

    def _compare_prefixes(self, conversation: Conversation) -> tuple[list[int], list[bool]]:
        """Return the tokens, and whether each is part of what an answer adds to the rendering of the messages before it."""
        text = self._render(conversation)
        spans = []
        for position in conversation.list_answers():
            before = self._render(conversation.head(position), add_generation_prompt=True) if position else ""
            after = self._render(conversation.head(position + 1))
            if not (text.startswith(after) and after.startswith(before)):
                raise DataError(
                    "the chat template changes earlier messages when others follow, and does not mark the answers; enclose"
                    " them in {% generation %} and {% endgeneration %} in the template, or use another base"
                )
            spans.append((len(before), len(after)))

        encoded = self._tokenize(text, return_offsets_mapping=True)
        is_answer = []
        for token_start, token_end in encoded["offset_mapping"]:
            is_answer.append(any(start < token_end and token_start < end for start, end in spans))
        return encoded["input_ids"], is_answer

    def _check_nothing_lost(self, conversation: Conversation) -> None:
        """Refuse a conversation of which the template leaves out a role or a field, as it does without any error."""
        probe = _Probe()
        text = self._render(probe.replace_texts(conversation))
        for marker, part in probe.parts.items():
            if marker not in text:
                raise DataError(f"the base's chat template leaves out {part}; {_OTHER_BASE}")

    def _tokenize(self, text: str, **options: bool) -> Any:
        adds_special_tokens = not self._tokenizer.chat_template  # a template writes them itself
        return self._tokenizer(text, add_special_tokens=adds_special_tokens, verbose=False, **options)

    def _render(self, conversation: Conversation, *, add_generation_prompt: bool = False) -> str:
        if self._tokenizer.chat_template:
            return str(self._apply_template(conversation, tokenize=False, add_generation_prompt=add_generation_prompt))

        text = ""
        for message in conversation.messages:
            terminator = (self._tokenizer.eos_token or "") if message["role"] == "assistant" else "\n"
            text += f"{message['role']}: {message['content']}{terminator}"
        return f"{text}assistant:" if add_generation_prompt else text

    def _apply_template(self, conversation: Conversation, **options: bool) -> Any:
        template = self._marked_template or None
        try:
            return self._tokenizer.apply_chat_template(
                list(conversation.messages),
                tools=list(conversation.tools) or None,  # given an empty list, some templates announce tools
                chat_template=template,
                tokenizer_kwargs={"verbose": False},
                **options,
                **conversation.options,
            )
        except Exception as error:  # a template is a program, and may raise anything
            raise DataError(f"the base's chat template rejects the record ({error}); {_OTHER_BASE}") from None


@final
class _Probe:
    """Replaces each text of a conversation by a unique marker, which no template escapes and no other text contains.

    Attributes:
        parts: what each marker stands for, as an error names it.
    """

    def __init__(self) -> None:
        self.parts: dict[str, str] = {}

    def replace_texts(self, conversation: Conversation) -> Conversation:
        """Return the conversation with markers for its texts."""
        messages = [self._replace_in_message(message) for message in conversation.messages]
        tools = [
            {**tool, "function": {**tool["function"], "name": self._mark("the record's tools")}}
            for tool in conversation.tools
        ]
        return replace(conversation, messages=messages, tools=tools)

    def _replace_in_message(self, message: Message) -> Message:
        # A template may drop the reasoning between these tags, and keep the rest of the content.
        pieces = _THINK_TAG.split(message["content"])
        part = "the reasoning" if len(pieces) > 1 else f"a message of the role {message['role']}"
        marked = [self._mark(part) if piece.strip() and not _THINK_TAG.match(piece) else piece for piece in pieces]
        replaced = {**message, "content": "".join(marked)}

        if REASONING_KEYS[0] in message:
            replaced |= dict.fromkeys(REASONING_KEYS, self._mark("the reasoning"))
        if "tool_calls" in message:
            replaced["tool_calls"] = [
                {**call, "function": {**call["function"], "name": self._mark("the tool_calls")}}
                for call in message["tool_calls"]
            ]
        return replaced

    def _mark(self, part: str) -> str:
        marker = f"probe{len(self.parts)}probe"
        self.parts[marker] = part
        return marker


def _count_common(first: list[int], second: list[int]) -> int:
    """Return the length of the common start of two sequences."""
    return sum(takewhile(bool, (a == b for a, b in zip(first, second, strict=False))))


def _import_trl() -> Any:
    try:
        from trl import chat_template_utils
    except ImportError as error:
        raise MissingExtra("a chat template", "lora") from error
    return chat_template_utils
