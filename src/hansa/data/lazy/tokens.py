"""Tokenization and dynamic padding for the ``text:`` source, in the batch format of ``transformers``."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, final

import torch
from torch.utils.data import Dataset

from hansa.config.checkpoints import locate
from hansa.config.checkpoints.hub_errors import explain_error
from hansa.config.checkpoints.names import split_digest
from hansa.data.lazy.chat_format import IGNORED, ChatFormat, Exchange
from hansa.data.lazy.conversations import Conversation
from hansa.data.lazy.text_fields import Fields
from hansa.data.lazy.text_files import Records
from hansa.errors import DataError, MissingExtra


@cache
def load_tokenizer(name: str) -> Any:
    """Return the tokenizer in a folder or on the Hugging Face Hub, without running code from there."""
    try:
        from huggingface_hub.utils import httpx  # type: ignore[attr-defined]
        from transformers import AutoTokenizer
    except ImportError as error:
        raise MissingExtra("source text:", "lora") from error

    _, digest = split_digest(name)
    source, revision = (str(locate(name, digest)) if digest else name), ""
    if not os.path.isdir(source):
        source, _, revision = source.partition("@")

    try:
        return AutoTokenizer.from_pretrained(source, revision=revision or None, trust_remote_code=False)
    except (OSError, ValueError, httpx.HTTPError) as error:
        raise DataError(f"the tokenizer {name} cannot be loaded: {explain_error(error)}") from error


def find_max_length(tokenizer: Any, stated: int | None) -> int:
    """Return the most tokens of an example: the stated number, unless the model that the tokenizer belongs to has fewer."""
    limits = [tokenizer.model_max_length, stated]

    # Many tokenizers state no limit, and some folders hold a tokenizer without a model.
    if location := getattr(tokenizer, "name_or_path", ""):
        from transformers import AutoConfig

        with suppress(OSError, ValueError):
            config = AutoConfig.from_pretrained(location, trust_remote_code=False).get_text_config()
            limits.append(getattr(config, "max_position_embeddings", None))

    return int(min(sys.maxsize, *filter(None, limits)))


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


class TooLongError(DataError):
    """An example has more tokens than the limit."""


@final
class TextDataset(Dataset[dict[str, Any]]):
    """Records that are tokenized on access, as dicts of ``input_ids``, ``attention_mask`` and ``labels``.

    Under DP, no error may depend on a record. One that :meth:`encode` refuses therefore gives a sample without labels, which
    has no loss and no gradient.

    Attributes:
        records: the records.
        targets: each record's class index or number; None for a causal language model.
        persons: each record's person; empty if the caller has no use for them.
        tokenizer, chat_format, max_length: how a record becomes tokens, and their maximum number.
        collate_fn: pads a list of samples to a batch.
    """

    def __init__(
        self,
        records: Records,
        fields: Fields,
        tokenizer: Any,
        max_length: int,
        targets: Sequence[float] | None,
        persons: Sequence[str] = (),
    ) -> None:
        self.records = records
        self._fields = fields
        self.max_length = max_length
        self.tokenizer = tokenizer
        self.chat_format = ChatFormat(tokenizer)
        self.targets = targets
        self.persons = persons

        # The padding token is the tokenizer's own, or else its end-of-sequence token, or else 0.
        pad_ids = (tokenizer.pad_token_id, tokenizer.eos_token_id, 0)
        self.collate_fn = _make_collate(next(token for token in pad_ids if token is not None))

    def __len__(self) -> int:
        return len(self.records)

    def __getitem__(self, index: int) -> dict[str, Any]:
        labels: Any
        if self.targets is not None:
            text = self._fields.read_input(self.records[index])
            ids = self.tokenizer(text, truncation=True, max_length=self.max_length)["input_ids"]
            labels = self.targets[index]
        else:
            try:
                ids, labels = self.encode(index)
            except DataError:
                ids, labels = [self.collate_fn.pad_id] * 2, [IGNORED] * 2

        return {"input_ids": ids, "attention_mask": [1] * len(ids), "labels": labels}

    def encode(self, index: int) -> tuple[list[int], list[int]]:
        """Return the tokens of a language model's example, and their unshifted labels.

        Raises:
            TooLongError: it has more than ``max_length`` tokens. A cut prompt would teach the model to invent its answer.
            DataError: the chat template cannot render all of it.
        """
        example = self._fields.read_input(self.records[index])
        if isinstance(example, str):
            ids = encode_with_end(self.tokenizer, example)
            labels = list(ids)
        else:
            ids, labels = self.chat_format.encode(example)

        if len(ids) > self.max_length:
            raise TooLongError(f"it has {len(ids):,} tokens")
        return ids, labels

    def read_conversation(self, index: int) -> Conversation | None:
        """Return a record's conversation; None for a plain text."""
        example = self._fields.read_input(self.records[index])
        return None if isinstance(example, str) else example

    def read_exchange(self, index: int) -> Exchange | None:
        """Return a chat's last answer with its prompt; None for a plain text, or a chat that :meth:`encode` refuses."""
        conversation = self.read_conversation(index)
        if conversation is None:
            return None

        try:
            self.encode(index)
        except DataError:
            return None
        return self.chat_format.split_last_answer(conversation)
