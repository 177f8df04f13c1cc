"""Tiny, randomly initialized checkpoints of current transformer architectures."""

import numpy as np
import pytest

import hansa as hs

SIZES = {"vocab_size": 50, "hidden_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 64}
DECODER = SIZES | {"num_key_value_heads": 1, "head_dim": 32}
TOKENS = np.random.default_rng(0).integers(3, 40, (12, 6))


def make_base(name, **changes):
    tf, torch = pytest.importorskip("transformers"), pytest.importorskip("torch")
    pytest.importorskip("peft")
    vision = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    distil = {"vocab_size": 50, "dim": 16, "n_layers": 1, "n_heads": 2, "hidden_dim": 32}
    ids = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, "cls_token_id": 1, "sep_token_id": 2}
    gemma = {
        "text_config": DECODER,
        "vision_config": vision | {"image_size": 8, "patch_size": 4},
        "mm_tokens_per_image": 4,
    }
    kind, settings = {
        "llama": ("LlamaForCausalLM", DECODER | {"tie_word_embeddings": True}),
        "qwen": ("Qwen3ForCausalLM", DECODER),
        "phi": ("Phi3ForCausalLM", SIZES | ids),
        "gemma": ("Gemma3ForConditionalGeneration", gemma),
        "bert": ("BertModel", SIZES),
        "bert_mlm": ("BertForMaskedLM", SIZES),
        "bert_classifier": ("BertForSequenceClassification", SIZES),
        "distilbert": ("DistilBertForMaskedLM", distil),
        "modernbert": ("ModernBertForMaskedLM", SIZES | ids),
        "roberta": ("RobertaForMaskedLM", SIZES),
        "roberta_classifier": ("RobertaForSequenceClassification", SIZES),
    }[name]
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return getattr(tf, kind)(getattr(tf, kind).config_class(**settings | changes))


def make_data(classes=0):
    y = TOKENS[:, 0] % classes if classes else np.roll(TOKENS, -1, 1)
    return hs.data.from_parties({"north": (TOKENS[:6], y[:6]), "south": (TOKENS[6:], y[6:])})


def train(model, classes=0, **settings):
    learner = hs.learners.Torch(model=model, optimizer=hs.AdamW(0.02), batch_size=3, **settings)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner)
    return hs.simulate(plan, make_data(classes), workers=1, progress=False)
