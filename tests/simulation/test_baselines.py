"""Baselines of tree and vertical protocols, which rerun the protocol on one party's rows or columns."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.errors import ConfigError
from hansa.learners import GradientBoosting
from hansa.reporting.report import result_picture


@pytest.mark.slow
def test_vertical_baseline_uses_guest_features_only(tmp_path: Path) -> None:
    ids, x = np.arange(300), np.random.default_rng(0).normal(size=(300, 2))
    bank = hs.data.arrays(x[:, :1], (x[:, 1] > 0).astype(int), ids=ids)  # its feature is uninformative
    shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    trees = GradientBoosting(rounds=1, max_depth=1)
    plan = hs.Plan(hs.vertical.SecureBoost(trees=trees, security_level="toy"))
    run = hs.simulate(plan, {"guest": bank, "host": shop}, baselines=True, folder=tmp_path / "run")
    guest_only = run.baselines["guest alone"]
    assert run.metrics["test_roc_auc"] > 0.9 > 0.7 > guest_only["roc_auc"]
    assert guest_only.keys() == {name.removeprefix("test_") for name in run.metrics if name.startswith("test_")}
    assert run.gains["roc_auc"].gain().mean == pytest.approx(run.metrics["test_roc_auc"] - guest_only["roc_auc"])
    assert "Guest&#x27;s features only" in result_picture(tmp_path / "run")
    assert f"result of guest: {tmp_path / 'run' / 'result-guest.csv'}" in run.summary()


@pytest.mark.slow
def test_guest_alone_needs_no_label_noise() -> None:
    ids = np.arange(300)
    x = np.random.default_rng(0).normal(size=(300, 2))
    tables = {
        "guest": hs.data.arrays(x[:, :1], (x[:, 0] > 0).astype(int), ids=ids),
        "host": hs.data.arrays(x[:, 1:], None, ids=ids),
    }

    def train_guest(label_epsilon: float | None) -> dict[str, float]:
        trees = GradientBoosting(rounds=1, max_depth=1)
        plan = hs.Plan(hs.vertical.SecureBoost(trees=trees, security_level="toy", label_epsilon=label_epsilon))
        return dict(hs.simulate(plan, tables, baselines=True).baselines["guest alone"])

    assert train_guest(0.2) == pytest.approx(train_guest(None))


def test_baselines_need_a_model() -> None:
    data = hs.data.from_parties({"a": ([[1.0], [2.0]], [0, 1]), "b": ([[1.0], [2.0]], [0, 1])})
    with pytest.raises(ConfigError, match="this plan trains none"):
        hs.simulate(hs.Plan(Analysis(query=Statistics(columns=("0",)))), data, baselines=True)


@pytest.mark.slow
def test_federated_trees_match_central_baseline() -> None:
    rng = np.random.default_rng(0)
    parties = {name: (x := rng.normal(size=(60, 2)), (x.sum(axis=1) > 0).astype(int)) for name in ("a", "b", "c")}
    lossless = hs.FederatedGBDT(rounds=2, propose_trees=False)
    plan = hs.Plan(lossless, hs.learners.BoostedTrees(max_depth=2), hs.clip(1.0) | hs.secure_sum())
    run = hs.simulate(plan, hs.data.from_parties(parties), baselines=True)
    assert run.baselines["central"]["loss"] == pytest.approx(run.metrics["test_loss"], rel=1e-5)
    assert run.baselines["local only"]["loss"] > run.metrics["test_loss"]
