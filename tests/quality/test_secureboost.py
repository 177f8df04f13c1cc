"""Trees on two parties' features match XGBoost on the joined table, and beat the guest alone."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from bench.quality import secureboost, split_learning
from hansa.learners.metrics import roc_auc
from hansa.vertical import SecureBoost

pytestmark = pytest.mark.slow


def test_trees_match_xgboost_on_joined_table(real_data: Callable[[str], Path]) -> None:
    real_data("fate-vertical-and-horizontal")  # skips the test without it
    data: dict[str, Any] = split_learning.read_tables()
    guest, host = (data[role].x[np.argsort(data[role].ids)] for role in ("guest", "host"))
    joined, y = np.concatenate([guest, host], axis=1), data["guest"].y[np.argsort(data["guest"].ids)]
    auc = roc_auc(y, secureboost.TREES.train(joined, y).predict(joined))
    assert auc > 0.7957 - 0.002  # XGBoost 3.2's training AUC with the same settings
    assert auc > roc_auc(y, secureboost.TREES.train(guest, y).predict(guest)) + 0.04


def test_host_features_help_and_leaves_leak_little(real_data: Callable[[str], Path]) -> None:
    real_data("fate-vertical-and-horizontal")  # skips the test without it
    data = split_learning.read_tables(max_rows=6000)
    trees = replace(secureboost.TREES, rounds=5)
    plan = hs.Plan(SecureBoost(trees=trees, security_level="toy"))

    auc, guest_auc, leak, host_auc = secureboost.train_and_attack(data, plan)
    assert auc > guest_auc + 0.02
    assert leak < host_auc + 0.06
