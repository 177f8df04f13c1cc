"""``hansa predict`` and ``hansa evaluate`` give a language model's answers and scores as plain ``peft`` does."""

import csv
import json
from pathlib import Path

import pytest

import hansa as hs
from hansa.cli import main
from tests.cli.invocation import ran
from tests.learners.help_desks import (
    answer_with_peft,
    make_record,
    make_records,
    score_with_peft,
    write_desks,
    write_plan,
    write_records,
)

pytestmark = pytest.mark.slow

QUESTIONS = ["My phone was charged", "My big spare mouse needs manuals", "My old camera has cracks"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    pytest.importorskip("peft")
    folder = tmp_path_factory.mktemp("desks")
    write_desks(folder)
    hs.simulate(write_plan(folder), folder=folder / "run").save_pretrained(folder / "adapter")
    return folder


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def refuse(capfd, *arguments):
    with pytest.raises(SystemExit) as stop:
        main(list(map(str, arguments)))
    assert stop.value.code == 2
    return capfd.readouterr().err


def test_every_form_of_a_prompt_gets_the_answer_of_peft(folder, capfd):
    expected = [text for text, _ in answer_with_peft(folder, folder / "adapter", QUESTIONS, [40] * 3)]
    chats = [make_record("someone", question, "Glue") for question in QUESTIONS]

    Path("lines.txt").write_text("\r\n".join(QUESTIONS), encoding="utf-8-sig")
    Path("table.csv").write_text("id,Question\n" + "".join(f"{row},{text}\n" for row, text in enumerate(QUESTIONS)))
    Path("array.json").write_text(json.dumps([{"id": 1, "prompt": question} for question in QUESTIONS]))
    write_records("open.jsonl", [{"messages": chat["messages"][:1]} for chat in chats])
    write_records("answered.jsonl", chats)

    for file in ("lines.txt", "table.csv", "array.json", "open.jsonl", "answered.jsonl"):
        assert json.loads(ran(capfd, "predict", str(folder / "run"), file, "--json")) == expected, file

    ran(capfd, "predict", str(folder / "run/model.safetensors"), "open.jsonl", "--out", "out.csv", "--trust-code")
    rows = list(csv.DictReader(Path("out.csv").read_text().splitlines()))
    assert [row["prediction"] for row in rows] == expected and len(set(expected)) > 1
    assert json.loads(rows[0]["messages"]) == chats[0]["messages"][:1]


@pytest.mark.filterwarnings("default:skipping")
def test_unreadable_prompts_are_skipped_unless_strict(folder, capfd):
    write_records("prompts.jsonl", [{"prompt": text} for text in ("", QUESTIONS[0], "phone " * 70)])

    answers = json.loads(ran(capfd, "predict", str(folder / "run"), "prompts.jsonl", "--json"))

    assert [answer is None for answer in answers] == [True, False, True]
    assert "prompts.jsonl, line 1" in refuse(capfd, "predict", folder / "run", "prompts.jsonl", "--strict")


def test_evaluation_scores_the_model_and_its_base(folder, capfd):
    records = make_records("south")[:12] + [make_record("new", "My mouse is late", "Ask Glue")] * 3
    write_records("chats.jsonl", records)

    result = json.loads(ran(capfd, "evaluate", str(folder / "run"), "chats.jsonl", "--json"))["chat_scores"]

    base, adapted = (tuple(scores.values()) for scores in result["models"].values())
    assert base == pytest.approx(score_with_peft(folder, None, records))
    assert adapted == pytest.approx(score_with_peft(folder, folder / "adapter", records))

    printed = ran(capfd, "evaluate", str(folder / "run"), "chats.jsonl")
    assert "Answers to 15 chats" in printed and f"{adapted[1]:.1%}" in printed


def test_fields_that_the_plan_names_are_read(folder, capfd):
    records = [{"ticket": question, "reply": "Ask team Glue", "id": 1} for question in QUESTIONS * 10]
    write_records("tickets.jsonl", records)
    head = write_plan(folder, rounds=1).read_text().partition("[data]")[0]
    source = f"text:tickets.jsonl?tokenizer={folder}/base&prompt=ticket&response=reply"
    Path("plan.toml").write_text(f'{head}[data]\nsource = "{source}"\npartition = "iid"\nparties = 3\n')
    ran(capfd, "simulate", "plan.toml", "--out", "run")

    assert "Answers to 30 chats" in ran(capfd, "evaluate", "run", "tickets.jsonl")
    assert "name one of them prompt" in refuse(capfd, "predict", folder / "run", "tickets.jsonl")


def test_what_does_not_apply_is_refused(folder, capfd):
    run = folder / "run"
    Path("lines.txt").write_text("\n".join(QUESTIONS))

    assert "no answers to compare with" in refuse(capfd, "evaluate", run, "lines.txt")
    assert "each owner sees them with hansa fetch" in refuse(capfd, "evaluate", run, "--data", "chats")
    assert "--by" in refuse(capfd, "evaluate", run, folder / "west.jsonl", "--by", "customer")
    assert "writes answers" in refuse(capfd, "predict", run, "lines.txt", "--probabilities")
