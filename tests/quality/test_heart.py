"""FLamby's Fed-Heart-Disease: accuracies against the published ones."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

pytest.importorskip("sklearn")
pytest.importorskip("torch")

from bench.quality import heart

pytestmark = pytest.mark.slow

TOLERANCE = 0.03
PUBLISHED = ("pooled", "local-1", "fedprox", "scaffold", "fedadam", "cyclic-as-programmed")
"""A row of each kind. The tests of `hansa benchmark` check FedAvg, and `python -m bench quality/heart` compares them all."""


@pytest.fixture(scope="module")
def data(real_data: Callable[[str], Path]) -> heart.Hospitals:
    return heart.load_hospitals(real_data("heart-disease-4-hospitals"))


@pytest.fixture(scope="module")
def table() -> Mapping[str, heart.Row]:
    return heart.rows()


@pytest.mark.parametrize("name", PUBLISHED)
def test_accuracy_matches_published(name: str, data: heart.Hospitals, table: Mapping[str, heart.Row]) -> None:
    row = table[name]
    assert row.published is not None
    result = heart.mean_over_seeds(row.train, data)
    assert result.pooled == pytest.approx(row.published.pooled, abs=TOLERANCE)
    for local, published in zip(result.hospitals, row.published.hospitals, strict=False):
        assert local == pytest.approx(published, abs=TOLERANCE)


def test_true_cyclic_differs_from_published(data: heart.Hospitals, table: Mapping[str, heart.Row]) -> None:
    real = heart.mean_over_seeds(table["cyclic"].train, data)
    published = table["cyclic-as-programmed"].published
    assert published is not None
    assert 0.65 < real.pooled < published.pooled - TOLERANCE
    assert real.hospitals[2] > published.hospitals[2] + TOLERANCE


def test_uniform_weights_lower_scaffold_accuracy(data: heart.Hospitals, table: Mapping[str, heart.Row]) -> None:
    uniform = heart.mean_over_seeds(table["scaffold-uniform"].train, data)
    weighted = heart.mean_over_seeds(table["scaffold"].train, data)
    assert weighted.pooled - uniform.pooled > TOLERANCE


def test_tuned_learning_rate_exceeds_078(data: heart.Hospitals, real_data: Callable[[str], Path]) -> None:
    held_out = heart.load_hospitals(real_data("heart-disease-4-hospitals"), holdout=0.25)
    rate = heart.best_rate("scaffold", held_out, heart.SEEDS[:2])
    train = heart.federated_trainer("scaffold", {heart.LEARNING_RATE: rate})
    assert heart.mean_over_seeds(train, data).pooled > 0.78


@pytest.mark.parametrize("epsilon", [*heart.PRIVATE])
def test_dp_sgd_matches_published_accuracy(epsilon: float, data: heart.Hospitals) -> None:
    assert heart.train_with_dp(data, epsilon) > heart.PRIVATE[epsilon] - TOLERANCE
