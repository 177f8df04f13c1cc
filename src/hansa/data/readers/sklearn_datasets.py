"""The digits and iris data sets, read without importing scikit-learn, which takes seconds.

Hansa ships its own copy of the digits (see ``data/bundled/NOTICE``), so the first plan and the demo need no extra.
"""

from __future__ import annotations

import gzip
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, final

import numpy as np

_FILES: Final = {"digits": ("digits.csv.gz", (1797, 65)), "iris": ("iris.csv", (150, 5))}
"""Each dataset's file name and expected array shape."""
_IRIS: Final = ("sepal length (cm)", "sepal width (cm)", "petal length (cm)", "petal width (cm)")


@final
@dataclass(frozen=True)
class ToyDataset:
    """A toy dataset, with the attribute names of scikit-learn's ``Bunch``."""

    data: np.ndarray[Any, Any]
    target: np.ndarray[Any, Any]
    feature_names: Sequence[str]
    target_names: Sequence[str]


def read(name: str) -> ToyDataset | None:
    """Read a toy dataset as scikit-learn would, or return None if scikit-learn itself is needed."""
    if name == "digits":
        folder = Path(__file__).parent.parent / "bundled"
    elif name in _FILES and (library := find_spec("sklearn")) and library.submodule_search_locations:
        folder = Path(library.submodule_search_locations[0], "datasets", "data")
    else:
        return None

    file_name, shape = _FILES[name]
    path = folder / file_name
    if not path.is_file():
        return None

    with gzip.open(path, "rt", encoding="ascii") if path.suffix == ".gz" else path.open(encoding="ascii") as file:
        classes = [str(digit) for digit in range(10)] if name == "digits" else file.readline().strip().split(",")[2:]
        rows = np.loadtxt(file, delimiter=",")

    if rows.shape != shape:
        return None

    features = _IRIS if name == "iris" else [f"pixel_{row}_{column}" for row in range(8) for column in range(8)]
    return ToyDataset(rows[:, :-1], rows[:, -1].astype(np.int64), features, classes)
