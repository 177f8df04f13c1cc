"""A finished language model on a local file: its answers to prompts, and its scores on chats."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, cast

from hansa.artifacts.model_artifact import ANSWER_PROMPTS, SCORE_CHAT_FILE, ModelArtifact
from hansa.artifacts.prediction import Prediction, Predictions
from hansa.config.checkpoints.names import is_pinned, split_digest
from hansa.config.source_options import UNNAMED_OBJECT, describe_recipe
from hansa.core.chat_scores import ChatComparison
from hansa.data.lazy.chat_format import ChatFormat
from hansa.data.lazy.conversations import Conversation, read_chat, read_instruction
from hansa.data.lazy.text_fields import Fields, find_prompt_field
from hansa.data.lazy.text_files import FORMATS, Records, detect_format
from hansa.data.lazy.text_source import open_records, read_text
from hansa.data.lazy.tokens import find_max_length, load_tokenizer
from hansa.data.readers.csv import CsvDialect
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import ConfigError, DataError, join_names
from hansa.learners.torch.chat_scoring import (
    ChatModel,
    compare_scores,
    list_chats,
    sample_chats,
    score_answers,
    trim_answer,
)
from hansa.learners.torch.learner import Torch
from hansa.learners.torch.model.lora import LoRA
from hansa.plan import Plan
from hansa.plan.stated_source import find_stated_source

_MAX_NEW_TOKENS: Final = 1024
_MAX_SCORED_CHATS: Final = 1000


def answer_prompts(artifact: ModelArtifact, file: Path, training: Plan | None, strict: bool) -> Predictions:
    """Return a file's records with the model's answers; None for a record that it cannot read.

    Args:
        artifact, training: the model, and the plan that trained it, if that is known.
        file: a prompt on each line, or records with a prompt or with messages.
        strict: whether a record that cannot be read is an error.
    """
    records = _open(file)
    keys = _list_keys(records)
    fields = find_prompt_field(keys, _choose_fields(training, keys), str(file))

    tokenizer = _load_tokenizer(artifact)
    chat_format = ChatFormat(tokenizer)
    context = find_max_length(tokenizer, None)

    prompts = {}
    problems = []
    for row, record in enumerate(records):
        try:
            prompts[row] = _encode_prompt(_read_prompt(record, fields), chat_format, context)
        except DataError as error:
            problems.append(f"{records.describe(row)}: {error}")

    if problems and (strict or not prompts):
        raise DataError(problems[0])
    for problem in problems:
        warnings.warn(f"skipping {problem}", stacklevel=2)

    model = ChatModel(artifact.learner, artifact.params)
    answers = model.generate(list(prompts.values()), [_MAX_NEW_TOKENS] * len(prompts), chat_format.stop_tokens)

    values: list[Prediction] = [None] * len(records)
    unfinished = []
    for row, answer in zip(prompts, answers, strict=True):
        values[row] = trim_answer(tokenizer.decode(answer.tokens, skip_special_tokens=True))
        if not answer.has_stopped:
            unfinished.append(row)

    if unfinished:
        warnings.warn(
            f"{len(unfinished):,} of {len(prompts):,} answers did not stop within {_MAX_NEW_TOKENS:,} tokens or the base's"
            f" context, and are cut off (first: {records.describe(unfinished[0])})",
            stacklevel=2,
        )
    return Predictions(_to_table(records, keys, file), values, {})


def score_chat_file(artifact: ModelArtifact, file: Path, training: Plan | None) -> ChatComparison:
    """Return the scores of a model and of its base on the last answer of each chat in a file."""
    keys = _list_keys(_open(file))
    fields = _choose_fields(training, keys)
    dataset = read_text(
        str(file),
        tokenizer=_load_tokenizer(artifact),
        task="causal_lm",
        prompt=fields.prompt,
        response=fields.response,
        messages=fields.messages,
    )

    sample = sample_chats(list_chats(dataset.train), _MAX_SCORED_CHATS)
    if not sample.chats:
        raise DataError(
            f"{file} has no answers to compare with; give each record messages, or a prompt and a response, or use"
            " hansa predict"
        )

    model = ChatModel(artifact.learner, artifact.params)
    scores = {"base": score_answers(model.base, sample), "with the adapter": score_answers(model, sample)}
    caveat = "If any of these chats or people trained the model, its figures are too optimistic"
    return compare_scores(scores, sample, [caveat], is_held_out=False)


def _open(file: Path) -> Records:
    if file.is_file() and not detect_format(file):
        raise DataError(f"the format of {file} is unknown; give it one of the extensions {join_names(list(FORMATS))}")
    return open_records(str(file), "", CsvDialect())


def _list_keys(records: Records) -> list[str]:
    return list(dict.fromkeys(key for record in records for key in record))


def _choose_fields(training: Plan | None, keys: Sequence[str]) -> Fields:
    """Return the fields that the training's source has named, as far as a file has them."""
    source = None if training is None else find_stated_source(training)
    options = {} if source is None else source.options
    return Fields(
        **{field: options[field] for field in ("prompt", "response", "messages") if options.get(field) in keys}
    )


def _load_tokenizer(artifact: ModelArtifact) -> Any:
    """Return the training's tokenizer. A signature has only its name, so that of the base is read from the pinned files."""
    base = cast(LoRA, cast(Torch, artifact.learner).model).base
    base_name, _ = split_digest(base)

    recorded = artifact.signature.preparation.get("tokenizer", "")
    if recorded == UNNAMED_OBJECT:
        raise ConfigError(
            "the model was trained with a tokenizer that has no name; use it in Python, through run.model()"
        )
    if recorded and recorded != describe_recipe("text", {"tokenizer": base})["tokenizer"]:
        return load_tokenizer(recorded)
    return load_tokenizer(base if is_pinned(base) else base_name)


def _read_prompt(record: Mapping[str, Any], fields: Fields) -> Conversation:
    """Return the conversation that the model is to continue. A chat that ends with an answer gets a new one in its place."""
    conversation = read_chat(record, fields.messages) if fields.messages else read_instruction(record, fields.prompt)
    if conversation.messages and conversation.messages[-1]["role"] == "assistant":
        conversation = conversation.head(len(conversation.messages) - 1)

    if not conversation.messages:
        raise DataError("it has no message to answer")
    return conversation


def _encode_prompt(conversation: Conversation, chat_format: ChatFormat, context: int) -> list[int]:
    prompt = chat_format.encode_prompt(conversation)
    if len(prompt) >= context:
        raise DataError(f"its {len(prompt):,} tokens leave no room for an answer in a context of {context:,}")
    return prompt


def _to_table(records: Records, keys: Sequence[str], file: Path) -> RawTable:
    """Return the records as a table, in which a list or an object is JSON text."""
    columns: dict[str, list[str]] = {key: [] for key in keys}
    for record in records:
        for key, cells in columns.items():
            value = record.get(key)
            if value is None:
                value = ""
            cells.append(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))

    return RawTable(columns, RowOrigins.of(f"{file}, record", range(1, len(records) + 1)), (file.stem,))


ANSWER_PROMPTS.provide(answer_prompts)
SCORE_CHAT_FILE.provide(score_chat_file)
