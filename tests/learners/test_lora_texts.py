"""LoRA from raw texts to a trained model: a pretrained classifier, and a small causal language model."""

from __future__ import annotations

from math import exp
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs

pytestmark = pytest.mark.slow

PRETRAINED = "sentence-transformers/all-MiniLM-L6-v2"
FINDINGS = {
    "cardiology": ["chest pain", "an irregular pulse", "a heart murmur", "high blood pressure", "palpitations"],
    "neurology": ["a seizure", "a migraine", "numb fingers", "slurred speech", "memory loss"],
    "orthopedics": ["a broken wrist", "a swollen knee", "a torn ligament", "hip pain", "a sprained ankle"],
}
DEPARTMENTS = {
    "north": ("cardiology", "neurology"),
    "south": ("neurology", "orthopedics"),
    "west": ("orthopedics", "cardiology"),
}
TEMPLATES = ["Patient reports {} since Monday.", "Seen today for {}.", "Referred with {}, no fever."]


def make_notes(hospital: str) -> tuple[list[str], list[int]]:
    """Return a hospital's notes, and the number of each note's department."""
    texts = []
    labels = []
    for department in DEPARTMENTS[hospital]:
        for finding in FINDINGS[department]:
            texts += [template.format(finding) for template in TEMPLATES]
            labels += [list(FINDINGS).index(department)] * len(TEMPLATES)
    return texts, labels


def make_plan(model: hs.learners.LoRA, batch_size: int) -> hs.Plan:
    return hs.Plan(
        protocol=hs.FedAvg(rounds=4, cohort=len(DEPARTMENTS)),
        learner=hs.learners.Torch(model=model, optimizer=hs.AdamW(5e-3), batch_size=batch_size),
        aggregation=hs.clip(10.0) | hs.secure_sum(),
    )


def save_language_model(folder: Path, texts: list[str]) -> None:
    """Save a small random transformer, with a tokenizer that has one token for each word of the texts."""
    torch: Any = pytest.importorskip("torch")
    transformers: Any = pytest.importorskip("transformers")
    tokenizers: Any = pytest.importorskip("tokenizers")

    splitter = tokenizers.pre_tokenizers.Whitespace()
    words = {word for text in texts for word, _ in splitter.pre_tokenize_str(text)}
    vocabulary = {word: index for index, word in enumerate(["[PAD]", "[UNK]", "[EOS]", *sorted(words)])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "[UNK]"))
    tokenizer.pre_tokenizer = splitter
    wrapper = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token="[PAD]", unk_token="[UNK]", eos_token="[EOS]"
    )
    wrapper.save_pretrained(folder)

    config = transformers.GPTNeoXConfig(
        vocab_size=len(vocabulary),
        hidden_size=32,
        intermediate_size=64,
        max_position_embeddings=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.3,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.GPTNeoXForCausalLM(config).save_pretrained(folder)


def test_pretrained_classifier_learns_from_updates_under_one_percent() -> None:
    pytest.importorskip("peft")
    hub: Any = pytest.importorskip("huggingface_hub")
    if not isinstance(hub.try_to_load_from_cache(PRETRAINED, "model.safetensors"), str):
        pytest.skip("the base model is not cached; `make install` downloads it")

    model = hs.learners.LoRA(base=f"hf:{PRETRAINED}", classes=len(FINDINGS))
    tables = {}
    for hospital in DEPARTMENTS:
        texts, labels = make_notes(hospital)
        tables[hospital] = (model.tokens(texts, length=16), np.array(labels))
    data = hs.data.from_parties(tables, test=0.2)

    run = hs.simulate(make_plan(model, batch_size=8), data, seed=1)

    assert run.metrics["party_accuracy"] > 0.8
    updates = run.traffic["Masked"]
    model_bytes = sum(parameter.nbytes for parameter in run.model().parameters())
    assert 0 < updates.nbytes / updates.messages < 0.01 * model_bytes


@pytest.mark.parametrize(
    ("text", "labels"),
    [
        ("a b", "b [EOS]"),
        ("a b [EOS]", "b [EOS]"),
        ("a b c", "b c [EOS]"),
        ("a b c d", "b c d"),
        ("a b c d a", "b c d"),
        ("", ""),
    ],
)
def test_only_the_true_end_of_a_text_is_labelled_as_its_end(tmp_path: Path, text: str, labels: str) -> None:
    save_language_model(tmp_path, ["a b c d"])
    vocabulary = ["[PAD]", "[UNK]", "[EOS]", "a", "b", "c", "d"]

    (x,), (y,) = hs.learners.LoRA(base=f"hf:{tmp_path}").next_tokens([text], length=3)

    labelled = y != -100
    assert [vocabulary[token] for token in y[labelled]] == labels.split()
    assert [vocabulary[token] for token in x[labelled]] == text.split()[: labelled.sum()]


def test_language_model_lowers_test_perplexity(tmp_path: Path) -> None:
    pytest.importorskip("peft")
    notes = {hospital: make_notes(hospital)[0] for hospital in DEPARTMENTS}
    save_language_model(tmp_path, [text for texts in notes.values() for text in texts])

    model = hs.learners.LoRA(base=f"hf:{tmp_path}", dtype="float32")
    tables = {hospital: model.next_tokens(texts, length=16) for hospital, texts in notes.items()}
    data = hs.data.from_parties(tables, test=0.25)

    run = hs.simulate(make_plan(model, batch_size=4), data, seed=0, baselines=True)

    untrained = exp(run.history[0].metrics["test_loss"])
    federated = exp(run.metrics["test_loss"])
    pooled = exp(run.baselines["central"]["loss"])
    assert pooled < federated < 0.7 * untrained
