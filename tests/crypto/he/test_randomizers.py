"""The randomizers from tables have the distribution of textbook Paillier's r^n."""

import math
from collections import Counter

import numpy as np
import pytest
from scipy.stats import chisquare

from hansa.crypto.he import randomizers
from hansa.crypto.he.additive import MODULUS_BITS
from hansa.crypto.he.modular_arithmetic import power, read_integers, to_mpz
from hansa.crypto.he.paillier import TextbookSecretKey
from hansa.crypto.he.randomizers import RandomizerTable, count_windows
from hansa.crypto.he.schemes import secret_key

COINS = bytes(range(32))


@pytest.mark.parametrize(("p", "q"), [(7, 11), (13, 19)])  # the second group has two factors of order 3
@pytest.mark.parametrize("by_owner", [False, True])
def test_randomizers_are_uniform_in_the_nth_residues(p, q, by_owner):
    n = p * q
    residues = {pow(r, n, n * n) for r in range(n) if math.gcd(r, n) == 1}
    key = TextbookSecretKey(p, q)
    draws = 30 * len(residues)

    zeros = key.zeros(draws, COINS) if by_owner else key.public.encrypt([0] * draws, COINS)

    counts = Counter(map(int, read_integers(zeros)))
    assert set(counts) == residues
    assert chisquare(list(counts.values())).pvalue > 0.001


@pytest.mark.parametrize("min_bases", [132, 5])
def test_table_equals_plain_powers_of_independent_bases(min_bases, monkeypatch):
    monkeypatch.setattr(randomizers, "_MIN_BASES", min_bases)  # with few bases, each has several windows
    n = to_mpz((2**61 - 1) * (2**31 - 1))
    roots = []

    def record_roots(base, exponent, modulus):
        if exponent == n:
            roots.append(int(base))
        return power(base, exponent, modulus)

    table = RandomizerTable(n, record_roots)
    exponents = table.sample_exponents(3, COINS)
    size = max(1, table.windows // min_bases)

    assert len(set(roots)) == math.ceil(table.windows / size)
    for digits, actual in zip(exponents.astype(np.uint8), table.evaluate(exponents), strict=True):
        chunks = [digits[start : start + size].tobytes() for start in range(0, len(digits), size)]
        r = math.prod(pow(root, int.from_bytes(chunk, "little"), n) for root, chunk in zip(roots, chunks, strict=True))
        assert actual == pow(r, n, n * n)


@pytest.mark.parametrize("level", ["112-bit", "128-bit"])
def test_secure_keys_meet_the_premises_of_the_proof(level):
    for bits in (MODULUS_BITS[level], MODULUS_BITS[level] // 2):
        assert count_windows(bits) * randomizers._DIGIT_BITS >= bits + 128
        assert count_windows(bits) >= randomizers._MIN_BASES > 130


def test_exponents_have_full_length():
    n = secret_key("textbook-paillier", COINS, "toy").public.n
    exponents = RandomizerTable(n, power).sample_exponents(4000, COINS)

    assert 8 * exponents.shape[1] >= n.bit_length() + 128
    assert all(len(np.unique(digits)) == 256 for digits in exponents.T)
