"""Property inference detects a real property, and none in noise."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from hansa.attacks import hit_rate, property_scores
from hansa.auditing import audit_property
from hansa.auditing.property_inference import PropertyLeak, _cross_validate_auc, compute_chance_auc
from hansa.errors import ConfigError

LEARNER = hs.learners.Softmax(classes=3, optimizer=hs.SGD(0.5))
ROUND = hs.FedAvg(rounds=1, cohort=12, evaluation=hs.Evaluation(parties=0))


def clinics(count: int = 12) -> hs.data.FederatedData:
    """Return clients of which every second one has many examples of class 2."""
    rng, means = np.random.default_rng(0), 2 * np.eye(3, 6)
    parties = {}
    for index in range(count):
        y = rng.choice(3, 40, p=(0.2, 0.2, 0.6) if index % 2 else (0.45, 0.45, 0.1))
        parties[f"clinic-{index}"] = (means[y] + rng.normal(size=(40, 6)), y)
    return hs.data.from_parties(parties)


@pytest.mark.parametrize(("shift", "minimum", "maximum"), [(0.0, 0.4, 0.6), (1.0, 0.95, 1.0)])
def test_discriminant_detects_property(shift: float, minimum: float, maximum: float) -> None:
    rng, has_property = np.random.default_rng(0), np.arange(400) % 2 == 1
    vectors = rng.normal(size=(400, 5)) * [9, 9, 0.3, 1, 1]
    vectors[has_property, 2] += shift
    target_labels, shadow_labels = has_property[:200], has_property[200:]
    scores = property_scores(vectors[:200], vectors[200:][shadow_labels], vectors[200:][~shadow_labels])
    assert minimum <= hit_rate(scores, target_labels) <= maximum


@pytest.mark.slow
def test_updates_leak_class_prevalence_and_secure_sum_leaves_only_the_model() -> None:
    plain = audit_property(hs.Plan(ROUND, LEARNER, hs.mean()), clinics(), runs=8)
    assert plain.label == 2 and plain.view is not None and plain.view > 0.9 and plain.model > 0.9
    few = hs.FedAvg(rounds=1, cohort=3, evaluation=hs.Evaluation(parties=0))
    secure = audit_property(hs.Plan(few, LEARNER, hs.clip(1.0) | hs.secure_sum()), clinics(), runs=8)
    assert secure.view is None and "sees no single update" in str(secure)


def test_chance_auc_is_the_95th_percentile_on_noise() -> None:
    rng = np.random.default_rng(0)
    for count in (16, 40):
        has_property = np.arange(count) % 2 == 1
        rates = np.array([_cross_validate_auc(rng.normal(size=(count, 50)), has_property) for _ in range(100)])
        assert 0.01 <= np.mean(rates > compute_chance_auc(count)) <= 0.1
    assert "AUC 80% after 16 runs; chance reaches 84%" in str(PropertyLeak(2, None, 0.8, 16, 40))


def test_class_of_a_single_party_is_not_targeted() -> None:
    x, balanced = np.random.default_rng(0).normal(size=(12, 5)), np.arange(12) % 2
    for labels in ([np.full(12, int(index == 0)) for index in range(12)], [balanced] * 12):
        data = hs.data.from_parties({f"clinic-{index}": (x, y) for index, y in enumerate(labels)}, test=0.0)
        with pytest.raises(ConfigError, match="no class is more common in at least 2 parties"):
            audit_property(hs.Plan(ROUND, LEARNER), data, runs=8)


def test_regression_data_and_too_few_parties_are_rejected() -> None:
    with pytest.raises(ConfigError, match="at least 8 runs and as many parties, not 16 and 6"):
        audit_property(hs.Plan(ROUND, LEARNER), clinics(6))
    with pytest.raises(ConfigError, match=r"DecentralizedSGD has no .*rounds"):
        audit_property(hs.Plan(hs.decentralized.DecentralizedSGD(rounds=1), LEARNER), clinics())
