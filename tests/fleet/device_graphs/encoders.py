"""Heads on frozen encoders. Token 0 is padding."""

import numpy as np
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
LENGTH = 12


class SentenceClassifier(nn.Module):
    """A linear head on the mean of a transformer's tokens."""

    def __init__(self, encoder, classes=3):
        super().__init__()
        self.encoder = encoder.requires_grad_(False)
        self.head = nn.Linear(encoder.config.hidden_size, classes)

    def forward(self, x):
        mask = (x > 0).long()
        tokens = self.encoder(input_ids=x, attention_mask=mask).last_hidden_state
        return self.head((tokens * mask[..., None]).sum(1) / mask.sum(1, keepdim=True).clamp_min(1))


def make_bert():
    from transformers import BertConfig, BertModel

    sizes = {"vocab_size": 200, "hidden_size": 32, "intermediate_size": 64, "max_position_embeddings": LENGTH}
    return BertModel(BertConfig(num_hidden_layers=1, num_attention_heads=2, **sizes))


def make_minilm_classifier():
    from transformers import AutoModel

    return SentenceClassifier(AutoModel.from_pretrained(MINILM))


class WordClassifier(nn.Module):
    """Frozen word vectors, then a trained layer, a frozen one and a trained one."""

    def __init__(self, classes=3):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.words = nn.Embedding.from_pretrained(torch.randn(200, 16, generator=generator))
        self.first = nn.Linear(16, 48)
        self.between = nn.Linear(48, 48).requires_grad_(False)
        self.last = nn.Linear(48, classes)

    def forward(self, x):
        mean = (self.words(x) * (x > 0)[..., None]).mean(1)
        return self.last(self.between(self.first(mean).tanh()).tanh())


def draw_sentences(count, seed=0):
    """Return sentences of different lengths, padded at their end."""
    rng = np.random.default_rng(seed)
    is_token = np.arange(LENGTH) < rng.integers(2, LENGTH + 1, size=(count, 1))
    return Examples(rng.integers(1, 200, size=(count, LENGTH)) * is_token, np.arange(count) % 3)


def make_devices():
    sentences = {f"device-{index}": draw_sentences(14, index) for index in range(2)}
    return hs.data.from_parties({name: (examples.x, examples.y) for name, examples in sentences.items()})
