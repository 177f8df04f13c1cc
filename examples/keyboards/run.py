"""Thousands of phones train a next-character model under differential privacy, and compare it with their own counts."""

from __future__ import annotations

import argparse
from pathlib import Path

import baselines
import letters
import numpy as np
import torch

import hansa as hs

HERE = Path(__file__).resolve().parent


def score_phones(is_correct: np.ndarray, test_sizes: dict[str, int]) -> dict[str, dict[str, float]]:
    """Return each phone's accuracy, where ``is_correct`` covers the test examples of all phones in turn."""
    ends = np.cumsum(list(test_sizes.values()))
    parts = np.split(is_correct, ends[:-1])
    return {phone: {"accuracy": part.mean()} for phone, part in zip(test_sizes, parts, strict=True)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "folder", nargs="?", help="a folder with Tiny Shakespeare's input.txt; by default it is downloaded"
    )
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    data = letters.phones(options.folder)
    run = hs.simulate(HERE / "plan.toml", data, seed=options.seed)

    tests = {phone: data.shard(index).test for index, phone in enumerate(data.names)}
    test_sizes = {phone: len(test) for phone, test in tests.items()}
    test_x = np.concatenate([test.x for test in tests.values()])
    test_y = np.concatenate([test.y for test in tests.values()])

    with torch.no_grad():
        logits = run.model()(torch.as_tensor(test_x)).numpy()

    is_correct = {
        "local": baselines.predict_local(data) == test_y,
        "federated": logits.argmax(axis=1) == test_y,
        "pooled": baselines.predict_pooled(data) == test_y,
    }
    gains = hs.Gains.from_scores(**{model: score_phones(hits, test_sizes) for model, hits in is_correct.items()})
    gains.plot(HERE / "result.svg")

    print(f"The next character, at ε = {run.metrics['epsilon']:.2f} for each phone\n")
    print(gains)

    is_correct["pooled, three characters"] = baselines.predict_pooled(data, context=3) == test_y
    print(f"\nAccuracy over all {len(test_y):,} test characters")
    for model, hits in is_correct.items():
        print(f"  {model:<25} {hits.mean():.3f}")


if __name__ == "__main__":
    main()
