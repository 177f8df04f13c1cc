"""Bucketing protects the geometric median against ALIE under label skew."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from bench.quality import bucketing
from bench.quality.bucketing_network import Network, add_gradients, add_gradients_batched, compile_kernels

pytestmark = pytest.mark.slow


def test_bucketing_prevents_geometric_median_collapse(real_data: Callable[[str], Path]) -> None:
    real_data("mnist")  # skips the test without it
    images = bucketing.Images()
    without_bucketing, with_bucketing = (
        bucketing.accuracy(images, bucketing.Cell("rfa", "alie", 0.9, bucket, channels=4), iterations)
        for bucket, iterations in ((0, 100), (2, 50))
    )
    assert without_bucketing < 0.2 < 0.6 < with_bucketing


@pytest.mark.parametrize(("rule", "attack"), [("cclip", "mimic"), ("rfa", "label_flip")])
def test_training_resumes_from_checkpoint(
    rule: str, attack: str, real_data: Callable[[str], Path], tmp_path: Path
) -> None:
    real_data("mnist")  # skips the test without it
    images, cell = bucketing.Images(), bucketing.Cell(rule, attack, 0.9, 2, channels=2)
    original, resumed = bucketing.Training(cell, images), bucketing.Training(cell, images)
    original.step()
    original.save(tmp_path / "state.npz")
    resumed.load(tmp_path / "state.npz")
    for training in (original, resumed):
        training.step()
    assert resumed.iteration == 2 and torch.equal(original.sent, resumed.sent)


def test_compiled_gradients_match_pytorch() -> None:
    if compile_kernels(8) is None:
        pytest.skip("no C compiler is installed")
    torch.manual_seed(0)
    network, x, y = Network(8, 5), torch.randn(3, 5, 1, 28, 28), torch.randint(10, (3, 5))
    expected = torch.randn(3, sum(part.numel() for part in network.parameters()))
    actual = expected.clone()
    add_gradients(network, x, y, expected, 0.9)
    add_gradients_batched(network, x, y, actual, 0.9)
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-6)
