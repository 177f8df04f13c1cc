"""Next-word prediction on Shakespeare, with a vocabulary built by federated heavy hitters.

python examples/next_word.py FILE [SEED]

FILE is Tiny Shakespeare (https://github.com/karpathy/char-rnn, data/tinyshakespeare/input.txt). Each speaking role
with more than 1,000 characters is a client, and the last 20% of its text is its test set. Without FILE the script uses
synthetic data.

An analytics query first finds the most frequent word hashes over all clients. FedAvg then trains a language model on
that vocabulary.

*Who sees what*: each client keeps its text. The server learns the total count of each frequent hash and the mean update
of each round, but no client's counts or update; 20 clients report their final accuracy. The hashes do not protect the
words, since a dictionary attack inverts them.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from zlib import crc32

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

import hansa as hs
from hansa.analytics import Analysis, HeavyHitters
from hansa.horizontal import PersonalizationBaselines

CONTEXT, VOCAB_SIZE = 4, 1000
IntArray = npt.NDArray[np.int64]
SECURE_AGGREGATION = hs.clip(20.0) | hs.two_server_sum()


def read_roles(path: Path) -> dict[str, str]:
    """Return the lines of each role with more than 1,000 characters."""
    roles: dict[str, str] = defaultdict(str)
    for speech in path.read_text(encoding="ascii").split("\n\n"):
        role, _, lines = speech.partition(":\n")
        roles[role] += lines + "\n"
    return {role: lines for role, lines in roles.items() if len(lines) > 1000}


def generate_roles() -> dict[str, str]:
    """Return six synthetic roles that share their common bigrams and otherwise have different word frequencies."""
    rng, roles = np.random.default_rng(0), {}
    words = ["the", "king", "and", "queen", "shall", "speak", "of", "love", "or", "war", "my", "lord"]
    for number in range(6):
        frequencies, spoken = rng.dirichlet(np.ones(len(words))), [0]
        for _ in range(400):
            spoken.append(
                (spoken[-1] + 1) % len(words) if rng.random() < 0.6 else rng.choice(len(words), p=frequencies)
            )
        roles[f"role {number}"] = " ".join(words[index] for index in spoken)
    return roles


def hash_words(lines: str) -> IntArray:
    """Return a 24-bit hash of each word."""
    return np.array([crc32(word.encode()) >> 8 for word in re.findall(r"[a-z']+", lines.lower())])


def build_vocabulary(roles: Mapping[str, IntArray], min_count: int) -> IntArray:
    """Return up to ``VOCAB_SIZE`` hashes that occur at least ``min_count`` times over all roles."""
    data = hs.data.from_parties(
        {role: (hashes[:, None], hashes * 0) for role, hashes in roles.items()}, features=("word",)
    )
    plan = hs.Plan(Analysis(query=HeavyHitters("word", min_count, VOCAB_SIZE)), aggregation=SECURE_AGGREGATION)
    answer = hs.simulate(plan, data, seed=1).raise_if_failed().results["server"]
    return np.array(sorted(int(float(code)) for code in answer["count"]))


def make_windows(hashes: IntArray, vocabulary: IntArray) -> tuple[IntArray, IntArray]:
    """Return windows of ``CONTEXT`` token IDs (0 if out of vocabulary) and the in-vocabulary token after each."""
    index = np.searchsorted(vocabulary, hashes).clip(max=len(vocabulary) - 1)
    ngrams = np.lib.stride_tricks.sliding_window_view(np.where(vocabulary[index] == hashes, index + 1, 0), CONTEXT + 1)
    ngrams = ngrams[ngrams[:, -1] > 0]
    return ngrams[:, :-1], ngrams[:, -1]


class Net(nn.Module):
    """A word embedding followed by an MLP with one hidden layer."""

    def __init__(self, words: int = 1 + VOCAB_SIZE) -> None:
        super().__init__()
        self.embedding = nn.Embedding(words, 32)
        self.layers = nn.Sequential(nn.Linear(32 * CONTEXT, 64), nn.ReLU(), nn.Linear(64, words))

    def forward(self, context: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.layers(self.embedding(context).flatten(1))
        return logits


def main(file: str | None = None, seed: str = "1") -> None:
    roles = {role: hash_words(lines) for role, lines in (read_roles(Path(file)) if file else generate_roles()).items()}
    vocabulary = build_vocabulary(roles, min_count=20)
    data = hs.data.from_parties(
        {role: make_windows(hashes, vocabulary) for role, hashes in roles.items()}, test=0.2, split_by="time"
    )
    evaluation = hs.Evaluation(
        every=0, parties=20, compare=PersonalizationBaselines(("finetuned", "local"), local_epochs=3)
    )
    plan = hs.Plan(
        protocol=hs.FedAvg(rounds=60, cohort=min(10, len(roles)), evaluation=evaluation),
        learner=hs.learners.Torch(model=Net, optimizer=hs.SGD(0.5), batch_size=16, epochs=1),
        aggregation=SECURE_AGGREGATION,
    )
    run = hs.simulate(plan, data, seed=int(seed)).raise_if_failed()
    print(f"next-word accuracy, {len(vocabulary)} words, {run.metrics['party_count']:.0f} of {len(roles)} roles")
    for name, prefix in {"global": "", "global, fine-tuned": "tuned_", "local": "local_"}.items():
        print(f"{name:<30} {run.metrics[f'party_{prefix}accuracy']:.3f}")


if __name__ == "__main__":
    main(*sys.argv[1:3])
