"""A pooled metric is that of all sites or is absent, even if a site with few events withholds its own."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.learners import Softmax
from hansa.simulation import rehearsal

METRICS = ("recall", "precision", "f1", "balanced_accuracy")


def train(aggregation):
    rng = np.random.default_rng(0)
    tables = {}
    for site, prevalence in {"north": 0.5, "south": 0.5, "west": 0.03}.items():
        ill = (np.arange(200) < 200 * prevalence).astype(int)
        tables[site] = pd.DataFrame({"ill": ill, "marker": rng.normal(1.5 * ill)})

    data = hs.data.load(tables, target="ill").partition(hs.data.ByColumn("file"), test=0.5)
    learner = Softmax(metrics=("accuracy", "roc_auc", *METRICS))
    plan = hs.Plan(hs.FedAvg(rounds=2), learner, aggregation=aggregation)
    return hs.simulate(plan, data, progress=False).history[-1].metrics


@pytest.mark.slow
def test_secure_sum_gives_the_metrics_of_all_rows(monkeypatch):
    secure = hs.clip(1.0) | hs.secure_sum()
    checked = train(secure)
    monkeypatch.setattr(rehearsal, "NEW_NODE_CHECKER", None)
    unchecked = train(secure)

    assert checked["party_metrics_withheld"] == 1
    for name in METRICS:
        assert checked[f"party_{name}"] == pytest.approx(unchecked[f"party_{name}"])


@pytest.mark.slow
def test_open_metrics_are_not_pooled_without_the_site_that_has_few_events():
    metrics = train(hs.mean())

    assert "party_accuracy" in metrics
    assert not {f"party_{name}" for name in METRICS} & metrics.keys()
