"""ONNX Runtime's predictions from exported trees equal those of ``predict`` on the raw table."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.config.toml import to_toml
from hansa.export import export, to_onnx
from hansa.export.onnx_calendar import find_date_parts, prepend_date_parts
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.encoding import encode_trees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from tests.export.onnx_runs import run_onnx

onnx = pytest.importorskip("onnx")
pd = pytest.importorskip("pandas")

pytestmark = pytest.mark.filterwarnings("ignore:the model does not know a value", "ignore:.*standardize=global")

N_BINS = 8
LOSSES = {"logistic": 1, "softmax": 4, "squared_error": 1, "absolute_error": 1, "poisson": 1, "cox": 1}


def draw_tree(rng, scale):
    """Return a tree of any shape. It may have no split, or one that only separates the missing values."""
    column = [-1]
    child = [0]
    for _ in range(rng.integers(8)):
        leaf = rng.choice(np.flatnonzero(np.array(column) < 0))
        column[leaf] = rng.integers(3)
        child[leaf] = len(column)
        child += [len(column), len(column) + 1]
        column += [-1, -1]

    size = len(column)
    left = np.arange(N_BINS) < rng.integers(N_BINS, size=(size, 1))
    left[:, -1] = rng.random(size) < 0.5
    return Tree(np.array(column), left, np.array(child), scale * rng.normal(size=size), np.zeros(size))


@pytest.mark.parametrize("is_float32", [False, True])
@pytest.mark.parametrize("rounds", [0, 1, 25])
@pytest.mark.parametrize("loss", LOSSES)
def test_random_ensembles_agree_at_and_beside_their_thresholds(loss, rounds, is_float32):
    rng = np.random.default_rng([rounds, len(loss)])
    scale = 1e7 if loss.endswith("error") else 0.5
    edges = np.sort(rng.normal([[0], [1.7e9], [0]], [[1], [1], [1e-60]], (3, N_BINS - 2)))
    ensemble = [draw_tree(rng, scale) for _ in range(rounds * LOSSES[loss])]
    trees = Trees(loss, Bins(N_BINS, tuple(edges), float32=is_float32), rng.normal(size=LOSSES[loss]), ensemble)
    learner = hs.learners.BoostedTrees(loss="log_loss" if loss in ("logistic", "softmax") else loss)
    params = encode_trees(trees)

    candidates = np.hstack([edges, np.nextafter(edges, np.inf), np.nextafter(edges, -np.inf), np.full((3, 3), np.nan)])
    x = np.column_stack([rng.choice(values, 300) for values in candidates])
    expected = learner.predict(params, x).reshape(len(x), -1)
    if loss == "logistic":
        expected = np.hstack([1 - expected, expected])

    file = to_onnx(learner, params, (3,))
    np.testing.assert_allclose(run_onnx(file, x), expected, rtol=0, atol=1e-6)
    np.testing.assert_allclose(run_onnx(file, x[:1]), expected[:1], rtol=0, atol=1e-6)


def compute_in_graph(expressions, x):
    names = [f"v{index}" for index in range(len(expressions))]
    definitions = list(zip(names, expressions, strict=True))
    recipe = {"columns": names, "variables": {"definitions": definitions, "categorical": []}}
    model = onnx.parser.parse_model(
        '<ir_version: 10, opset_import: ["" : 18]> g (double[n, k] x) => (double[n, m] output) {output = Identity(x)}'
    )
    prepend_date_parts(model, recipe, find_date_parts(recipe))
    return run_onnx(model.SerializeToString(), x)


def test_calendar_equals_pandas_for_every_day_of_four_centuries():
    times = pd.date_range("1800-01-01", "2201-01-01", freq="23h").insert(0, pd.NaT)
    days = ((times - pd.Timestamp(0)) / pd.Timedelta(days=1)).to_numpy()
    actual = compute_in_graph(["YEAR(t)", "MONTH(t)", "DAY(t)", "ISODOW(t)", "HOUR(t)"], days[:, None])
    np.testing.assert_array_equal(actual.T, [times.year, times.month, times.day, times.day_of_week + 1, times.hour])


def test_date_from_three_columns_is_missing_unless_it_exists():
    fields = [(year, month, day) for year in (1900, 2000, 2023, 2024) for month in range(14) for day in range(33)]
    dates = pd.to_datetime(["{}-{}-{}".format(*row) for row in fields], format="%Y-%m-%d", errors="coerce")
    invalid = [(0, 5, 5), (10_000, 1, 1), (2000.5, 1, 1), (2000, 1.5, 1), (2000, 1, 1.5), (np.nan, 1, 1)]
    actual = compute_in_graph(["ISODOW(MAKE_DATE(y, m, d))"], np.array(fields + invalid))
    np.testing.assert_array_equal(actual[:, 0], [*dates.day_of_week + 1, *[np.nan] * len(invalid)])


def make_table(seed, target="binary", has_gaps=True, rows=240):
    rng = np.random.default_rng(seed)
    times = pd.Timestamp("1968-06-01") + pd.to_timedelta(np.sort(rng.integers(30_000, size=rows)), unit="h")
    dose = rng.integers(30, size=rows) / 10
    town = rng.choice(["x", "y", "z"], rows)
    serial = rng.normal(size=rows)
    signal = dose + 2 * (town == "y") + serial + times.hour / 6 + times.month / 3 + times.day_of_week / 2
    targets = {
        "binary": np.where(signal > 7.5, "yes", "no"),
        "classes": np.array(list("abcd"))[np.digitize(signal, [6, 7.5, 9])],
        "amount": 1e9 + 1e7 * signal,
        "count": rng.poisson(np.exp(signal / 3)),
    }
    table = pd.DataFrame({"seen": times, "dose": dose, "town": town, "serial": 1.7e9 + serial, "y": targets[target]})
    if has_gaps:
        table.loc[::7, "dose"] = np.nan
    return table


def make_new_rows():
    """Return training rows, among which are the thresholds, and others with gaps, new levels and halfway doses."""
    fresh = make_table(9)
    fresh["dose"] += 0.05
    fresh.loc[1::9, "town"] = "unseen"
    fresh.loc[2::9, "serial"] = np.nan
    fresh.loc[3::9, "seen"] = pd.NaT
    return pd.concat([make_table(0), fresh], ignore_index=True).drop(columns="y")


def write_sites(folder, **options):
    for seed in range(3):
        make_table(seed, **options).to_csv(folder / f"site{seed}.csv", index=False)


def train(folder, learner=None, protocol=None, source=None, plan=None, **table_options):
    write_sites(folder, **table_options)
    tables = {
        "target": "y",
        "protocol": {"name": "boosting", "rounds": 4, **(protocol or {})},
        "learner": learner or {"name": "boosted_trees", "min_samples_leaf": 5},
        "aggregation": [{"name": "secure_sum"}],
        "data": {"source": f"csv:{folder}/site*.csv", "options": source or {}},
        **(plan or {}),
    }
    (folder / "plan.toml").write_text(to_toml(tables))
    return hs.simulate(folder / "plan.toml").artifact()


def encode(table, name):
    """Return one input as the guide to serving describes it, without Hansa's reader."""
    column, is_category, category = name.partition("=")
    if column not in table:
        return np.full(len(table), np.nan)
    if is_category:
        return table[column] == category
    if column == "seen":
        return (table.seen - pd.Timestamp(0)) / pd.Timedelta(days=1)
    if column == "town":
        return table.town.map({"x": 0, "y": 1, "z": 2, "unseen": 0})
    return table[column]


