"""The Gaussian sampler, compared with its definition and with the distribution that the accountant assumes."""

import hashlib
import sys
from bisect import bisect_right

import mpmath
import numpy as np
import pytest
from scipy.stats import kstest

from hansa import _noise
from hansa._noise import BASE, BLOCK, DIGITS, STEPS_PER_STDDEV, SecretStream, draw_steps, get_digit_table
from hansa.client.round_spec import PrivateSpec
from hansa.crypto.parallel import CORES_VARIABLE
from hansa.crypto.primitives.prg import keystream
from hansa.privacy.secure_sampling import add_gaussian_noise, add_noise_on_grid, normal

KEY = bytes(range(32))


def invert_plainly(words, stream):
    """Return the digits by the definition: each word is extended to 128 bits, and looked up in the whole table."""
    table = get_digit_table()
    uniforms = [(word << 96) + stream.extend_word(position) for position, word in enumerate(words.tolist())]
    return np.array([bisect_right(table.cdf, uniform) - table.reach for uniform in uniforms])


def force_words(monkeypatch, words):
    """Make every stream consist of these 32-bit words."""

    def fill(stream, offset, out):
        out[:] = words[offset // 4 : offset // 4 + len(out)]

    monkeypatch.setattr(SecretStream, "fill", fill)


def list_critical_words():
    """Return the words at and beside the table's entries, in the tails too, and the extreme ones."""
    high_words = get_digit_table().high_words.astype(np.int64)
    words = np.concatenate([high_words - 1, high_words, high_words + 1]).clip(-(2**31), 2**31 - 1)
    return np.unique(words).astype(np.int32)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("size", [0, 7, BLOCK + 5])
def test_noise_follows_its_definition(size, dtype):
    values = np.random.default_rng(0).normal(size=size).astype(dtype)
    words = np.frombuffer(keystream(KEY, 4 * DIGITS * size), "<i4")
    noise_steps = invert_plainly(words, SecretStream(KEY)).reshape(size, DIGITS) @ [BASE**2, BASE, 1]

    steps = np.rint(values.astype(np.float64) * (2**31 / 1.7)) + noise_steps
    expected = (steps * (1.7 / 2**31)).astype(dtype)
    np.testing.assert_array_equal(add_gaussian_noise(values, 1.7, KEY), expected, strict=True)


def test_words_at_the_entries_of_the_table_get_further_bits(monkeypatch):
    words = list_critical_words()
    force_words(monkeypatch, words)

    stream = SecretStream(KEY)
    np.testing.assert_array_equal(draw_steps(stream, 0, len(words), n_digits=1), invert_plainly(words, stream))


def test_the_table_reaches_far_into_the_tails_with_the_right_probabilities():
    table = get_digit_table()
    stddev = 2 * BASE
    assert table.reach > 12 * stddev

    with mpmath.workdps(60):
        for digit in (0, 1, -stddev, 3 * stddev + 1, -7 * stddev, 11 * stddev):
            index = digit + table.reach
            probability = mpmath.mpf(table.cdf[index] - table.cdf[index - 1]) / 2**128
            assert abs(probability - mpmath.npdf(digit, 0, stddev)) < mpmath.mpf(2) ** -115


def test_digits_compose_to_a_discrete_gaussian_without_holes():
    """A sum's probability is added up over all pairs of digits that give it, in the centre and in the tails."""
    stddev = 2 * BASE
    with mpmath.workdps(60):
        total_stddev = stddev * mpmath.sqrt(BASE**2 + 1)
        for total in (0, 1, BASE // 2, 5 * stddev * BASE + 77, -9 * stddev * BASE + BASE // 3):
            high_digits = range(total // BASE - 40, total // BASE + 40)
            probability = mpmath.fsum(
                mpmath.npdf(high, 0, stddev) * mpmath.npdf(total - BASE * high, 0, stddev) for high in high_digits
            )
            assert abs(probability / mpmath.npdf(total, 0, total_stddev) - 1) < mpmath.mpf(2) ** -110


def test_noise_is_gaussian_and_uniform_in_its_low_bits():
    noise = add_gaussian_noise(np.zeros(400_000), 2.5, KEY)
    assert kstest(noise / 2.5, "norm").pvalue > 0.001

    steps = np.rint(noise * (STEPS_PER_STDDEV / 2.5)).astype(np.int64)
    assert kstest((steps % 2**24 + 0.5) / 2**24, "uniform").pvalue > 0.001
    assert np.bincount(steps % 64).min() > 0.9 * len(steps) / 64


def test_a_multiple_of_normal_samples_reaches_every_point_of_the_grid():
    """DP-FTRL scales its samples. If they were as coarse as the grid, the output's residue would show the input's."""
    noised = add_noise_on_grid(np.zeros(40_000), 1.0, 8 * normal(KEY, 40_000))
    residues = np.rint(noised * STEPS_PER_STDDEV).astype(np.int64) % 8
    assert np.bincount(residues, minlength=8).min() > 4500


def test_threads_do_not_change_the_noise(monkeypatch):
    values = np.zeros(700_001, np.float32)
    monkeypatch.setenv(CORES_VARIABLE, "3")

    expected = values.copy()
    _noise.add_normal_noise(expected, 1.0, SecretStream(KEY))
    np.testing.assert_array_equal(add_gaussian_noise(values, 1.0, KEY), expected)
    np.testing.assert_array_equal(normal(KEY, 700_001)[:300_000], normal(KEY, 300_000))


@pytest.mark.parametrize(("offset", "size"), [(0, 0), (0, 5), (13, 16), (16_380, 300_000)])
def test_any_part_of_a_stream_can_be_read(offset, size):
    blocks = [hashlib.shake_256(KEY + number.to_bytes(8)).digest(2**14) for number in range(20)]
    for uses_aes, whole in ((True, keystream(KEY, offset + size)), (False, b"".join(blocks))):
        part = np.empty(size, np.uint8)
        SecretStream(KEY, uses_aes=uses_aes).fill(offset, part)
        assert part.tobytes() == whole[offset : offset + size]


@pytest.mark.slow
def test_a_script_has_gaussian_noise_with_and_without_a_cipher(monkeypatch):
    torch = pytest.importorskip("torch")
    from hansa.client.torch.private_round import PrivateRound

    spec = PrivateSpec(noise_multiplier=3.0, max_grad_norm=0.5, sample_rate=0.1, steps=2, examples=9, key=KEY.hex())
    zeros = torch.zeros(2 * BLOCK + 5)

    def draw(total=zeros, step=0):
        round = PrivateRound(spec)
        round.steps = step
        return (torch.cat(round.add_noise(list(total.split(1000)))) - total).numpy()

    samples = [draw(), draw(step=1), draw(zeros + 1)]
    np.testing.assert_array_equal(draw(), samples[0])

    monkeypatch.setitem(sys.modules, "cryptography", None)
    samples.append(draw())
    assert min(kstest(noise / 1.5, "norm").pvalue for noise in samples) > 0.001
    assert np.abs(np.corrcoef(samples) - np.eye(4)).max() < 0.02
