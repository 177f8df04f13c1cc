"""Greedy answers of a language model with LoRA adapters."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Final, NamedTuple

import torch

from hansa.errors import ConfigError
from hansa.learners.torch.model.adapted import Adapted
from hansa.learners.torch.model.module import CachedModule

_BATCH_SIZE: Final = 32
_BATCH_TOKENS: Final = 8192
"""The most tokens that a batch's prompts and answers may have together, which bounds the memory of the attention's cache."""


class Answer(NamedTuple):
    """What a model wrote, without its stop token, and whether it stopped by itself."""

    tokens: list[int]
    has_stopped: bool


def generate_answers(
    cached: CachedModule,
    prompts: Sequence[Sequence[int]],
    limits: Sequence[int],
    stop_tokens: Collection[int],
    *,
    use_adapter: bool,
) -> list[Answer]:
    """Continue each prompt with the likeliest token, until a stop token or its limit of new tokens.

    Raises:
        ConfigError: the model is no language model.
    """
    module = cached.module
    if not isinstance(module, Adapted) or module.padding is not None:
        raise ConfigError("only a LoRA language model can write answers")

    model: Any = module.model
    own_stops = model.generation_config.eos_token_id
    stops = {*stop_tokens, *(own_stops if isinstance(own_stops, list) else [own_stops])} - {None}
    context = getattr(module.text_config, "max_position_embeddings", None)

    cached.set_training(False)
    answers: dict[int, Answer] = {}

    # When peft enables the adapters again, it makes all of their matrices trainable, including the frozen ones.
    frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
    with torch.no_grad(), _silence_transformers(), nullcontext() if use_adapter else model.disable_adapter():
        for batch in _group_by_length(prompts, limits, context):
            batch_prompts = [prompts[index] for index in batch]
            room = [_find_room(prompts[index], limits[index], context) for index in batch]
            answers.update(zip(batch, _decode(model, batch_prompts, room, stops, cached.device), strict=True))

    for parameter in frozen:
        parameter.requires_grad_(False)
    return [answers[index] for index in range(len(prompts))]


@contextmanager
def _silence_transformers() -> Iterator[None]:
    """Hide the library's warnings. Finished answers are filled with padding, which it mistakes for unmasked input."""
    logger = logging.getLogger("transformers")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


def _find_room(prompt: Sequence[int], limit: int, context: int | None) -> int:
    """Return how many tokens may follow a prompt."""
    return limit if context is None else max(0, min(limit, context - len(prompt)))


def _group_by_length(prompts: Sequence[Sequence[int]], limits: Sequence[int], context: int | None) -> list[list[int]]:
    """Return batches of the indices of similarly long prompts, each of which fits in the model's context with its padding."""
    batches: list[list[int]] = []
    for index in sorted(range(len(prompts)), key=lambda index: len(prompts[index])):
        joined = [*batches[-1], index] if batches else []
        width = len(prompts[index]) + max((limits[member] for member in joined), default=0)
        fits = len(joined) <= _BATCH_SIZE and len(joined) * width <= _BATCH_TOKENS and width <= (context or width)
        if joined and fits:
            batches[-1] = joined
        else:
            batches.append([index])
    return batches


def _decode(
    model: Any, prompts: Sequence[Sequence[int]], limits: Sequence[int], stops: set[int], device: torch.device
) -> list[Answer]:
    """Return the answers to one batch."""
    if not max(limits):
        return [Answer([], has_stopped=False) for _ in prompts]

    width = max(map(len, prompts))
    filler = min(stops, default=0)
    tokens = torch.tensor([[filler] * (width - len(prompt)) + list(prompt) for prompt in prompts], device=device)
    mask = torch.tensor([[0] * (width - len(prompt)) + [1] * len(prompt) for prompt in prompts], device=device)

    # A checkpoint's own settings may ask for sampling, beams or a penalty on repetition.
    output = model.generate(
        input_ids=tokens,
        attention_mask=mask,
        max_new_tokens=max(limits),
        do_sample=False,
        num_beams=1,
        repetition_penalty=1.0,
        eos_token_id=sorted(stops) or None,
        pad_token_id=filler,
        use_cache=True,
    )

    answers = []
    for row, limit in zip(output[:, width:].tolist(), limits, strict=True):
        written = row[:limit]
        end = next((position for position, token in enumerate(written) if token in stops), None)
        answers.append(Answer(written[:end], has_stopped=end is not None))
    return answers
