"""Blockwise encoding, masking and decoding equal their whole-vector definitions, bit for bit."""

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.clipping import clip_update
from hansa.aggregation.secure.fixed_point import BLOCK, FixedPoint, add_packed, pack, pack_in_place, unpack
from hansa.aggregation.secure.update_encoding import decode_sums, encode_update
from hansa.core.params import Layout
from hansa.core.tensor import BFLOAT16, Tensor
from hansa.core.update import Update
from hansa.crypto.primitives.prg import add_keystreams, keystream
from hansa.errors import NonFinite

SEED = bytes(range(32))
SIZES = (1, 7, BLOCK, 2 * BLOCK + 3)


def draw(size, dtype="float32"):
    return np.random.default_rng(size).normal(size=size).astype(dtype)


def draw_words(size, dtype=np.uint32):
    return np.random.default_rng(size).integers(np.iinfo(dtype).max, size=size, dtype=dtype)


def encode_whole(values, encoding):
    uniforms = np.frombuffer(keystream(SEED, 4 * values.size), "<u4") * 2.0**-32
    scaled = np.clip(values.astype(np.float64), -1.0, 1.0) * encoding.steps
    return np.floor(scaled + uniforms).astype(np.int64).astype(np.uint32)


def decode_whole(codes, encoding):
    half = 2 ** (encoding.bits - 1)
    return ((codes.astype(np.int64) + half) % (2 * half) - half) / encoding.steps


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("dtype", [np.dtype("float32"), np.dtype("float64"), np.dtype("float16"), BFLOAT16], ids=str)
def test_lazily_clipped_update_is_encoded_like_the_clipped_vector(size, dtype):
    update, encoding = Update(Tensor(draw(size, "float64")).cast(dtype), 1.0, {}), FixedPoint(24, 5)
    for statistics in (0, size // 3, 2 * size // 3):
        eager, lazy = (clip_update(update, 0.1, statistics, lazy=lazy).update.delta for lazy in (False, True))
        scaled = eager.array * 70.0  # some values are clamped
        scaled[size - statistics :] = 0
        for delta in (eager, lazy):
            codes = encode_update(delta, 70.0, statistics, encoding, SEED)
            np.testing.assert_array_equal(codes, encode_whole(scaled, encoding), strict=True)
        assert lazy.norm(size - statistics) == eager.norm(size - statistics) and lazy.finite()
        assert lazy.scaled(0.3) == eager.scaled(0.3) and lazy == eager


def test_lazy_clipping_leaves_running_statistics_unscaled():
    layout = Layout(("weight", "mean"), ((5,), (2,)), buffers=frozenset({"mean"}))
    update = Update(Tensor(draw(7)), 1.0, {})
    eager, lazy = (
        hs.secure_sum().numbers(clip_update(update, 0.1, 2, lazy=lazy), 3, (), SEED, layout) for lazy in (False, True)
    )
    assert eager.words.size > 2 and all(map(np.array_equal, eager, lazy, strict=True))


@pytest.mark.parametrize(("index", "value"), [(0, np.nan), (BLOCK, np.inf), (-1, -np.inf)])
def test_non_finite_value_is_rejected_in_any_block(index, value):
    values = draw(2 * BLOCK + 3)
    values[index] = value
    with pytest.raises(NonFinite):
        encode_update(Tensor(values), 1.0, 2, FixedPoint(32, 3), SEED)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("bits", [16, 24, 32])
def test_sums_are_packed_added_and_decoded_like_whole_vectors(size, bits):
    codes, total, decoded = draw_words(size), draw_words(size + 1)[1:], draw(size)
    packed, expected = pack_in_place(codes.copy(), bits), total + unpack(pack(codes, bits), bits)
    np.testing.assert_array_equal(packed, pack(codes, bits), strict=True)
    add_packed(total, packed, bits)
    np.testing.assert_array_equal(total, expected)
    first, second = FixedPoint(bits, 3), FixedPoint(bits, 7)
    whole = (decode_whole(codes, first) + decode_whole(total, second) + decoded) * 0.3
    for dtype in ("float32", "float64"):
        mean = decode_sums([(codes, first), (total, second), (decoded, None)], 0.3, dtype)
        np.testing.assert_array_equal(mean, whole.astype(dtype), strict=True)


@pytest.mark.parametrize("size", [0, *SIZES])
def test_single_pass_adds_each_keystream(size):
    words, codes, other = draw_words(3, np.uint64), draw_words(size), bytes(32)
    added, subtracted = (keystream(key, 24 + 4 * size) for key in (SEED, other))
    expected = [
        array + np.frombuffer(added[part], array.dtype) - np.frombuffer(subtracted[part], array.dtype)
        for array, part in ((words, slice(24)), (codes, slice(24, None)))
    ]
    add_keystreams([words, codes], [(SEED, False), (other, True)])
    assert all(map(np.array_equal, (words, codes), expected, strict=True))
