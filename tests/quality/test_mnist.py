"""FedAvg on MNIST: the paper's models, partitions and round counting, and one target accuracy."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("torch")

from bench.quality import mnist

Curve = list[tuple[int, float]]


@pytest.mark.parametrize(("model", "parameters"), [("2nn", 199_210), ("cnn", 1_663_370)])
def test_models_have_paper_parameter_counts(model: str, parameters: int) -> None:
    assert sum(p.numel() for p in mnist.MODELS[model].make().parameters()) == parameters


@pytest.mark.parametrize(
    ("curve", "target", "round"),
    [
        ([(0, 0.0), (10, 0.5), (20, 1.0)], 0.75, 15.0),
        ([(0, 0.0), (1, 0.75)], 0.75, 1.0),
        ([(0, 0.8), (1, 0.9)], 0.75, 0.0),
        # Interpolation starts from the running maximum.
        ([(0, 0.0), (1, 0.6), (2, 0.2), (3, 0.8)], 0.7, 2.5),
        # Only the first crossing counts.
        ([(0, 0.0), (4, 1.0), (5, 0.0), (6, 1.0)], 0.5, 2.0),
        ([(0, 0.0), (1, 0.5), (2, 0.5), (3, 0.5)], 0.75, None),
        ([], 0.5, None),
        ([(0, float("nan")), (1, 0.4), (2, 0.8)], 0.6, 1.5),
    ],
)
def test_crossing_interpolates_running_maximum(curve: Curve, target: float, round: float | None) -> None:
    result = mnist.find_crossing(curve, target)
    assert result == (None if round is None else pytest.approx(round))


def test_best_rate_has_fewest_rounds_or_highest_accuracy() -> None:
    never, better = mnist.Count(0.1, None, 50, 0.90, 1.0), mnist.Count(0.2, None, 50, 0.95, 1.0)
    slow, quick = mnist.Count(0.3, 40.0, 40, 0.97, 1.0), mnist.Count(0.4, 20.0, 20, 0.97, 1.0)
    assert mnist.select_best([never, slow, quick, better]) == quick
    assert mnist.select_best([never, better]) == better
    assert "not reached within 50 rounds" in str(never)


@pytest.mark.slow
def test_partitions_match_paper(real_data: Callable[[str], Path]) -> None:
    real_data("mnist")  # skips the test without it
    iid, shards = mnist.load_partition("iid"), mnist.load_partition("shards")
    for data in (iid, shards):
        assert data.sizes.tolist() == [600] * 100
        assert len(data.central_test) == 10_000
        assert data.example.x.shape[1:] == (1, 28, 28)
        assert data.example.x.min() >= 0 and data.example.x.max() <= 1
    class_counts = [len(np.unique(shards.shard(i).train.y)) for i in range(100)]
    # Two shards of 300 sorted images; only where one digit ends and the next begins does a shard hold two.
    assert max(class_counts) <= 4
    assert np.mean(class_counts) < 2.3
    assert min(len(np.unique(iid.shard(i).train.y)) for i in range(100)) == 10


@pytest.mark.slow
def test_2nn_reaches_97_percent_iid_within_60_rounds(real_data: Callable[[str], Path]) -> None:
    real_data("mnist")  # skips the test without it
    result = mnist.count_rounds(mnist.load_partition("iid"), "2nn", rate=0.215, rounds=60)
    assert result.rounds is not None, result
    assert 20 < result.rounds <= 60
