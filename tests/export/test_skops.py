"""A skops export predicts like the run's model."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.errors import ConfigError
from hansa.export import export, to_skops

pytestmark = pytest.mark.slow  # importing skops takes seconds
io = pytest.importorskip("skops.io")


def test_exported_pipeline_accepts_unscaled_features(tmp_path: Path) -> None:
    rows = np.random.default_rng(0).normal([50, 0.001], [20, 0.0005], (60, 2)).round(7)
    lines = "".join(f"{a},{b:.7f},{int(a + 2e4 * b > 70)}\n" for a, b in rows)
    (tmp_path / "table.csv").write_text(f"age,dose,ill\n{lines}")
    data = hs.data.load(f"csv:{tmp_path / 'table.csv'}?target=ill&standardize=global").partition(
        hs.data.IID(), parties=2
    )
    learner = hs.learners.Sklearn("sklearn.linear_model:LogisticRegression")
    hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner), data, folder=tmp_path / "run")
    run = hs.read_run(tmp_path / "run")
    export(run, tmp_path / "model.skops")
    predicted = [str(label) for label in io.load(tmp_path / "model.skops").predict(rows)]
    assert predicted == run.predict(tmp_path / "table.csv") and len({*predicted}) == 2
    with pytest.raises(ConfigError, match=r"Softmax has none; use \.onnx"):
        to_skops(hs.learners.Softmax(), run.params)
