"""Horizontal boosted trees over three banks match XGBoost on the pooled rows."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from bench.quality import boosting
from hansa.learners.metrics import roc_auc

pytestmark = pytest.mark.slow


def test_federated_trees_match_pooled_xgboost(real_data: Callable[[str], Path]) -> None:
    real_data("fate-vertical-and-horizontal")  # skips the test without it
    (x, y), (test, truth) = (boosting.read_tables(names) for names in (boosting.BANKS, ("test",)))
    auc = roc_auc(truth, boosting.train_and_predict(boosting.partition(x, y), *boosting.BOOSTED, test))
    assert auc > 0.7832 - 0.002  # XGBoost 3.2 with the same settings
