"""ONNX Runtime's predictions from an export match the learner's."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, DataError
from hansa.export import export, to_onnx
from tests.export.onnx_runs import run_onnx

onnxruntime = pytest.importorskip("onnxruntime")


@pytest.mark.slow(except_for=["two targets"])
@pytest.mark.parametrize(
    "name", ["linear", "softmax", "mlp", "logistic regression", "ridge", "two targets", "perceptron"]
)
def test_onnxruntime_matches_learner(name: str) -> None:
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=2).central_test
    if name in ("linear", "ridge"):
        data = Examples(data.x, data.x[:, 0] + data.y)
    elif name == "two targets":
        data = Examples(data.x, np.stack([data.x[:, 0] + data.y, data.x[:, 1]], axis=1))
    learners: dict[str, Callable[[], Any]] = {
        "linear": hs.learners.Linear,
        "softmax": lambda: hs.learners.Softmax(dtype="float64"),
        "mlp": lambda: hs.learners.MLP(hidden=(8, 5), activation="tanh"),
        "logistic regression": lambda: hs.learners.Sklearn("sklearn.linear_model:LogisticRegression"),
        "ridge": lambda: hs.learners.Sklearn("sklearn.linear_model:Ridge"),
        "two targets": lambda: hs.learners.Sklearn("sklearn.linear_model:Ridge"),
        "perceptron": lambda: hs.learners.Sklearn("sklearn.linear_model:Perceptron"),
    }
    learner = learners[name]()
    start = learner.init(Key.root(0), data)
    trained = start + learner.fit(start, data, LocalWork(), Key.root(1)).delta.array
    expected = learner.predict(trained, data.x)
    actual = run_onnx(to_onnx(learner, trained, (4,)), data.x)
    expected = np.exp(expected) if name == "logistic regression" else expected
    np.testing.assert_allclose(actual, expected.reshape(actual.shape), atol=1e-4)


@pytest.mark.slow
def test_onnxruntime_matches_torch_module() -> None:
    torch = pytest.importorskip("torch")
    module = torch.nn.Sequential(
        torch.nn.Conv2d(1, 3, 3),
        torch.nn.BatchNorm2d(3),
        torch.nn.ReLU(),
        torch.nn.Flatten(),
        torch.nn.Linear(3 * 36, 10),
    )
    learner = hs.learners.Torch(model=module)
    x = np.random.default_rng(0).normal(size=(5, 1, 8, 8)).astype(np.float32)
    params = learner.init(Key.root(0), Examples(x, np.arange(5)))
    np.testing.assert_allclose(run_onnx(to_onnx(learner, params, (1, 8, 8)), x), learner.predict(params, x), atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("pooled", [False, True])
def test_token_model_takes_ids_of_any_length_that_it_allows(pooled: bool) -> None:
    nn = pytest.importorskip("torch").nn
    pooling = [nn.AdaptiveAvgPool2d((1, 1))] if pooled else []
    module = nn.Sequential(nn.Embedding(9, 4), *pooling, nn.Flatten(), nn.Linear(1 if pooled else 20, 2))
    learner, words = hs.learners.Torch(model=module), np.random.default_rng(0).integers(0, 9, (6, 11))
    params = learner.init(Key.root(0), Examples(words[:, :5], np.arange(6) % 2))
    file = to_onnx(learner, params, (5,))
    assert onnxruntime.InferenceSession(file).get_inputs()[0].shape == ["rows", "length" if pooled else 5]
    x = words if pooled else words[:1, :5]
    np.testing.assert_allclose(run_onnx(file, x), learner.predict(params, x), atol=1e-5)


@pytest.mark.parametrize(("dtype", "scale", "party"), [("float32", "global", ""), ("float64", "party", "client-1")])
def test_graph_includes_feature_scaling(
    tmp_path: Path, dtype: Literal["float32", "float64"], scale: str, party: str
) -> None:
    rng = np.random.default_rng(0)
    rows = rng.normal([50, 0.001], [20, 0.0005], (60, 2))
    text = "age,dose,town,ill\n" + "".join(
        f"{a:.3f},{b:.7f},{'xy'[n % 2]},{int(a + 2e4 * b > 70)}\n" for n, (a, b) in enumerate(rows)
    )
    (tmp_path / "table.csv").write_text(text)
    data = hs.data.load(f"csv:{tmp_path / 'table.csv'}?target=ill&standardize={scale}")
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=2), hs.learners.Softmax(dtype=dtype))
    hs.simulate(plan, data.partition(hs.data.IID(), parties=2), folder=tmp_path / "run")
    run = hs.read_run(tmp_path / "run")
    if party:  # there is no global scaling
        with pytest.raises(DataError, match="these rows belong to: client-0, client-1"):
            export(run, tmp_path / "model.onnx")
    export(run, tmp_path / "model.onnx", party=party)
    raw = np.array([[a, b, n % 2 == 0, n % 2] for n, (a, b) in enumerate(rows.round(7))])
    file = (tmp_path / "model.onnx").read_bytes()
    metadata = onnxruntime.InferenceSession(file).get_modelmeta().custom_metadata_map
    assert json.loads(metadata["columns"]) == ["age", "dose", "town=x", "town=y"]
    predicted = run_onnx(file, raw).argmax(axis=1)
    assert [str(label) for label in predicted] == run.predict(tmp_path / "table.csv", party=party)


def test_unknown_extension_and_missing_shape_are_rejected(tmp_path: Path) -> None:
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=2)
    hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax()), data, folder=tmp_path / "run")
    run = hs.read_run(tmp_path / "run")
    with pytest.raises(ConfigError, match=r"must end in .onnx"):
        export(run, tmp_path / "model.onx")
    with pytest.raises(ConfigError, match=r"for PyTorch, export to \.safetensors"):
        export(run, tmp_path / "model.pt")
    (tmp_path / "run" / "features.json").unlink()
    with pytest.raises(ConfigError, match="shape of one example"):
        export(run, tmp_path / "model.onnx")


def test_result_of_a_simulation_exports_as_its_folder_does(tmp_path: Path) -> None:
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=2)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax())
    saved = hs.simulate(plan, data, folder=tmp_path / "run")
    unsaved = hs.simulate(plan, data)

    export(hs.read_run(tmp_path / "run"), tmp_path / "folder.onnx")
    export(unsaved, tmp_path / "memory.onnx")
    x = data.central_test.x
    expected = run_onnx((tmp_path / "folder.onnx").read_bytes(), x)
    np.testing.assert_array_equal(run_onnx((tmp_path / "memory.onnx").read_bytes(), x), expected)

    export(saved, tmp_path / "card.md")
    assert "fedavg" in (tmp_path / "card.md").read_text(encoding="utf-8").lower()
    with pytest.raises(ConfigError, match="pass folder="):
        export(unsaved, tmp_path / "card.md")


def test_model_with_local_heads_is_rejected(tmp_path: Path) -> None:
    """With FedPer the heads stay local, so the global model's head is untrained."""
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=2)
    plan = hs.Plan(hs.horizontal.FedPer(rounds=1, cohort=2), hs.learners.MLP(hidden=(4,)))
    hs.simulate(plan, data, folder=tmp_path / "run")
    run = hs.read_run(tmp_path / "run")
    for use in (lambda: export(run, tmp_path / "model.onnx"), lambda: run.predict(tmp_path / "table.csv")):
        with pytest.raises(ConfigError, match=r"layers.1.bias, layers.1.weight stay with the sites"):
            use()


def test_model_above_the_protobuf_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    learner = hs.learners.Softmax()
    params = learner.init(Key.root(0), Examples(np.zeros((2, 4), np.float32), np.arange(2)))
    monkeypatch.setattr("hansa.export.onnx_model._MAX_BYTES", 8)
    with pytest.raises(ConfigError, match=r"at most 2 GiB; export a \.safetensors"):
        to_onnx(learner, params, (4,))
