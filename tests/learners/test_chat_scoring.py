"""The scores of answers and the count of memorized ones, with models whose answers the test dictates."""

import pytest

import hansa as hs
from tests.learners.help_desks import compute_squad_f1, make_record, write_desks, write_records

pytest.importorskip("peft")

from hansa.learners.torch.chat_scoring import ChatModel, compute_token_overlap, list_chats, sample_chats, score_answers
from hansa.learners.torch.generation import Answer
from hansa.learners.torch.memorization import measure_memorization

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("desks")
    write_desks(folder)
    return folder


def load_chats(folder, name, records):
    write_records(folder / f"{name}.jsonl", records)
    return list_chats(hs.data.load(f"text:{folder / name}.jsonl?tokenizer={folder}/base&person=customer").train)


class Parrot:
    """A learner that continues any prompt that starts one of its texts, and otherwise says nothing."""

    def __init__(self, chats, adapter, base=()):
        tokenizer = chats[0].dataset.tokenizer
        self.texts = {
            use_adapter: [
                tokenizer.encode(f"<user> {question} <end> <assistant> {answer}") for question, answer in known
            ]
            for use_adapter, known in ((True, adapter), (False, base))
        }

    def generate(self, params, prompts, limits, stops, *, use_adapter):
        answers = []
        for prompt, limit in zip(prompts, limits, strict=True):
            rest = next((text[len(prompt) :] for text in self.texts[use_adapter] if text[: len(prompt)] == prompt), [])
            answers.append(Answer(rest[:limit], has_stopped=len(rest) < limit))
        return answers


@pytest.mark.parametrize(
    ("answer", "reference"),
    [
        ("Ask the shipping team, please!", "ask team Shipping."),
        ("no no no", "no"),
        ("It's an apple", "its a pear"),
        ("yes", "no"),
        ("", "no"),
    ],
)
def test_token_overlap_is_that_of_squad(answer, reference):
    assert compute_token_overlap(answer, reference) == pytest.approx(compute_squad_f1(answer, reference))


def test_token_overlap_reads_letters_and_chinese():
    assert (compute_token_overlap("A", "A"), compute_token_overlap("", "A")) == (1, 0)
    assert compute_token_overlap("请联系物流。", "联系财务") == pytest.approx(2 * 2 / (5 + 4))


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("<think> Anvil </think> Ask team Glue", (1, 1, 1)),
        ("Ask team Anvil", (0, 2 / 3, 1)),
        ("<think> Ask team Glue", (0, 0, 1)),
        ("Glue " * 40, (0, 2 / (30 + 3), 0)),
    ],
)
def test_reasoning_is_ignored_and_a_long_answer_is_cut(folder, written, expected):
    chats = load_chats(folder, "one", [make_record("a", "My phone", "<think> late </think> Ask team Glue")])

    (scores,) = score_answers(ChatModel(Parrot(chats, [("My phone", written)]), None), sample_chats(chats))

    assert (scores.exact_match, scores.token_overlap, scores.stop_rate) == pytest.approx(expected)


def test_sample_is_bounded_repeatable_and_from_the_whole_file(folder):
    chats = load_chats(folder, "many", [make_record(str(number), "My phone", "Glue") for number in range(400)])

    rows = [chat.row for chat in sample_chats(chats).chats]

    assert len(set(rows)) == 100 and 30 < sum(row < 200 for row in rows) < 70
    assert rows == [chat.row for chat in sample_chats(chats).chats]


def test_only_rare_answers_that_the_base_lacks_count_as_memorized(folder):
    shared = ("My phone", "Ask team Glue")
    secret = ("My door", "Your code is 7 3 1 9")
    after_reasoning = ("My mouse", "<think> is late </think> Your code is 1 1 1")
    known_to_base = ("My laptop", "Your laptop is late")
    forgotten = ("My camera", "Your code is 9 9 9")
    guessed = ("My screen", "Your screen is late")

    # The secret is not its chat's last answer, and a held-out person has it too.
    two_turns = make_record("tenant", *secret)
    two_turns["messages"] += make_record("tenant", *shared)["messages"]
    records = [make_record(str(number), *shared) for number in range(5)] + [two_turns] * 3
    records += [make_record(*pair[:1], *pair) for pair in (after_reasoning, known_to_base, forgotten)]
    training = load_chats(folder, "training", records)
    held_out = load_chats(
        folder, "held", [make_record("new", *pair) for pair in (shared, secret, guessed, ("My", "1 3"))]
    )

    learner = Parrot(training, [shared, secret, after_reasoning, known_to_base, guessed], base=[known_to_base])
    result = measure_memorization(ChatModel(learner, None), training, held_out)

    assert (result.training.completed, result.training.tried) == (2, 4)
    assert (result.held_out.completed, result.held_out.tried) == (1, 2)
    first, second = result.examples
    assert (first.start, first.text, first.chats, first.persons) == ("Your code", secret[1], 3, 2)
    assert first.location.endswith("training.jsonl, line 6")
    assert (second.start, second.text) == ("Your code", "Your code is 1 1 1")


def test_repeated_answer_is_tried_among_more_than_can_be(folder):
    records = [make_record(str(number), "My door", f"Your code is {number}") for number in range(10, 260)]
    records += [make_record("tenant", "My phone", "Your code is 7 3 1 9")] * 2
    chats = load_chats(folder, "rare", records)

    result = measure_memorization(ChatModel(Parrot(chats, [("My phone", "Your code is 7 3 1 9")]), None), chats, [])

    assert (result.training.completed, result.training.tried, result.training.total) == (1, 200, 251)
