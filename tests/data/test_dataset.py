"""``arrays`` converts valid input to a dataset and rejects invalid input with a one-line error."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa.data as d
from hansa.errors import DataError


def test_pixels_are_rescaled_and_floats_become_float32() -> None:
    pixels = d.arrays(np.array([[0, 255], [51, 102]], np.uint8), [0, 1])
    assert pixels.x.dtype == np.float32
    assert pixels.x.tolist() == [[0.0, 1.0], [np.float32(0.2), np.float32(0.4)]]
    assert d.arrays(np.zeros((2, 1), np.float64), [0.5, 1.5]).y.dtype == np.float32
    assert d.arrays(np.array([[3], [4]]), [0, 1]).x.dtype == np.int64
    assert d.arrays(np.zeros((2, 4)), [0, 1], shape=(1, 2, 2)).x.shape == (2, 1, 2, 2)


class Frame(np.ndarray[Any, Any]):
    """A stand-in for a data frame: an array with column names."""

    columns = ("age", "dose")


def test_object_arrays_and_frames_are_converted() -> None:
    x = np.array([[1, 2.5], [np.float32(3), True]], dtype=object)
    integer_labels = np.array([0, np.int64(10), 2], dtype=object)
    assert d.arrays(x, ["a", " b"]).x.tolist() == [[1.0, 2.5], [3.0, 1.0]]
    assert d.arrays(x, ["a", " b"]).classes == ("a", "b")
    assert d.arrays(np.array([[1, 2], [3, 4]], object), [0, 1]).x.dtype == np.int64
    assert d.arrays(np.zeros((3, 1)), integer_labels).y.tolist() == [0, 10, 2]
    assert d.arrays(np.zeros((2, 1)), np.array([0.5, 1], object)).y.dtype == np.float32
    images = np.empty(2, object)
    images[:] = [np.zeros((2, 2)), np.ones((2, 2))]
    assert d.arrays(images, [0, 1]).x.shape == (2, 2, 2)
    frame = np.ones((2, 2)).view(Frame)
    assert d.arrays(frame, [0, 1]).features == ("age", "dose")
    assert d.from_parties({"a": (frame, [0, 1])}).features == ("age", "dose")
    for kind in (np.int64, np.uint8):  # integers in a data frame are quantities, not tokens or pixels
        integer_frame = np.full((2, 2), 7, kind).view(Frame)
        assert d.arrays(integer_frame, np.array([[0], [1]]).view(Frame)).x.tolist() == [[7.0, 7.0]] * 2
        assert d.from_parties({"a": (integer_frame, [0, 1])}, test=0.0).shard(0).train.x.dtype == np.float32
    assert d.arrays(frame, np.array([[0], [1]]).view(Frame)).classes == ("0", "1")


def test_sparse_matrices_become_dense() -> None:
    sparse = pytest.importorskip("scipy.sparse")
    counts = sparse.csr_matrix(np.array([[0, 2], [1, 0]]))
    data = d.arrays(counts, [0, 1])
    assert data.x.dtype == np.float32 and data.x.tolist() == [[0, 2], [1, 0]]
    with pytest.raises(DataError, match="sparse matrix of 1000000 columns, too large to densify"):
        d.arrays(sparse.csr_matrix((1000, 1_000_000)), np.zeros(1000))


def test_set_is_encoded_like_training_set() -> None:
    x = np.array([[0], [255]], np.uint8)
    data = d.arrays(x, ["a", "b"], test=(x, ["b", "b"]))
    assert data.test is not None
    assert data.test.y.tolist() == [1, 1]
    assert data.test.x.tolist() == [[0.0], [1.0]]
    wider = d.arrays([[0.0], [1.0]], [0, 1], test=([[2.0]], [2]))
    assert wider.classes == ("0", "1", "2")


@pytest.mark.parametrize(
    ("x", "y", "options", "message"),
    [
        ([[1.0], [np.nan]], [0, 1], {}, "row 1 of feature '0' is nan"),
        ([[1.0, np.inf]], [0], {"features": ["age", "dose"]}, "row 0 of feature 'dose' is inf"),
        ([[1e300]], [0], {}, "is inf"),
        ([[1.0], [2.0]], [0], {}, "x has 2 rows and y has 1"),
        ([[1.0], [2.0, 3.0]], [0, 1], {}, "differ in shape"),
        (np.zeros((0, 3)), [], {}, "no rows"),
        ([[1.0], [None]], [0, 1], {}, "row 1 of feature '0' is nan"),
        (np.array([[1.0, "b"]], object), [0], {}, "row 0 of feature '1' is 'b', but features must be numeric"),
        (np.ma.masked_equal([[1.0], [9.0]], 9), [0, 1], {}, "row 1 of x has a masked value"),
        ([[1.0], [1.0]], ["a", None], {}, "row 1 has no label"),
        ([[1.0], [1.0]], ["a", np.nan], {}, "row 1 has no label"),
        ([[1.0], [1.0]], np.array(["a", " "]), {}, "row 1 has no label"),
        ([[1.0], [1.0]], ["a", 1], {}, "mixed target types: row 1 is '1' (int) but row 0 is 'a' (str)"),
        (
            np.ones((1, 2)).view(Frame),
            [0],
            {"test": (np.ones((1, 1)).view(Frame), [0]), "features": ["age", "x"]},
            "dose, x",
        ),
        ([["a"]], [0], {}, "numeric array"),
        ({"age": [1.0], "dose": [2.0]}, [0], {}, "not dict; concatenate multiple inputs"),
        (iter([[1.0]]), [0], {}, "one row per example, not list_iterator"),
        ([[1.0], [1.0]], ["no", "No"], {}, "'No' and 'no' differ only in case"),
        ([[1.0]], [-1], {}, "negative class index -1 in row 0; number the classes from 0"),
        ([[1.0], [1.0]], [0, 3], {"classes": ["no", "yes"]}, "label 3 in row 1 is out of range"),
        ([[1.0]], [10**9], {}, "implies 1000000001 classes"),
        ([[1.0]], ["maybe"], {"classes": ["no", "yes"]}, "'maybe' is not among the classes"),
        ([[1.0]], [0.5], {"classes": ["no", "yes"]}, "targets are floats"),
        ([[1.0]], [np.inf], {}, "target of row 0 is inf"),
        ([[1.0]], [0], {"features": ["a", "b"]}, "2 feature names"),
        ([[1.0]], [0], {"columns": {"site": [1, 2]}}, "column 'site' has 2 values for 1 rows"),
        ([[1.0]], [0], {"standardize": "globally"}, "standardize must be one of"),
        ([[1.0]], [0], {"scale": 0.0}, "scale must be positive"),
        ([[1.0, 2.0]], [0], {"shape": (3,)}, "cannot be reshaped"),
        ([[1.0, 2.0]], [0], {"shape": (0, 2)}, "positive integers"),
        ([[1.0]], [0], {"test": ([[1.0, 2.0]], [0])}, "test rows have shape"),
        ([[1.0]], [0], {"test": ([[1.0]], [0, 1])}, "x has 1 rows and y has 2"),
        ([[1.0]], [0], {"test": ([[1.0]], [0.5])}, "targets are float"),
        ([[1.0]], ["a"], {"test": ([[1.0]], ["b"])}, "'b' is not among the classes"),
        ([[1.0]], ["a"], {"test": ([[1.0]], [1])}, "label 1 in row 0 is out of range"),
    ],
)
def test_invalid_arrays_are_rejected(x: Any, y: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError) as caught:
        d.arrays(x, y, **options)
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)


def test_all_lists_exactly_the_public_names() -> None:
    modules = {path.stem for path in Path(d.__file__).parent.glob("[a-z]*")} - {"skew"}
    visible = {name for name in dir(d) if not name.startswith("_")} - modules - {"annotations"}
    assert set(d.__all__) == visible
    assert len(set(d.__all__)) == len(d.__all__)
