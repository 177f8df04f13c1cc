"""Tables, joint buckets and forks give the same integers as textbook modular arithmetic on one core."""

from __future__ import annotations

from math import prod
from typing import get_args

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.crypto import parallel
from hansa.crypto.he import modular_arithmetic, okamoto_uchiyama
from hansa.crypto.he.histogram_products import bucket_products
from hansa.crypto.he.modular_arithmetic import PrimeSquareTable, read_residues, sample_digits, to_mpz
from hansa.crypto.he.schemes import Scheme, secret_key
from hansa.errors import MessageError

SECRET, COINS = bytes(range(32)), bytes(range(1, 33))


@given(st.sampled_from([11, 2**31 - 1, 2**89 - 1, 2**521 - 1]), st.integers(1, 5), st.integers(1, 9), st.integers(0, 5))
def test_prime_square_table_matches_pow(prime, digit, windows, count):
    base, digits = 7**400, sample_digits(COINS, count, digit * windows, digit)
    exponents = [sum(d << (digit * i) for i, d in enumerate(row)) for row in digits.tolist()]
    table = PrimeSquareTable(to_mpz(base), to_mpz(prime), digit, windows)
    assert table.times(digits) == [pow(base, exponent, prime**2) for exponent in exponents]


@given(
    st.integers(0, 2**32 - 1), st.integers(0, 80), st.integers(0, 7), st.integers(1, 6), st.sampled_from([0, 0.5, 1])
)
def test_joint_buckets_match_one_product_per_bucket(seed, rows, width, count, excluded):
    rng, modulus = np.random.default_rng(seed), 2**61 - 1
    factors, columns = rng.integers(1, modulus, rows).tolist(), rng.integers(0, count, (width, rows))
    columns[rng.random(columns.shape) < excluded] = -1
    expected = [prod(factors[i] for i in np.flatnonzero(c == b)) % modulus for c in columns for b in range(count)]
    assert bucket_products(factors, columns, count, modulus) == expected


@pytest.mark.slow
@pytest.mark.parametrize("scheme", get_args(Scheme))
def test_results_do_not_depend_on_cores(scheme, monkeypatch):
    key, plain = secret_key(scheme, SECRET, "toy"), [*range(-11, 12)]
    buckets = np.random.default_rng(0).integers(-1, 3, (len(plain), 5))

    def run():
        ciphertexts = key.encrypt(plain, COINS)
        hidden = key.public.hide(key.public.pack(key.public.bucket_sums(ciphertexts, buckets, 3), 16, 4), SECRET)
        return (
            ciphertexts.tolist(),
            key.public.encrypt(plain, SECRET).tolist(),
            hidden.tolist(),
            key.decrypt(hidden, 64),
        )

    monkeypatch.setenv(parallel.CORES_VARIABLE, "1")
    serial = run()
    monkeypatch.setenv(parallel.CORES_VARIABLE, "2")
    monkeypatch.setattr(parallel, "MIN_FORK_SECONDS", 1e-12)
    monkeypatch.setattr(modular_arithmetic, "_BLOCK_ROWS", 5)
    assert run() == serial
    invalid = key.encrypt(plain, COINS).copy()
    invalid[-1] = 0
    with pytest.raises(MessageError, match="invalid ciphertext"):
        key.public.bucket_sums(invalid, buckets, 3)


def test_bulk_encryption_shares_no_randomness_modulo_either_prime(monkeypatch):
    key = secret_key("okamoto-uchiyama", bytes([77] * 32), "toy")
    monkeypatch.setattr(okamoto_uchiyama, "_BULK_ROWS", 21)
    monkeypatch.setattr(okamoto_uchiyama, "_BULK_WINDOW_BITS", 7)
    zeros = np.concatenate([key.zeros(20, COINS), key.zeros(21, COINS)])
    assert key.decrypt(zeros, 8) == [0] * 41
    for prime in (key._p, key._q):
        assert len({c % prime for c in read_residues(zeros, key.public.modulus)}) == 41
