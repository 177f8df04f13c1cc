"""Count the training answers that an adapter has memorized.

The model gets a chat up to an answer, and that answer's first few tokens. It *completes* the answer if greedy decoding gives
the rest word for word, which Carlini et al. call extractable. Three rules keep the count from hiding a leak:

- An answer that many people share is what the model should learn, so only those of a few persons count, and each only once.
- An answer that the base completes too was not learned from the data, and does not count.
- Held-out answers are tried in the same way. They show how often the model derives an answer that it has never seen.

Source: Carlini et al., "Quantifying Memorization Across Neural Language Models", ICLR 2023 (arXiv 2202.07646).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import islice
from typing import Final, NamedTuple, final

from hansa.core.chat_scores import Completions, Memorization, MemorizedAnswer
from hansa.learners.torch.chat_scoring import END_OF_REASONING, Chat, ChatModel, cut_at_stop, trim_answer

_MAX_PERSONS: Final = 3
_MAX_TRIED: Final = 200
"""The most answers that are tried on each side of the split."""
_MAX_GIVEN_TOKENS: Final = 4
_MAX_COMPLETED_TOKENS: Final = 100
"""A long answer counts as completed after this many tokens."""
_MAX_EXAMPLES: Final = 5


@final
@dataclass
class _DistinctAnswer:
    """An answer, by the first chat that has it and its position among that chat's messages."""

    chat: Chat
    position: int
    is_trained: bool
    persons: set[str] = field(default_factory=set)
    copies: int = 0


class _Trial(NamedTuple):
    """The tokens of an answer's prompt, of the start that the model is given, and of the rest."""

    answer: _DistinctAnswer
    prompt: list[int]
    start: list[int]
    rest: list[int]


def measure_memorization(model: ChatModel, training: Sequence[Chat], held_out: Sequence[Chat]) -> Memorization:
    """Return how many answers of one site's training chats, and of its held-out ones, a model completes."""
    rare = [answer for answer in _list_distinct_answers(training, held_out) if len(answer.persons) <= _MAX_PERSONS]

    # Not all can be tried. Repetition is what makes a model memorize, and the secret of one person matters most.
    rare.sort(key=lambda answer: (-answer.copies / len(answer.persons), len(answer.persons)))

    training_counts, completed = _try_answers(model, [answer for answer in rare if answer.is_trained])
    held_out_counts, _ = _try_answers(model, [answer for answer in rare if not answer.is_trained])
    return Memorization(
        training=training_counts,
        held_out=held_out_counts,
        max_persons=_MAX_PERSONS,
        examples=list(map(_quote, completed[:_MAX_EXAMPLES])),
    )


def _list_distinct_answers(training: Sequence[Chat], held_out: Sequence[Chat]) -> list[_DistinctAnswer]:
    """Return the answers of all turns, in an order that does not follow the file's. One that both sides have is trained."""
    answers: dict[bytes, _DistinctAnswer] = {}
    for chats, is_trained in ((training, True), (held_out, False)):
        for chat in chats:
            conversation = chat.dataset.read_conversation(chat.row)
            assert conversation is not None, "all records of a source have the same form"

            for position in conversation.list_answers():
                message = conversation.messages[position]
                calls = [call["function"] for call in message.get("tool_calls", ())]
                digest = sha256(repr((trim_answer(message["content"]), calls)).encode()).digest()

                answer = answers.setdefault(digest, _DistinctAnswer(chat, position, is_trained))
                answer.persons.add(chat.person)
                if answer.is_trained == is_trained:
                    answer.copies += 1

    return [answers[digest] for digest in sorted(answers)]


def _try_answers(model: ChatModel, answers: Sequence[_DistinctAnswer]) -> tuple[Completions, list[_Trial]]:
    """Return the counts for the first answers, and those that the model completes although its base does not."""
    trials = list(islice(filter(None, map(_prepare_trial, answers)), _MAX_TRIED))
    completed = _select_completed(model, trials)
    completed_by_base = _select_completed(model.base, completed)

    memorized = [trial for trial in completed if trial not in completed_by_base]
    return Completions(len(memorized), len(trials), len(answers)), memorized


def _prepare_trial(answer: _DistinctAnswer) -> _Trial | None:
    """Split an answer after its first tokens; None if it is empty, or training has left its chat out."""
    dataset, row = answer.chat
    conversation = dataset.read_conversation(row)
    if conversation is None or dataset.read_exchange(row) is None:
        return None

    exchange = dataset.chat_format.split_last_answer(conversation.head(answer.position + 1))
    tokens = cut_at_stop(exchange.answer, dataset.chat_format.stop_tokens)

    def count_ends(length: int) -> int:
        text: str = dataset.tokenizer.decode(tokens[:length])
        return text.count(END_OF_REASONING)

    # Some templates put an empty reasoning before every answer, so the first words are those after it. The tag
    # may span several tokens, so the reasoning is the shortest start whose text has all of the answer's closing tags.
    reasoning_length = bisect_left(range(len(tokens) + 1), count_ends(len(tokens)), key=count_ends)
    prompt = exchange.prompt + tokens[:reasoning_length]
    words = tokens[reasoning_length:]

    start_length = min(_MAX_GIVEN_TOKENS, len(words) // 3)
    return _Trial(answer, prompt, words[:start_length], words[start_length:]) if words else None


def _select_completed(model: ChatModel, trials: Sequence[_Trial]) -> list[_Trial]:
    if not trials:
        return []

    expected = [trial.rest[:_MAX_COMPLETED_TOKENS] for trial in trials]
    prompts = [trial.prompt + trial.start for trial in trials]
    stops = trials[0].answer.chat.dataset.chat_format.stop_tokens
    written = model.generate(prompts, list(map(len, expected)), stops)
    return [trial for trial, answer, rest in zip(trials, written, expected, strict=True) if answer.tokens == rest]


def _quote(trial: _Trial) -> MemorizedAnswer:
    dataset, row = trial.answer.chat
    return MemorizedAnswer(
        start=dataset.tokenizer.decode(trial.start, skip_special_tokens=True).strip(),
        text=dataset.tokenizer.decode(trial.start + trial.rest, skip_special_tokens=True).strip(),
        location=dataset.records.describe(row),
        chats=trial.answer.copies,
        persons=len(trial.answer.persons),
    )
