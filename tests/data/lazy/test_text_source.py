"""The text: source: file forms, labels and padding."""

import gzip
import json

import pytest
import torch

import hansa as hs
from hansa.errors import DataError

pytestmark = pytest.mark.slow

WORDS = ["<pad>", "<eos>", "<unk>", "user", "assistant", ":", "hi", "there", "bye", "é"]


@pytest.fixture
def tokenizer():
    tokenizers, transformers = pytest.importorskip("tokenizers"), pytest.importorskip("transformers")
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<unk>"))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="<pad>", eos_token="<eos>")


@pytest.fixture
def load(tmp_path, tokenizer):
    def load(name, content, **options):
        content = "\n".join(map(json.dumps, content)) if isinstance(content, list) else content
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return hs.data.load(f"text:{tmp_path / name}", tokenizer=tokenizer, **options)

    return load


def collate(data):
    dataset = data.train.open()
    return {key: value.tolist() for key, value in dataset.collate_fn(list(dataset)).items()}


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.txt", "hi there\né"),
        ("a.txt", "\ufeffhi there\r\n\r\né\r\n"),
        ("a.txt", "hi there\ré\r"),
        ("a.txt", "hi there\né".encode("utf-16")),
        ("a.txt.gz", gzip.compress("hi there\né".encode(), mtime=0)),
        ("a.jsonl", [{"text": "hi there"}, {"text": "é"}]),
        ("a.json", '[\n{"Text": "hi there"},\n{"Text": "é"}]'),
        ("a.csv", 'id;text\n1;"hi\nthere"\n2;é\n'),
    ],
)
def test_file_forms_give_the_same_padded_batch(load, name, content):
    assert collate(load(name, content)) == {
        "input_ids": [[6, 7, 1], [9, 1, 0]],
        "attention_mask": [[1, 1, 1], [1, 1, 0]],
        "labels": [[6, 7, 1], [9, 1, -100]],
    }


@pytest.mark.parametrize("template", [None, "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ '<eos>' if m.role == 'assistant' else ' ' }}{% endfor %}{{ 'assistant:' if add_generation_prompt }}"])  # fmt: skip
def test_only_the_assistants_tokens_are_labelled(load, tokenizer, template):
    tokenizer.chat_template = template
    turns = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "bye"}]
    once = [-100] * 5 + [8, 1]
    assert collate(load("a.jsonl", [{"messages": turns * 2}]))["labels"] == [once * 2]
    assert collate(load("b.jsonl", [{"instruction": "hi", "input": "", "output": "bye"}]))["labels"] == [once]


def test_long_example_is_left_out_and_counted(load):
    records = [{"prompt": "hi " * count, "completion": "bye"} for count in (50, 1, 60)]

    assert len(load("a.jsonl", records).train) == 3
    with pytest.warns(UserWarning, match="2 of 3 examples are longer than max_length, 7 tokens.*line 1"):
        assert collate(load("a.jsonl", records, max_length=7))["labels"] == [[-100] * 5 + [8, 1]]
    with pytest.raises(DataError, match="3 of 3 examples are longer than max_length"):
        load("a.jsonl", records, max_length=6)


def test_labels_agree_across_parties(load):
    north, south = load("a.csv", "text,label\nhi,pos\nbye,neg\n"), load("b.csv", "text,label\nhi,pos\n")
    data = hs.data.from_parties({"north": north, "south": south}, test=0)
    assert data.classes == ("neg", "pos") and collate(data.shard(1))["labels"] == [1]
    assert collate(load("c.csv", "text,label\nhi,2.0\nhi,10\n"))["labels"] == [2, 10]
    assert collate(load("d.jsonl", [{"text": "hi", "label": 0.5}], task="regression"))["labels"] == [0.5]
    skewed = north.partition(hs.data.LabelLimited(1), parties=2, test=0)
    assert [collate(skewed.shard(party))["labels"] for party in (0, 1)] == [[0], [1]]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('{"text": "hi"}\n\n{"text": ', "line 3: invalid JSON"),
        ([{"text": "hi"}, {"txt": "hi"}], "line 2: 'text' is missing"),
        ([{"text": "hi", "label": 1}, {"text": "hi"}], "line 2: 'label' must be one class"),
        ([{"text": "hi", "label": 0.5}], "task=regression"),
        ([{"label": 1}], "choose among them with text="),
        ([{"text": "hi", "label": "n/a"}], "line 1: 'label' must be one class"),
        ([{"title": "hi", "body": "hi"}], "choose among them with text="),
        ([{"messages": [{"role": "user", "content": "hi"}]}], "no message with the role assistant"),
    ],
)
def test_bad_records_are_named_before_the_run(load, content, message):
    with pytest.raises(DataError, match=message):
        load("a.jsonl", content)


def make_language_model():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    return GPT2LMHeadModel(
        GPT2Config(vocab_size=len(WORDS), n_embd=8, n_layer=1, n_head=1, bos_token_id=1, eos_token_id=1)
    )


def train(model, batches):
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    for batch in batches:
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()


@pytest.mark.parametrize("kind", ["loop", "trainer"])
def test_reported_loss_is_the_language_models_own(load, tmp_path, kind):
    from transformers import Trainer, TrainingArguments

    def make_trainer(model, train_dataset, eval_dataset, data_collator):
        arguments = TrainingArguments(
            tmp_path, num_train_epochs=1, learning_rate=0.05, per_device_train_batch_size=4, per_device_eval_batch_size=16,
            save_strategy="no", report_to=[], disable_tqdm=True, use_cpu=True,
        )  # fmt: skip
        return Trainer(model, arguments, data_collator, train_dataset, eval_dataset)

    data = load("a.txt", "hi there\nbye hi there é\n" * 20).partition(hs.data.IID(), parties=2)
    learner = hs.learners.TorchLoop(model=make_language_model, train=train, batch_size=4)
    if kind == "trainer":
        learner = hs.learners.HuggingFace(model=make_language_model, trainer=make_trainer)
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=2), learner), data)
    test = data.central_test.open()
    batch = test.collate_fn([test[index] for index in range(len(test))])
    expected = learner.to_native(run.params)(**batch).loss.item()
    if kind == "trainer":  # it divides by the number of unshifted labels
        expected = make_trainer(learner.to_native(run.params), test, test, test.collate_fn).evaluate()["eval_loss"]
    assert run.metrics["test_loss"] == pytest.approx(expected, rel=1e-4) and expected < 2


@pytest.mark.parametrize(
    ("records", "field"),
    [
        ([{"output": "hi"}, {"instruction": "hi", "output": "bye"}], "instruction"),
        ([{"text": "hi"}, {"text": "bye", "label": 1}], "label"),
    ],
)
def test_incomplete_first_record_does_not_change_the_task(load, records, field):
    with pytest.raises(DataError, match=f"line 1: '{field}'"):
        load("a.jsonl", records)
