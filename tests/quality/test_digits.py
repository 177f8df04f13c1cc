"""FedAvg on the digits matches centralized training, each at its best learning rate."""

from __future__ import annotations

from statistics import mean

import pytest

pytest.importorskip("sklearn")
pytest.importorskip("torch")

from bench.quality import digits
from hansa.core.examples import Examples
from hansa.simulation.baselines.training import pool_examples


@pytest.fixture(scope="module")
def data() -> digits.Digits:
    return digits.digits()


def test_train_validation_and_test_sets_are_disjoint(data: digits.Digits) -> None:
    def images(rows: Examples) -> set[bytes]:
        return {x.tobytes() for x in rows.x}

    learned = images(pool_examples(data.final))
    assert len(pool_examples(data.final)) == 1348
    assert len(data.final.central_test) == 449
    assert not learned & images(data.final.central_test)
    chosen = images(pool_examples(data.validation)), images(data.validation.central_test)
    assert not chosen[0] & chosen[1]
    assert chosen[0] | chosen[1] == learned


@pytest.mark.slow
def test_federated_accuracy_is_within_001_of_centralized(data: digits.Digits) -> None:
    # The rates that `python -m bench quality/digits` selects on the validation split.
    federated = [digits.train_federated(digits.softmax, 3.0, data.final, seed) for seed in digits.SEEDS]
    central = [digits.train_centralized(digits.softmax, 1.0, data.final, seed) for seed in digits.SEEDS]
    assert mean(central) > 0.95
    assert abs(mean(federated) - mean(central)) <= 0.01
