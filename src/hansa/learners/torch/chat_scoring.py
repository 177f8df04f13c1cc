"""Score a language model by the answers that it writes, and not by its predictions of single tokens.

A model gets a chat up to its last answer, and writes that answer by greedy decoding. A rehearsal, ``hansa evaluate`` and an
owner's comparison all use :func:`score_answers`.

Source: Rajpurkar et al., "SQuAD: 100,000+ Questions for Machine Comprehension of Text", 2016 (arXiv 1606.05250).
"""

from __future__ import annotations

import re
import string
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import takewhile
from statistics import fmean
from typing import Final, NamedTuple, cast

from torch.utils.data import ConcatDataset

from hansa.core.chat_scores import ChatComparison, ChatScores
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.data.lazy.chat_format import Exchange
from hansa.data.lazy.tokens import TextDataset
from hansa.data.lazy.views import Selection
from hansa.learners.torch.generation import Answer
from hansa.learners.torch.learner import Torch

END_OF_REASONING: Final = "</think>"
_START_OF_REASONING: Final = "<think>"

_SAMPLE_SIZE: Final = 100
_MIN_SAMPLE_SIZE: Final = 20
_MEAN_NEW_TOKENS: Final = 200
"""Decoding takes a step for each token. If the chats' limits are higher than this on average, a sample has fewer chats."""

_ARTICLES: Final = re.compile(r"\b(a|an|the)\b")
_UNSPACED_CHARACTER: Final = re.compile(r"[\u3040-\u30ff\u4e00-\u9fff]")
"""Chinese and Japanese have no spaces, so each of their characters counts as a word, as in MLQA."""


class ChatModel(NamedTuple):
    """A model of a learner that generates text. Without ``use_adapter``, its base answers alone."""

    learner: Learner
    params: Params
    use_adapter: bool = True

    @property
    def base(self) -> ChatModel:
        """The model without its adapter."""
        return self._replace(use_adapter=False)

    def generate(self, prompts: Sequence[list[int]], limits: Sequence[int], stops: frozenset[int]) -> list[Answer]:
        """Return the greedy continuation of each prompt."""
        return cast(Torch, self.learner).generate(self.params, prompts, limits, stops, use_adapter=self.use_adapter)


class Chat(NamedTuple):
    """One record of a ``text:`` source."""

    dataset: TextDataset
    row: int

    @property
    def person(self) -> str:
        """Whose record it is."""
        return self.dataset.persons[self.row]


class ChatSample(NamedTuple):
    """Some chats, each with its last prompt and answer, and the number of chats from which they were drawn."""

    chats: list[Chat]
    exchanges: list[Exchange]
    available: int


def list_chats(data: Examples) -> list[Chat]:
    """Return the records of some data; none unless it consists of a ``text:`` source's chats or instructions."""
    if not isinstance(data, LocalData) or not data.has_loader:
        return []

    chats = _list_records(data.open())
    has_conversations = bool(chats) and chats[0].dataset.read_conversation(chats[0].row) is not None
    return chats if has_conversations else []


def _list_records(source: object) -> list[Chat]:
    """Look through the selections of a split, and the concatenation of a pooled test set."""
    if isinstance(source, ConcatDataset):
        return [chat for part in source.datasets for chat in _list_records(part)]
    if not isinstance(source, Selection | TextDataset):
        return []

    rows = list(range(len(source)))
    while isinstance(source, Selection):
        rows = [source.indices[row] for row in rows]
        source = source.dataset
    return [Chat(source, row) for row in rows] if isinstance(source, TextDataset) else []


def sample_chats(chats: Sequence[Chat], size: int = _SAMPLE_SIZE) -> ChatSample:
    """Return at most ``size`` chats that the model can read. The same chats always give the same sample."""
    sample = ChatSample([], [], len(chats))
    remaining_tokens = size * _MEAN_NEW_TOKENS
    for position in Key.root(0).child("chats").permutation(len(chats)).tolist():
        has_enough = remaining_tokens <= 0 and len(sample.chats) >= _MIN_SAMPLE_SIZE
        if has_enough or len(sample.chats) == size:
            break

        chat = chats[position]
        exchange = chat.dataset.read_exchange(chat.row)
        if exchange is not None:
            sample.chats.append(chat)
            sample.exchanges.append(exchange)
            remaining_tokens -= _find_limit(exchange)
    return sample


def _find_limit(exchange: Exchange) -> int:
    """Return the most new tokens of an answer, which leaves room for a longer wording than the reference's."""
    return 2 * len(exchange.answer) + 16


def score_answers(model: ChatModel, sample: ChatSample) -> list[ChatScores]:
    """Return the scores of a model's answer to each chat of a sample, which must not be empty."""
    dataset = sample.chats[0].dataset
    stops = dataset.chat_format.stop_tokens
    prompts = [exchange.prompt for exchange in sample.exchanges]
    answers = model.generate(prompts, list(map(_find_limit, sample.exchanges)), stops)

    scores = []
    for exchange, answer in zip(sample.exchanges, answers, strict=True):
        reference_tokens = cut_at_stop(exchange.answer, stops)
        reference = trim_answer(dataset.tokenizer.decode(reference_tokens, skip_special_tokens=True))
        written = trim_answer(dataset.tokenizer.decode(answer.tokens, skip_special_tokens=True))

        overlap = compute_token_overlap(written, reference)
        scores.append(ChatScores(float(written == reference), overlap, float(answer.has_stopped)))
    return scores


def compare_scores(
    scores: Mapping[str, Sequence[ChatScores]], sample: ChatSample, notes: Sequence[str], *, is_held_out: bool = True
) -> ChatComparison:
    """Return the mean scores of several models on a sample."""
    models = {
        name: ChatScores(
            exact_match=fmean(score.exact_match for score in by_chat),
            token_overlap=fmean(score.token_overlap for score in by_chat),
            stop_rate=fmean(score.stop_rate for score in by_chat),
        )
        for name, by_chat in scores.items()
    }
    return ChatComparison(
        models=models, chats=len(sample.chats), available=sample.available, is_held_out=is_held_out, notes=list(notes)
    )


def cut_at_stop(tokens: Sequence[int], stops: frozenset[int]) -> list[int]:
    """Return the tokens before the first stop token."""
    return list(takewhile(lambda token: token not in stops, tokens))


def trim_answer(text: str) -> str:
    """Return an answer without its reasoning, which may be unfinished, and without the whitespace around it.

    >>> trim_answer("<think>Is it late?</think> Ask shipping. "), trim_answer("<think>Is it")
    ('Ask shipping.', '')
    """
    answer = text.rpartition(END_OF_REASONING)[2].strip()
    return "" if answer.startswith(_START_OF_REASONING) else answer


def compute_token_overlap(answer: str, reference: str) -> float:
    """Return the F1 score of an answer's words, regardless of case, punctuation and English articles.

    >>> compute_token_overlap("Ask the shipping team!", "ask shipping")
    0.8
    """
    written = _count_words(answer)
    expected = _count_words(reference)
    if not written or not expected:  # the answer "A" to a multiple-choice question looks like an article
        return float(answer == reference)
    return 2 * (written & expected).total() / (written.total() + expected.total())


def _count_words(text: str) -> Counter[str]:
    def is_punctuation(character: str) -> bool:
        return character in string.punctuation or unicodedata.category(character).startswith("P")

    letters = "".join(character for character in text.lower() if not is_punctuation(character))
    spaced = _UNSPACED_CHARACTER.sub(r" \g<0> ", letters)
    return Counter(_ARTICLES.sub(" ", spaced).split())
