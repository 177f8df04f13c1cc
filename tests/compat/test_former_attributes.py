"""Hansa's own classes still have the attributes by which they declared their support in release 0.3.0."""

import importlib

import pytest

import hansa as hs
from hansa._compat.former_attributes import ATTRIBUTES
from hansa.horizontal import Evaluation, PersonalizationBaselines

DP_SGD = hs.learners.DPSGDConfig(noise_multiplier=1.0)
HEAVY = ("jax", "keras", "torch", "flower", "sklearn", "pretrained")


@pytest.mark.parametrize(
    "module",
    [pytest.param(name, marks=pytest.mark.slow if any(part in name for part in HEAVY) else ()) for name in ATTRIBUTES],
)
def test_importing_a_module_attaches_its_attributes(module):
    for name, attributes in ATTRIBUTES[module].items():
        kind = getattr(importlib.import_module(module), name)
        assert [attribute for attribute in attributes if attribute not in vars(kind)] == []


def test_trains_parts_follows_the_settings():
    assert hs.learners.Softmax().trains_parts
    assert not hs.learners.Softmax(dp_sgd=DP_SGD).trains_parts


def test_supported_options_follow_the_settings():
    assert "event" in hs.learners.BoostedTrees(loss="cox").supported_options
    assert hs.learners.BoostedTrees().supported_options == ("missing",)

    assert "server" in hs.FedAvg(rounds=1, cohort=1, retrain=True).supported_options
    assert "server" not in hs.FedAvg(rounds=1, cohort=1).supported_options


def test_reads_rows_follows_the_settings():
    assert not Evaluation().reads_rows
    assert Evaluation(compare=PersonalizationBaselines(("prior",))).reads_rows


@pytest.mark.slow
def test_supported_work_follows_the_estimator():
    assert hs.learners.Sklearn("sklearn.linear_model:SGDClassifier").supported_work == {"epochs"}
    assert hs.learners.Sklearn("sklearn.linear_model:LogisticRegression").supported_work == frozenset()
