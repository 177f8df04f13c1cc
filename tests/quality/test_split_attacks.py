"""Attacks on split learning succeed without defences, which weaken all of them but model completion."""

from __future__ import annotations

import pytest

from bench.quality.split_attacks import UNDEFENDED, train_and_attack

pytestmark = pytest.mark.slow


def test_defences_mitigate_all_attacks_but_model_completion() -> None:
    undefended, baseline = train_and_attack(**UNDEFENDED)
    assert undefended.model > baseline.model + 0.02
    assert undefended.direction > 0.95 and undefended.norm > 0.65 and undefended.inversion > 0.6
    defended = train_and_attack(
        label_defense="marvell", label_auc=0.7, label_dcor_weight=1.0, embedding_clip_norm=1.0, noise_multiplier=0.5
    )[0]
    assert max(defended.norm, defended.direction) < 0.65
    assert baseline.completion < defended.completion < undefended.completion  # the penalty leaves the host its columns
    assert defended.inversion < undefended.inversion - 0.15
    assert defended.model > baseline.model
