"""The readers of the toy data sets match scikit-learn without importing it."""

from __future__ import annotations

import subprocess
import sys

import numpy as np
import pytest

from hansa.data.readers import sklearn_datasets


def test_toy_datasets_match_sklearn() -> None:
    datasets = pytest.importorskip("sklearn.datasets")
    for name in ("digits", "iris", "breast_cancer"):
        reference = getattr(datasets, f"load_{name}")()
        dataset = sklearn_datasets.read(name)
        assert dataset is not None
        np.testing.assert_array_equal(dataset.data, reference.data)
        np.testing.assert_array_equal(dataset.target, reference.target)
        assert list(dataset.feature_names) == list(reference.feature_names)
        assert list(dataset.target_names) == [str(label) for label in reference.target_names]
    assert sklearn_datasets.read("wine") is None


@pytest.mark.slow
def test_quickstart_imports_no_heavy_library_or_unused_protocol() -> None:
    code = (
        "import sys, hansa; hansa.data.load('sklearn:digits'), hansa.FedAvg; "
        "print({'sklearn', 'scipy', 'pandas', 'hansa.horizontal.optimization.scaffold'} & set(sys.modules))"
    )
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert process.stdout == "set()\n"
