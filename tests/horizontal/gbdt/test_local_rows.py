"""A client's memo does not change the model."""

import numpy as np
import pytest

import hansa as hs
from hansa.horizontal.gbdt.local_rows import LocalRows
from hansa.learners.boosting.binning import Bins


def train(loss="squared_error"):
    x = np.random.default_rng(0).normal(size=(300, 3))
    data = hs.data.arrays(x, 9 + x.sum(axis=1)).partition(hs.data.IID(), parties=3, test=0.0)
    plan = hs.Plan(hs.FederatedGBDT(rounds=3, reveal_histograms=True), hs.learners.BoostedTrees(loss, max_depth=2))
    return hs.simulate(plan, data).params


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["squared_error", "survival"])
def test_losing_the_memo_changes_nothing(monkeypatch, loss):
    expected = train(loss)
    monkeypatch.setattr(LocalRows, "of", lambda me: LocalRows(me.data.train))
    assert train(loss).equals(expected)


def test_each_client_bins_its_rows_once(monkeypatch):
    sizes, bin_block = [], Bins._bin_block
    monkeypatch.setattr(Bins, "_bin_block", lambda bins, x: sizes.append(len(x)) or bin_block(bins, x))
    train()
    assert sizes.count(100) == 3
