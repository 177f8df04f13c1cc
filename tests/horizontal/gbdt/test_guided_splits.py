"""Private trees that follow the evidence of their own noisy sums."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.horizontal.gbdt.guided_splits import fit_leaf_values, score_splits
from hansa.plan import parse


def test_only_the_split_that_separates_gradients_has_evidence():
    evidence = score_splits(np.array([0.0, 0.0, -90.0, 90.0]), np.full(4, 100.0), std=10.0)
    assert evidence[:, 0] / evidence[:, 1] == pytest.approx([0, 0, 180**2 / 400])


def test_an_empty_leaf_gets_only_the_step_of_the_intercept():
    values = fit_leaf_values(np.array([2000.0, 25.0]), np.array([1000.0, -3.0]), 10.0, penalty=40.0, learning_rate=0.3)
    assert values == pytest.approx([-1, -1], abs=0.02)


@pytest.mark.slow
@pytest.mark.grid(keep=["2"])
@pytest.mark.parametrize("classes", [0, 2, 3])
def test_the_one_useful_feature_gets_more_splits(tmp_path, monkeypatch, classes):
    rng = np.random.default_rng(0)
    for site in ("north", "south", "west"):
        table = pd.DataFrame(rng.uniform(1, 9, (1500, 12))).add_prefix("x")
        outcome = table.x0 + rng.normal(size=len(table))
        table["y"] = pd.qcut(outcome, classes, labels=False) if classes else outcome
        table.to_csv(tmp_path / f"{site}.csv", index=False)

    def run_trees():
        text = (
            hs.starter_plan(f"{tmp_path}/*.csv", "y", private=True, model="trees")
            .to_toml()
            .replace("rounds = 100", "rounds = 25")
        )
        plan, _ = parse(text, {})
        run = hs.simulate(plan)
        columns = np.concatenate([tree.column for tree in run.plan.learner.trees(run.params).trees])
        return np.mean(columns[columns >= 0] == 0), run.metrics["test_loss"]

    guided_share, guided_loss = run_trees()

    monkeypatch.setattr("hansa.horizontal.gbdt.histogram_round.guide_chances", lambda chances, evidence: chances)
    uniform_share, uniform_loss = run_trees()
    assert guided_share > 2 * uniform_share
    assert guided_loss < uniform_loss
