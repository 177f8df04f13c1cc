"""The noise for large models, compared with the plain formula on one whole keystream."""

import hashlib
import sys
from dataclasses import replace

import numpy as np
import pytest

from hansa._noise import BLOCK_PAIRS, box_muller
from hansa.client.round_spec import PrivateSpec
from hansa.crypto.primitives.prg import keystream
from hansa.privacy.secure_sampling import add_gaussian_noise

KEY = bytes(range(32))
SIZE = 4 * BLOCK_PAIRS + 5


def add_plainly(values, scale, draw):
    uniform = (np.frombuffer(draw(16 * ((values.size + 1) // 2)), "<u8").reshape(2, -1) >> np.uint64(11)) * 2.0**-53
    radius, angle = np.sqrt(-2 * np.log(1 - uniform[0])), 2 * np.pi * uniform[1]
    noise = np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[: values.size]
    grid = 2.0 ** (np.floor(np.log2(scale)) - 30)
    return ((np.rint(values.astype(np.float64) / grid) + np.rint(noise * (scale / grid))) * grid).astype(values.dtype)


def transform_inexactly(first, second):
    return tuple(samples + 2e-13 for samples in box_muller(first, second))


@pytest.mark.parametrize("transform", [box_muller, transform_inexactly])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("size", [7, 2 * BLOCK_PAIRS + 1, 4 * BLOCK_PAIRS, SIZE])
def test_blocks_and_last_bits_do_not_change_the_result(size, dtype, transform):
    values = np.random.default_rng(0).normal(size=size).astype(dtype)
    noised = add_gaussian_noise(values, 1.7, KEY, transform=transform)
    np.testing.assert_array_equal(noised, add_plainly(values, 1.7, lambda count: keystream(KEY, count)), strict=True)


@pytest.mark.slow
def test_private_round_has_gaussian_noise_with_and_without_a_cipher(monkeypatch):
    torch = pytest.importorskip("torch")
    from scipy.stats import kstest

    from hansa.client.torch.private_round import PrivateRound

    spec = PrivateSpec(noise_multiplier=3.0, max_grad_norm=0.5, sample_rate=0.1, steps=2, examples=9, key=KEY.hex())
    zeros = torch.zeros(SIZE)

    def draw(total=zeros, step=0, **options):
        round = PrivateRound(replace(spec, **options))
        round.steps = step
        return (torch.cat(round.add_noise(list(total.split(1000)))) - total).numpy()

    samples = [draw(), draw(step=1), draw(zeros + 1), draw(allows_aes=False)]
    assert min(kstest(noise / 1.5, "norm").pvalue for noise in samples) > 0.001
    assert np.abs(np.corrcoef(samples) - np.eye(4)).max() < 0.02

    label = f"noise/0/{hashlib.sha256(bytes(8 * SIZE)).hexdigest()}"
    expected = add_plainly(zeros.numpy(), 1.5, hashlib.shake_256(KEY + label.encode()).digest)
    np.testing.assert_array_equal(samples[-1], expected)
    monkeypatch.setitem(sys.modules, "cryptography", None)
    np.testing.assert_array_equal(draw(), expected)
