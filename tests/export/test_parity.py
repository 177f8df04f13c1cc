"""For any raw table, a run, its folder, a copy of its model file and each export give the same predictions.

The oracle is the learner's own output for the features that it was trained on.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.prediction import probabilities
from hansa.export import export
from hansa.simulation.plan_data import prepare_data

pytestmark = pytest.mark.slow

pd = pytest.importorskip("pandas")
onnxruntime = pytest.importorskip("onnxruntime")

CODEBOOK = {"age": {"mean": 50.0, "deviation": 10.0, "fill": 20.0}, "dose": {"mean": 2.0, "deviation": 4.0}}
SOURCES = {
    "plain": {},
    "global": {"standardize": "global"},
    "party": {"standardize": "party"},
    "codebook": {"codebook": CODEBOOK},
    "codebook and global": {"codebook": CODEBOOK, "standardize": "global"},
    "imputed": {"missing": "mean"},
    "imputed by codebook": {"missing": "mean", "codebook": CODEBOOK},
    "imputed per party": {"missing": "mean", "codebook": CODEBOOK, "standardize": "party"},
    "ordinal": {"categories": "ordinal", "standardize": "global"},
    "drop_first": {"drop_first": True},
    "large offset": {"standardize": "global"},
    "missing kept": {"missing": "keep"},
}
LEARNERS = {
    "softmax": (hs.learners.Softmax, [".onnx"]),
    "mlp": (lambda: hs.learners.MLP(hidden=(4,), dtype="float64"), [".onnx"]),
    "sklearn": (lambda: hs.learners.Sklearn("sklearn.linear_model:LogisticRegression"), [".onnx", ".skops"]),
    "trees": (hs.learners.BoostedTrees, [".json", ".txt", ".onnx"]),
}
ALL = [(s, name) for s in SOURCES for name in LEARNERS if s != "missing kept" or name == "trees"]


def make_table(source):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"age": rng.integers(20, 80, 120) * 1.0, "town": rng.choice(["x", "y", "z"], 120)})
    table["dose"] = rng.normal(2, 3, 120).round(2)
    table["ill"] = np.where(
        table.age / 10 + table.dose + 2 * (table.town == "y") + rng.normal(size=120) > 7, "yes", "no"
    )
    if source == "large offset":
        table["age"] += 1.7e9
    if "missing" in SOURCES[source]:
        table.loc[::7, "age"] = table.loc[3::11, "dose"] = np.nan
    return table


def predict_with_export(file, x):
    """Return the probability of the second class."""
    if file.suffix == ".onnx":
        session = onnxruntime.InferenceSession(file)
        (given,) = session.get_inputs()
        (output,) = session.run(
            ["output"], {given.name: x.astype(np.float64 if "double" in given.type else np.float32)}
        )
        is_probability = (output >= 0).all() and np.allclose(output.sum(axis=1), 1, atol=1e-5)
        return output[:, 1] if is_probability else 1 / (1 + np.exp(output[:, 0] - output[:, 1]))
    if file.suffix == ".skops":
        return pytest.importorskip("skops.io").load(file).predict_proba(x)[:, 1]
    if file.suffix == ".txt":
        return pytest.importorskip("lightgbm").Booster(model_file=file).predict(x)
    return pytest.importorskip("xgboost").Booster(model_file=file).inplace_predict(x)


@pytest.mark.filterwarnings("ignore:.*standardize=global")
@pytest.mark.parametrize(("source", "learner_name"), ALL)
def test_every_route_predicts_alike(source, learner_name, tmp_path: Path):
    table, (make_learner, suffixes) = make_table(source), LEARNERS[learner_name]
    table.assign(site=["a", "b"] * 60).to_csv(tmp_path / "train.csv", index=False)
    data = hs.data.load(f"csv:{tmp_path / 'train.csv'}", target="ill", party="site", **SOURCES[source])
    data, party = data.partition(hs.data.ByColumn("site")), "a" * (SOURCES[source].get("standardize") == "party")
    protocol = (
        hs.horizontal.FederatedGBDT(rounds=3, reveal_histograms=True)
        if learner_name == "trees"
        else hs.FedAvg(rounds=2, cohort=2)
    )
    run = hs.simulate(hs.Plan(protocol, make_learner()), data, folder=tmp_path / "run")
    saved = hs.read_run(run.folder)
    artifact = saved.artifact(party=party)

    new = table.assign(remark="extra")[["dose", "remark", "town", "age"]]
    new.to_csv(tmp_path / "new.csv", index=False)
    expected = np.array(saved.predict_proba(tmp_path / "new.csv", party=party)["yes"])
    train = prepare_data(run.plan, data).shard(0).train
    # Without standardize=party, training imputes each party's own mean, and prediction the pooled one.
    comparable = new.notna().all(axis=1).to_numpy()[train.rows] | (bool(party) or source == "missing kept")
    output = artifact.learner.predict(run.params, train.x)
    trained = probabilities(artifact.learner, run.params, train.x, output)[:, 1]
    np.testing.assert_allclose(expected[train.rows][comparable], trained[comparable], atol=1e-5)

    export(saved, tmp_path / "copy.safetensors", party=party)
    copy = hs.read_model(tmp_path / "copy.safetensors")
    for model in (run.artifact(party=party), copy):
        np.testing.assert_allclose(model.predict_proba(new)["yes"], expected, atol=1e-6)
    for row in (0, 1, 3):
        new[row : row + 1].to_csv(tmp_path / "one.csv", index=False)
        assert copy.predict_proba(tmp_path / "one.csv")["yes"] == pytest.approx([expected[row]], abs=1e-5)

    columns = {"age": new.age, "dose": new.dose, "town": new.town.map({"x": 0, "y": 1, "z": 2})}
    columns |= {f"town={name}": new.town == name for name in "xyz"}
    raw = np.column_stack([columns[name].to_numpy(float) for name in artifact.signature.features])
    complete = ~np.isnan(raw).any(axis=1)
    np.testing.assert_array_equal(artifact.transform(new, scale=False)[complete], raw[complete])
    for suffix in suffixes:
        if suffix == ".json" and source == "large offset":
            continue  # XGBoost reads float32
        export(saved, tmp_path / f"model{suffix}", party=party)
        np.testing.assert_allclose(
            predict_with_export(tmp_path / f"model{suffix}", raw), expected, atol=2e-4, err_msg=suffix
        )
