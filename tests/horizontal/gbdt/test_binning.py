"""Bins resolve a column whatever its offset, unit and repeated values, on one table and across parties."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.horizontal.gbdt import setup
from hansa.horizontal.gbdt.setup import BinSearch, SortedColumn, count_for_binning
from hansa.horizontal.gbdt.tasks import BinTask
from hansa.horizontal.gbdt.value_grid import make_first_thresholds
from hansa.learners import BoostedTrees, GradientBoosting
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.encoding import encode_trees

RNG, ROWS = np.random.default_rng(0), 3000
NORMAL, UNIFORM, WEEK = RNG.normal(size=ROWS), RNG.random(ROWS), RNG.integers(0, 7, ROWS)
FEW = {
    "months": 202400.0 + RNG.integers(1, 13, ROWS),
    "days": 19720.0 + WEEK,
    "shifted by 1e9": 1e9 + WEEK,
    "nanoseconds": 1.7e18 + 1e9 * WEEK,
    "scaled by 1e-9": 1e-9 * WEEK,
    "beyond float32": 1e200 * (WEEK - 3),
    "below float32": 1e-200 * (WEEK - 3),
    "decimals": np.round(0.35 + 0.1 * WEEK, 2),
    "float32 thirds": (WEEK / 3).astype(np.float32),
    "logarithms": np.log1p(RNG.integers(0, 60, ROWS)),
    "one 0 among ones": 1.0 * (np.arange(ROWS) > 0),
    "two 1s among zeros": 1.0 * (np.arange(ROWS) < 2),
    "codes with an offset and a 0": np.where(UNIFORM < 0.5, 0.0, 1e12 + WEEK),
    "infinities": np.array([-np.inf, 0, 1, 2, 3, 4, np.inf])[WEEK],
    "constant": np.full(ROWS, -5.0),
}
MANY = {
    "normal": NORMAL,
    "float32": NORMAL.astype(np.float32),
    "latitudes": 48.85 + 0.012 * UNIFORM,
    "Unix times": 1.7e9 + np.round(3600 * UNIFORM),
    "normal shifted by 1e9": 1e9 + NORMAL,
    "normal scaled by 1e-9": 1e-9 * NORMAL,
    "heavy tails": NORMAL / UNIFORM**3,
    "200 logarithms": np.log1p(RNG.integers(0, 200, ROWS)),
    "largest dominates": np.where(UNIFORM < 0.9, 999.0, NORMAL),
    "smallest dominates": np.where(UNIFORM < 0.9, -1.0, np.abs(NORMAL)),
    "middle dominates": np.where(UNIFORM < 0.9, 0.0, NORMAL),
    "imputed mean": np.where(UNIFORM < 0.5, NORMAL.mean(), NORMAL),
    "two codes": np.where(UNIFORM < 0.4, 999999999.0, np.where(UNIFORM < 0.8, -1.0, np.abs(NORMAL))),
}


def search_bins(column, weights=None, bins=64):
    """Run the federated search over three parties; return the bins and the number of rounds."""
    learner, rounds = BoostedTrees(classes=2, max_bins=bins), 0
    data = Examples(column[:, None], np.arange(len(column)) % 2, weights=weights)
    search = BinSearch(learner, learner.trees(learner.init(Key.root(0), data)))
    while not search.done:
        task, rounds = BinTask(1, 1.0, 3, 3, {}, *search.make_task_fields()), rounds + 1
        search.update(sum(count_for_binning(learner, data.subset(np.arange(n, len(data), 3)), task) for n in range(3)))
    return learner.trees(encode_trees(search.finish()[0])).bins, rounds


def fit_bins(how, column, weights=None):
    return search_bins(column, weights)[0] if how == "federated" else Bins.of(column[:, None], 64, weights=weights)


@pytest.mark.slow(except_for=["one 0 among ones-federated"])
@pytest.mark.parametrize("how", ["pooled", "federated"])
@pytest.mark.parametrize("name", FEW)
def test_each_of_few_values_gets_a_bin(name, how):
    codes = fit_bins(how, FEW[name]).codes(FEW[name][:, None])[0]
    np.testing.assert_array_equal(*(np.unique(values, return_inverse=True)[1] for values in (codes, FEW[name])))


@pytest.mark.parametrize("how", ["pooled", "federated"])
@pytest.mark.parametrize("name", MANY)
def test_frequent_values_are_isolated_and_the_rest_is_balanced(name, how):
    column = MANY[name]
    codes = fit_bins(how, column).codes(column[:, None])[0]
    values, counts = np.unique(column, return_counts=True)
    is_frequent = np.isin(column, values[counts > ROWS / 10])
    assert not {*codes[is_frequent]} & {*codes[~is_frequent]}
    assert len({*codes}) >= 62 and np.bincount(codes[~is_frequent]).max() <= 1.6 * (~is_frequent).sum() / 60


@pytest.mark.parametrize(("name", "most"), [("normal", 3), ("latitudes", 4), ("months", 5), ("logarithms", 14)])
def test_search_takes_few_rounds(name, most):
    assert search_bins({**FEW, **MANY}[name])[1] <= most


@pytest.mark.parametrize("how", ["pooled", "federated"])
@pytest.mark.parametrize("name", ["decimals", "months", "normal", "middle dominates", "float32 thirds"])
def test_float32_and_float64_inputs_share_bins(name, how):
    column = {**FEW, **MANY}[name]
    bins = fit_bins(how, column)
    (edges,) = bins.edges
    x = np.concatenate([column, edges, np.nextafter(edges, np.inf), np.arange(120) / 100])[:, None]
    np.testing.assert_array_equal(bins.codes(x), bins.codes(x.astype(np.float32)))


@pytest.mark.parametrize("how", ["pooled", "federated"])
@pytest.mark.parametrize("unit", [1.0, 1e-9, 1e9])
def test_bins_hold_equal_weights(how, unit):
    weights = unit * np.where(NORMAL > 0, 5.0, 1.0)
    masses = np.bincount(fit_bins(how, NORMAL, weights).codes(NORMAL[:, None])[0], weights)
    assert masses.max() < 1.3 * weights.sum() / 63


def test_missing_column_and_float32_categories():
    assert not (search_bins(np.full(9, np.nan))[0].codes(np.full((2, 1), np.nan)) - 63).any()
    x = np.array([[0.1], [0.35], [0.7]])
    assert Bins.of(x, 8, (0,)).codes(x.astype(np.float32)).tolist() == [[0, 1, 2]]


def test_model_of_0_2_rounds_its_inputs_to_float32():
    x, learner = np.repeat([[0.35], [0.7]], 30, axis=0), BoostedTrees(max_bins=3)
    bins = Bins(3, (np.array([float(np.float32(0.35))]),), float32=True)
    params = encode_trees(replace(GradientBoosting(rounds=3).train(x, x[:, 0] > 0.5, bins=bins)))
    assert "cover" not in params.layout.names
    assert ((learner.predict(params, x) > 0.5) == (x[:, 0] > 0.5)).all()


@pytest.mark.parametrize(
    ("settings", "aggregation"),
    [
        ({"reveal_histograms": True}, hs.mean()),
        ({"reveal_histograms": True, "bagging": True}, hs.mean()),
        ({"reveal_histograms": True, "cyclic": True}, hs.mean()),
        pytest.param({}, hs.clip(1.0) | hs.secure_sum(), marks=pytest.mark.slow),
        ({"record_level_dp": hs.analytics.RecordLevelDP(epsilon=10.0), "ranges": ((1e9 - 0.5, 1e9 + 6.5),)}, hs.mean()),
    ],
)
def test_run_separates_values_that_float32_merges(settings, aggregation):
    x, learner = FEW["shifted by 1e9"][:, None], BoostedTrees(max_depth=1, max_bins=8, learning_rate=1.0)
    data = hs.data.arrays(x, (WEEK > 3).astype(int)).partition(hs.data.IID(), parties=3)
    run = hs.simulate(hs.Plan(hs.FederatedGBDT(rounds=1, **settings), learner, aggregation), data)
    assert run.metrics["test_accuracy"] == 1


@pytest.mark.slow
def test_vertical_protocols_separate_values_that_float32_merges():
    ids, week = np.arange(200), WEEK[:200]
    data = {
        "guest": hs.data.arrays(NORMAL[:200, None], (week > 3).astype(int), ids=ids),
        "host": hs.data.arrays(np.column_stack([1e9 + week, week]), None, ids=ids),
    }
    run = hs.simulate(hs.Plan(hs.vertical.InformationValue(security_level="toy")), data)
    shifted, plain = run.results["host"].values.array
    assert shifted == plain > 5
    data["host"] = hs.data.arrays(1e9 + week[:, None], None, ids=ids)
    plan = hs.Plan(
        hs.vertical.SecureBoost(trees=GradientBoosting(rounds=1, max_depth=1, learning_rate=1.0), security_level="toy")
    )
    model = hs.simulate(plan, data)
    scoring = hs.Plan(hs.vertical.JointPrediction(), inputs={"model": "run:model"})
    joint = hs.simulate(scoring, data, inputs={"model": model})
    assert model.metrics["test_accuracy"] == joint.metrics["test_accuracy"] == 1


@pytest.mark.parametrize("dtype", ["float32", "float64", "int64"])
def test_counts_up_to_thresholds_equal_direct_comparisons(dtype: str) -> None:
    rng = np.random.default_rng(0)
    special = [] if dtype == "int64" else [np.nan, np.inf, -np.inf, -0.0, np.nan]
    column = rng.permutation(np.append(rng.normal(0, 3, 50).round(1), special)).astype(dtype)
    thresholds, weights = np.union1d(make_first_thresholds(), [0.1, 0.3, 3.0]), rng.integers(1, 9, len(column)) * 1.0
    before = column.copy()
    below = np.nan_to_num(column.astype(np.float64), nan=np.nan) <= thresholds[:, None]
    expected = np.stack([below.sum(axis=1), below @ weights], axis=1)
    np.testing.assert_array_equal(SortedColumn.of(column, weights).count_up_to(thresholds), expected)
    np.testing.assert_array_equal(SortedColumn.of(column, None).count_up_to(thresholds), expected[:, :1])
    np.testing.assert_array_equal(column, before)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["squared_error", "absolute_error"])
def test_the_memory_for_sorted_columns_changes_no_model(loss, monkeypatch) -> None:
    """With weights, the search repeats its first round, for which the columns were sorted without them."""
    x = np.column_stack([NORMAL, UNIFORM, WEEK, NORMAL > 0])
    data = hs.data.arrays(x, NORMAL + WEEK, weights=UNIFORM).partition(hs.data.IID(), parties=3, test=0.0)
    protocol = hs.FederatedGBDT(rounds=1, propose_trees=loss == "squared_error")
    plan = hs.Plan(protocol, BoostedTrees(loss=loss, max_depth=1), hs.secure_sum())
    expected = hs.simulate(plan, data).params

    monkeypatch.setattr(setup, "_SMALL_COPY_BYTES", 0)
    for size in (0, 30_000):
        monkeypatch.setattr(setup, "_MAX_SORTED_BYTES", size)
        assert hs.simulate(plan, data).params.equals(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "rows", "bins"),
    [
        ("", 120, 16),
        ("", 900, 30),
        ("", 6000, 63),
        ("max_bins = 64", 900, 63),
        ("adaptive_bins = false", 900, 63),
    ],
)
def test_the_number_of_bins_follows_the_pooled_rows(tmp_path, setting, rows, bins):
    path = tmp_path / "plan.toml"
    path.write_text(
        '[[aggregation]]\nname = "secure_sum"\n[protocol]\nname = "boosting"\nrounds = 1\npropose_trees = false\n'
        f'[learner]\nname = "boosted_trees"\n{setting}'
    )
    plan = hs.Plan.load(path)
    x = np.random.default_rng(0).normal(size=(rows, 1))
    data = hs.data.arrays(x, (x[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=3, test=0.0)

    model = plan.learner.trees(hs.simulate(plan, data).params)
    assert len(np.unique(model.bins.codes(x))) == bins