def compare(model, table, folder):
    """Check an export against ``predict``, and return its metadata."""
    file = folder / "model.onnx"
    export(model, file)
    metadata = {entry.key: entry.value for entry in onnx.load(file).metadata_props}
    x = np.column_stack([encode(table, name) for name in json.loads(metadata["columns"])])

    if metadata.get("output") == "probabilities":
        by_class = model.predict_proba(table)
        expected = np.array([by_class[name] for name in json.loads(metadata["classes"])], float)
    else:
        expected = np.array([model.predict(table)], float)

    assert len(np.unique(expected[0])) > 5, "the model is nearly constant, so little is compared"
    np.testing.assert_allclose(run_onnx(file.read_bytes(), x), expected.T, rtol=0, atol=1e-6)
    return metadata


SCALES = {"dose": {"mean": 0.7, "deviation": 0.3, "fill": 1.1}}
PUBLIC = {"dose": {"range": [0, 3]}, "town": {"categories": ["x", "y", "z"]}, "y": {"categories": ["no", "yes"]}}
RUNS = {
    "binary": {},
    "classes": {"target": "classes"},
    "large targets": {"target": "amount"},
    "poisson": {"target": "count", "learner": {"name": "boosted_trees", "loss": "poisson"}},
    "forest": {"learner": {"name": "boosted_trees", "num_parallel_tree": 3, "subsample": 0.5}, "target": "classes"},
    "bagging": {"protocol": {"bagging": True}, "target": "classes"},
    "cyclic": {"protocol": {"cyclic": True}},
    "xgboost": {
        "protocol": {"bagging": True},
        "learner": {"name": "xgboost", "params": {"objective": "binary:logistic"}},
    },
    "lightgbm": {"protocol": {"cyclic": True}, "learner": {"name": "lightgbm", "params": {"objective": "binary"}}},
    "private": {
        "plan": {
            "privacy": {"epsilon": 5.0, "delta": 1e-5, "unit": "example"},
            "features": ["dose", "town"],
            "codebook": PUBLIC,
        },
        "learner": {"name": "boosted_trees", "classes": 2},
    },
    "ordinal": {"source": {"categories": "ordinal"}},
    "drop_first": {"source": {"drop_first": True}},
    "complete": {"source": {"missing": "error"}, "has_gaps": False},
    "dropped": {"source": {"missing": "drop"}},
    "imputed": {"source": {"missing": "mean"}},
    "scaled twice": {"source": {"missing": "mean", "standardize": "global"}, "plan": {"codebook": SCALES}},
    "imputed hour": {"source": {"missing": "mean"}, "plan": {"variables": {"h": "HOUR(seen)"}}},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_export_of_a_run_equals_predict(name, tmp_path):
    model = train(tmp_path, **RUNS[name])
    compare(model, make_new_rows(), tmp_path)


@pytest.mark.slow
def test_model_of_float32_features_rounds_its_inputs(tmp_path):
    model = train(tmp_path)
    model = replace(model, signature=structs.replace(model.signature, dtype="float32"))
    compare(model, make_new_rows(), tmp_path)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* lacks 'dose'")
def test_starter_model_takes_the_date_itself(tmp_path):
    write_sites(tmp_path)
    make_table(2).drop(columns="dose").to_csv(tmp_path / "site2.csv", index=False)
    for command in ("init --data site*.csv --target y", "simulate plan.toml --out run --set protocol.rounds=10"):
        subprocess.run([sys.executable, "-m", "hansa", *command.split()], cwd=tmp_path, check=True)

    model = hs.read_model(tmp_path / "run" / "model.safetensors")
    assert {"seen_hour", "seen_weekday", "seen_month", "seen_year", "dose"} <= set(model.signature.features)
    for table in (make_new_rows(), make_new_rows().drop(columns="dose")):
        metadata = compare(model, table, tmp_path)
        assert [name for name in json.loads(metadata["columns"]) if "seen" in name] == ["seen"]
        assert "variables" not in metadata


@pytest.mark.slow
def test_export_states_what_it_leaves_to_the_caller(tmp_path):
    plan = {"variables": {"m": "MONTH(seen)", "twice": "dose * 2"}, "features": ["m", "twice", "serial"]}
    model = train(tmp_path, plan=plan, source={"na_values": ["-999", "unknown"]})
    table = make_new_rows()
    with pytest.warns(UserWarning, match="the ONNX graph|does not know") as caught:
        metadata = compare(model, table.assign(twice=table.dose * 2), tmp_path)

    text = "\n".join(str(warning.message) for warning in caught)
    assert "does not compute twice," in text and "computes m itself" in text and "value with -999" in text
    assert json.loads(metadata["variables"]) == {"twice": "dose * 2"}


def test_hour_of_a_time_of_day_is_not_taken_for_that_of_a_date():
    recipe = {"columns": ["h"], "variables": {"definitions": [["h", "HOUR(t)"]], "categorical": []}}
    assert not find_date_parts(recipe)
    assert find_date_parts({**recipe, "reading": {"spelling": {"parse_dates": ["t"]}}})
