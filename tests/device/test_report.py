"""A report is bounded whatever a device has computed, and its parts add up."""

import math
from itertools import repeat

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.aggregation.secure import fixed_point
from hansa.device.report import assemble_vector, decode_sum, encode_vector, get_rounding_margin, get_scale
from hansa.device.statistics import Categories, Histogram, Mean
from hansa.device.task import Blob, LocalTraining, Model, Work

SIZE = 50
MODEL = Model("phones", 0, Blob("0" * 64, 4 * SIZE), None, LocalTraining("sgd", (0.1,)))
STATISTICS = (Mean("loss", 0, 5, "model"), Mean("x", -1, 3), Histogram("x", (0, 1)), Categories("x", ("a",)))
ANY_FLOAT = st.floats(width=32)


@given(
    update=st.lists(ANY_FLOAT, min_size=SIZE, max_size=SIZE),
    values=st.lists(ANY_FLOAT | st.sampled_from(["a", "b"]), max_size=5),
    loss=ANY_FLOAT,
    share=st.floats(0, 1),
    summands=st.sampled_from([2, 1000, 10**6, 10**8]),
    seed=st.binary(min_size=32, max_size=32),
)
def test_the_encoded_norm_never_exceeds_the_sensitivity(update, values, loss, share, summands, seed):
    vector = assemble_vector(Work(MODEL, 0.3, STATISTICS, share), np.array(update), {"x": values}, {"loss": loss})
    codes = encode_vector(vector, summands, seed).view(np.int32).tolist()

    assert np.linalg.norm(vector) <= 1 + 1e-12
    assert sum(code**2 for code in codes) <= get_scale(summands) ** 2


@pytest.mark.parametrize("value", [1e300, math.inf, math.nan, 1.0])
@pytest.mark.filterwarnings("ignore:overflow:RuntimeWarning")
def test_encoding_bounds_any_vector_by_itself(value):
    codes = encode_vector(np.full(SIZE, value), 10**8, bytes(32)).view(np.int32)
    assert np.linalg.norm(codes) <= get_scale(10**8)


def test_rounding_is_unbiased_and_the_margin_is_undone():
    vector = np.linspace(-0.2, 0.2, SIZE)
    summands = 10**8  # the scale is 21, and the margin 0.6
    total = sum(encode_vector(vector, summands, index.to_bytes(32)) for index in range(2000))
    np.testing.assert_allclose(decode_sum(total, summands) / 2000, vector, atol=0.004)


PROVEN_SUMMANDS = (2**31 - 1) // 1883


@pytest.mark.parametrize(("size", "least_margin"), [(1, 0.997), (100_000, 0.994), (1_000_000, 0.96)])
def test_rounding_for_a_proof_is_unbiased_and_within_the_bound(size, least_margin):
    vector = np.full(size, size**-0.5)
    codes = encode_vector(vector, PROVEN_SUMMANDS, bytes(32), True).view(np.int32)

    assert least_margin < get_rounding_margin(PROVEN_SUMMANDS, size, True) < np.linalg.norm(codes + 0.5) / 1883
    assert np.linalg.norm(codes) <= 1883
    assert decode_sum(codes, PROVEN_SUMMANDS, True) @ vector == pytest.approx(1, abs=2e-3)


def test_the_bound_holds_even_if_every_element_is_rounded_up(monkeypatch):
    def draw_largest(seed, count):
        return repeat(np.full(count, 2**32 - 1, np.uint32))

    monkeypatch.setattr(fixed_point, "iterate_words", draw_largest)
    codes = encode_vector(np.full(10_000, 0.01), PROVEN_SUMMANDS, bytes(32), True).view(np.int32)
    assert 1700 < np.linalg.norm(codes) <= 1883
