"""Split learning beats the guest alone, and the default defence hides the labels in its gradients."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from bench.quality import split_learning

pytestmark = pytest.mark.slow


def test_host_features_help_and_labels_stay_hidden(real_data: Callable[[str], Path]) -> None:
    real_data("fate-vertical-and-horizontal")  # skips the test without it
    data = split_learning.read_tables(max_rows=8000)
    auc, leak, guest_auc = split_learning.train_and_attack(data, epochs=5)
    assert auc > guest_auc + 0.02
    assert leak < 0.75  # the strongest attack at its worst epoch; about 0.64 on this subset
    assert split_learning.train_and_attack(data, epochs=5, label_defense="none")[1] > 0.95
