"""Settings of boosted trees that a plan may leave out."""

from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from hansa.core.rng import Key
from hansa.deployment.wire.data_shape import shape_of
from hansa.horizontal.gbdt import setup
from hansa.horizontal.gbdt.compact import make_mask
from hansa.learners import BoostedTrees
from tests.horizontal.gbdt.tables import load_plan, write_sites


def test_a_secure_sum_of_histograms_needs_no_clip():
    bare = hs.Plan(hs.FederatedGBDT(), BoostedTrees(), hs.secure_sum())
    assert bare.digest == hs.Plan(hs.FederatedGBDT(), BoostedTrees(), hs.clip(1.0) | hs.secure_sum()).digest


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["rounds = 3", "rounds = 3\nbagging = true"])
@pytest.mark.parametrize(
    ("options", "loss"),
    [
        ("target=price", "squared_error"),
        ("target=age", "squared_error"),
        ("target=age&exposure=years", "poisson"),
        ("target=age&event=sign", "survival"),
    ],
)
def test_the_loss_follows_from_the_task(tmp_path, options, loss, protocol):
    write_sites(tmp_path)
    inferred = hs.simulate(load_plan(tmp_path, options, protocol=protocol))
    stated = hs.simulate(load_plan(tmp_path, options, f'loss = "{loss}"', protocol))

    assert inferred.metrics == stated.metrics
    np.testing.assert_array_equal(inferred.params["value"], stated.params["value"])


def test_a_server_without_rows_tells_a_numeric_column_from_float_labels(tmp_path):
    write_sites(tmp_path)
    table = hs.data.load(f"csv:{tmp_path}/0.csv?target=price")
    arrays = hs.data.arrays(np.eye(20), np.arange(20.0) % 2)

    for data, loss in ((table, "squared_error"), (arrays, "logistic")):
        example = shape_of(data.partition(hs.data.IID(), parties=1)).example()
        assert BoostedTrees().trees(BoostedTrees().init(Key.root(0), example)).loss == loss


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["squared_error", "absolute_error", "survival"])
def test_compact_messages_give_the_same_model(monkeypatch, loss):
    rng = np.random.default_rng(0)
    x = np.column_stack([rng.normal(size=(300, 2)), rng.random((300, 60)) < np.geomspace(0.001, 1, 60)])
    y = 9 + x[:, 0] + 2 * x[:, -8]
    x[::7, [0, -8]] = np.nan
    data = hs.data.arrays(x, y, missing="keep").partition(hs.data.IID(), parties=3)
    plan = hs.Plan(hs.FederatedGBDT(rounds=2, propose_trees=False), BoostedTrees(loss), hs.secure_sum())
    compact = hs.simulate(plan, data)

    monkeypatch.setattr("hansa.horizontal.gbdt.server.compact", SimpleNamespace(MASK_KEY="unused", make_mask=make_mask))
    monkeypatch.setattr(setup, "_WIDE_TABLE", 1000)
    full = hs.simulate(plan, data)

    np.testing.assert_array_equal(compact.params.flat, full.params.flat)
    for kind in ("BinTask", "LeafTask", "Masked"):
        assert compact.traffic[kind].nbytes < full.traffic[kind].nbytes / 2
