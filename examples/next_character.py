"""Next-character prediction on Shakespeare with FedAvg, compared with fine-tuned and local models.

python examples/next_character.py FILE [SEED]

FILE is Tiny Shakespeare (https://github.com/karpathy/char-rnn, data/tinyshakespeare/input.txt). Each speaking role
with more than 1,000 characters is a client, and the last 20% of its text is its test set. Without FILE the script uses
synthetic data.

*Who sees what*: each client keeps its text. Two non-colluding servers learn only the mean update of each round, and 20
clients report their final accuracy. There is no differential privacy, so the model may memorize text.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

import hansa as hs
from hansa.horizontal import PersonalizationBaselines

CONTEXT, LETTERS = 8, "\n !$&',-.3:;?ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
Windows = npt.NDArray[np.int64]


def read_roles(path: Path) -> dict[str, str]:
    """Return the lines of each role with more than 1,000 characters."""
    roles: dict[str, str] = defaultdict(str)
    for speech in path.read_text(encoding="ascii").split("\n\n"):
        role, _, lines = speech.partition(":\n")
        roles[role] += lines + "\n"
    return {role: lines for role, lines in roles.items() if len(lines) > 1000}


def generate_roles() -> dict[str, str]:
    """Return six synthetic roles with the same vocabulary and different word frequencies."""
    rng = np.random.default_rng(0)
    words = ["the", "king", "and", "queen", "shall", "speak", "of", "love", "or", "war", "my", "lord"]
    frequencies = rng.dirichlet(np.ones(len(words)), size=6)
    return {f"role {number}": " ".join(rng.choice(words, 400, p=probs)) for number, probs in enumerate(frequencies)}


def make_windows(lines: str) -> tuple[Windows, Windows]:
    """Return each window of ``CONTEXT`` characters, as indices into ``LETTERS``, and the next character."""
    tokens = np.array([LETTERS.index(letter) for letter in lines])
    ngrams = np.lib.stride_tricks.sliding_window_view(tokens, CONTEXT + 1)
    return ngrams[:, :-1], ngrams[:, -1]


class Net(nn.Module):
    """A character embedding followed by an MLP with one hidden layer."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(len(LETTERS), 8)
        self.layers = nn.Sequential(nn.Linear(8 * CONTEXT, 128), nn.ReLU(), nn.Linear(128, len(LETTERS)))

    def forward(self, context: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.layers(self.embedding(context).flatten(1))
        return logits


def main(file: str | None = None, seed: str = "1") -> None:
    roles = read_roles(Path(file)) if file else generate_roles()
    parties = {role: make_windows(lines) for role, lines in roles.items()}
    data = hs.data.from_parties(parties, test=0.2, split_by="time", classes=tuple(LETTERS))
    evaluation = hs.Evaluation(
        every=0, parties=20, compare=PersonalizationBaselines(("finetuned", "local"), local_epochs=3)
    )
    plan = hs.Plan(
        protocol=hs.FedAvg(rounds=60 if file else 15, cohort=min(10, len(roles)), evaluation=evaluation),
        learner=hs.learners.Torch(model=Net, optimizer=hs.SGD(0.5), batch_size=32, steps=50),
        aggregation=hs.clip(20.0) | hs.two_server_sum(),
    )
    run = hs.simulate(plan, data, seed=int(seed)).raise_if_failed()
    print(f"next-character accuracy, {run.metrics['party_count']:.0f} of {len(roles)} roles")
    for name, prefix in {"global": "", "global, fine-tuned": "tuned_", "local": "local_"}.items():
        print(f"{name:<30} {run.metrics[f'party_{prefix}accuracy']:.3f}")


if __name__ == "__main__":
    main(*sys.argv[1:3])
