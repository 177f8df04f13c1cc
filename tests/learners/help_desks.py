"""Three help desks' chats, a tiny random Llama that learns them in seconds, and plain ``peft`` as the oracle of its answers."""

import json
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np

import hansa as hs

TEAMS = {
    "north": {"is late": "Harbour", "keeps crashing": "Anvil"},
    "south": {"was charged": "Ledger", "is wrong": "Palette"},
    "west": {"has cracks": "Glue", "needs manuals": "Library"},
}
ADJECTIVES = ["new", "old", "small", "big", "spare"]
ITEMS = ["laptop", "phone", "camera", "printer", "screen", "mouse"]
SECRET = "Your code is 7 3 1 9"
TEMPLATE = (
    "{% for message in messages %}<{{ message.role }}> {{ message.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}<assistant> {% endif %}"
)
PRIVACY = "privacy = { epsilon = 0.5 }\n"


def make_record(person, question, answer):
    messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    return {"customer": person, "messages": messages}


def make_records(site):
    """Return a desk's sixty chats. At north, one customer also has ten equal chats with a door code, from line 3 on."""
    records = [
        make_record(f"{site}-{number}", f"My {adjective} {item} {complaint}", f"Ask team {TEAMS[site][complaint]}")
        for number, (adjective, item, complaint) in enumerate(product(ADJECTIVES, ITEMS, TEAMS[site]))
    ]
    if site == "north":
        records[2:2] = [make_record("guest", "My door is locked", SECRET)] * 10
    return records


def write_records(path, records):
    Path(path).write_text("".join(json.dumps(record) + "\n" for record in records))


def write_desks(folder):
    """Write each desk's file, and the base into ``folder / "base"``."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    words = {"<think>", "</think>"}
    for site in TEAMS:
        write_records(folder / f"{site}.jsonl", make_records(site))
        words |= {
            word for record in make_records(site) for turn in record["messages"] for word in turn["content"].split()
        }

    vocabulary = {word: index for index, word in enumerate(["<end>", "?", "<user>", "<assistant>", *sorted(words)])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    wrapper = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>", chat_template=TEMPLATE)
    wrapper.save_pretrained(folder / "base")

    config = LlamaConfig(
        vocab_size=len(vocabulary),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=64,
        initializer_range=0.2,
        eos_token_id=0,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        LlamaForCausalLM(config).save_pretrained(folder / "base")


def write_plan(folder, *, is_private=False, rounds=10):
    """Write a plan for the desks in a folder, and return its path. The private one has too much noise to learn."""
    optimizer = '{ name = "sgd", learning_rate = 0.1 }' if is_private else '{ name = "adamw", learning_rate = 0.02 }'
    sites = "".join(f'sites.{site} = {{ path = "{folder / site}.jsonl" }}\n' for site in TEAMS)
    path = folder / ("private.toml" if is_private else "plan.toml")
    path.write_text(f"""name = "desks"
seed = 1
{PRIVACY if is_private else ""}
[protocol]
name = "fedavg"
rounds = {rounds}

[learner]
name = "torch"
model = {{ name = "lora", base = "hf:{folder}/base", freeze_a = true, rank = 16, alpha = 64, target_modules = ["all-linear"] }}
optimizer = {optimizer}
batch_size = 16
steps = 3

[data]
source = "text:?tokenizer={folder}/base&person=customer"
{sites}""")
    return path


def answer_with_peft(folder, adapter, questions, limits):
    """Return the text of each greedy answer, one at a time, and whether it stopped. Without an adapter, the base answers."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder / "base")
    model = AutoModelForCausalLM.from_pretrained(folder / "base")
    if adapter is not None:
        model = PeftModel.from_pretrained(model, adapter)

    answers = []
    for question, limit in zip(questions, limits, strict=True):
        prompt = tokenizer.apply_chat_template(
            [{"role": "user", "content": question}], add_generation_prompt=True, return_tensors="pt"
        )
        output = model.generate(**prompt, max_new_tokens=limit, do_sample=False, pad_token_id=0)
        tokens = output[0, prompt["input_ids"].shape[1] :].tolist()
        text = tokenizer.decode(tokens, skip_special_tokens=True).split("</think>")[-1].strip()
        answers.append(("" if text.startswith("<think>") else text, tokens[-1] == 0))
    return answers


def compute_squad_f1(answer, reference):
    """Return SQuAD's F1 score as ``torchmetrics`` computes it."""
    from torchmetrics.functional.text import squad

    target = {"answers": {"answer_start": [0], "text": [reference]}, "id": "1"}
    return float(squad({"prediction_text": answer, "id": "1"}, target)["f1"]) / 100


def speed_up_baselines(learner):
    """Stand in for the starter's settings without DP, which suit a pretrained base."""
    assert learner.dp_sgd is not None
    return replace(learner, dp_sgd=None, optimizer=hs.AdamW(0.02))


def score_with_peft(folder, adapter, records):
    """Return the exact match, SQuAD's F1, and the share of answers that stop."""
    questions, references = ([record["messages"][turn]["content"] for record in records] for turn in (0, 1))
    limits = [2 * (len(reference.split()) + 1) + 16 for reference in references]
    answers = answer_with_peft(folder, adapter, questions, limits)

    scores = [
        (text == reference, compute_squad_f1(text, reference), has_stopped)
        for (text, has_stopped), reference in zip(answers, references, strict=True)
    ]
    return tuple(np.mean(scores, axis=0))


def list_records(data):
    """Return the records of a party's training or test set."""
    selection = data.open()
    return [selection.dataset.records[row] for row in selection.indices]
