"""Tokenization and dynamic padding for the ``text:`` source, in the batch format of ``transformers``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, final

import torch
from torch.utils.data import Dataset

from hansa.config.checkpoints import locate
from hansa.config.checkpoints.names import split_digest
from hansa.data.lazy.text_fields import Fields, Turns
from hansa.data.lazy.text_files import Records
from hansa.errors import DataError, MissingExtra

IGNORED: Final = -100
"""The label that PyTorch's cross-entropy skips."""


@cache
def load_tokenizer(name: str) -> Any:
    """Return the tokenizer in a folder or on the Hugging Face Hub, without running code from there."""
    try:
        from transformers import AutoTokenizer
    except ImportError as error:
        raise MissingExtra("source text:", "lora") from error

    _, digest = split_digest(name)
    source = str(locate(name, digest)) if digest else name
    try:
        return AutoTokenizer.from_pretrained(source, trust_remote_code=False)
    except (OSError, ValueError) as error:
        raise DataError(f"the tokenizer {name} cannot be loaded: {str(error).splitlines()[0]}") from error


def encode_with_end(tokenizer: Any, text: str) -> list[int]:
    """Return all tokens of a text, and then the end-of-sequence token, from which a language model learns to stop.

    That token is not added if it is already the last one, or if the tokenizer has none.
    """
    ids: list[int] = tokenizer(text, verbose=False)["input_ids"]
    eos = tokenizer.eos_token_id
    if eos is not None and ids[-1:] != [eos]:
        return [*ids, eos]
    return ids


@final
@dataclass(frozen=True)
class PadBatch:
    """A collate function that pads on the right to the batch's longest sequence."""

    pad_id: int

    def __call__(self, samples: Sequence[Mapping[str, Any]]) -> dict[str, torch.Tensor]:
        length = max(len(sample["input_ids"]) for sample in samples)

        def pad(key: str, value: Any) -> Any:
            if not isinstance(value, list):  # a class index or a number
                return value
            filler = {"input_ids": self.pad_id, "labels": IGNORED}.get(key, 0)
            return value + [filler] * (length - len(value))

        return {key: torch.tensor([pad(key, sample[key]) for sample in samples]) for key in samples[0]}


@cache
def _make_collate(pad_id: int) -> PadBatch:
    return PadBatch(pad_id)  # one instance, by which the parties' datasets are seen to be poolable


@final
class TextDataset(Dataset[dict[str, Any]]):
    """Records that are tokenized on access, as dicts of ``input_ids``, ``attention_mask`` and ``labels``.

    Attributes:
        targets: each record's class index or number; None for a causal language model.
        collate_fn: pads a list of samples to a batch.
    """

    def __init__(
        self, records: Records, fields: Fields, tokenizer: Any, max_length: int, targets: Sequence[float] | None
    ) -> None:
        self._records = records
        self._fields = fields
        self._max_length = max_length
        self.tokenizer = tokenizer
        self.targets = targets
        # The padding token is the tokenizer's own, or else its end-of-sequence token, or else 0.
        pad_ids = (tokenizer.pad_token_id, tokenizer.eos_token_id, 0)
        self.collate_fn = _make_collate(next(token for token in pad_ids if token is not None))

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, index: int) -> dict[str, Any]:
        text = self._fields.read_input(self._records[index])
        labels: Any
        if self.targets is not None:
            ids = self.tokenizer(text, truncation=True, max_length=self._max_length)["input_ids"]
            labels = self.targets[index]
        else:  # a causal language model, which has a label for each token
            ids, labels = self._encode_text(text) if isinstance(text, str) else self._encode_chat(text)
            window = self._choose_window(labels)
            ids = ids[window]
            labels = labels[window]

        return {"input_ids": ids, "attention_mask": [1] * len(ids), "labels": labels}

    def _choose_window(self, labels: Sequence[int]) -> slice:
        """Return the at most ``max_length`` tokens to keep of a language model's example.

        A window without a label would have a loss of NaN. A long prompt therefore loses its start, until it takes half
        of the window or the rest of the example fits.
        """
        first_labelled = next((position for position, label in enumerate(labels) if label != IGNORED), 0)
        start_for_half_prompt = first_labelled - self._max_length // 2
        start_for_rest = len(labels) - self._max_length
        start = max(0, min(start_for_rest, start_for_half_prompt))
        return slice(start, start + self._max_length)

    def _encode_text(self, text: str) -> tuple[list[int], list[int]]:
        """Return a plain text's tokens, ending in the end-of-sequence token, and their labels, which equal them."""
        ids = encode_with_end(self.tokenizer, text)
        return ids, list(ids)

    def _encode_chat(self, turns: Turns) -> tuple[list[int], list[int]]:
        """Tokenize a conversation as a whole, and label only the assistant's tokens."""
        text = self._render(turns)
        spans = self._find_assistant_spans(turns, text)

        has_template = bool(self.tokenizer.chat_template)
        encoded = self.tokenizer(text, add_special_tokens=not has_template, return_offsets_mapping=True, verbose=False)
        labels = []
        for token, (token_start, token_end) in zip(encoded["input_ids"], encoded["offset_mapping"], strict=True):
            is_assistant = any(start < token_end and token_start < end for start, end in spans)
            labels.append(token if is_assistant else IGNORED)

        return encoded["input_ids"], labels

    def _find_assistant_spans(self, turns: Turns, text: str) -> list[tuple[int, int]]:
        """Return the start and end of each of the assistant's turns in the rendered conversation ``text``."""
        spans = []
        for index, turn in enumerate(turns):
            if turn["role"] != "assistant":
                continue

            # Usually the turn is what its rendering adds to that of the turns before it.
            before = self._render(turns[:index], add_generation_prompt=True)
            after = self._render(turns[: index + 1])
            if text.startswith(after) and after.startswith(before):
                spans.append((len(before), len(after)))
                continue

            # The template renders a turn differently once others follow it, so the turn is found by its content.
            content = turn["content"].strip()
            start = text.rfind(content)
            if start >= 0:
                is_last = index == len(turns) - 1
                end = len(text) if is_last else start + len(content)
                spans.append((start, end))

        return spans

    def _render(self, turns: Turns, add_generation_prompt: bool = False) -> str:
        """Render a conversation with the tokenizer's chat template, or else as lines of "role: content"."""
        if self.tokenizer.chat_template:
            if not turns:
                return ""
            return str(
                self.tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=add_generation_prompt)
            )

        eos = self.tokenizer.eos_token or ""
        text = ""
        for turn in turns:
            terminator = eos if turn["role"] == "assistant" else "\n"
            text += f"{turn['role']}: {turn['content']}{terminator}"
        if add_generation_prompt:
            text += "assistant:"
        return text
