"""Paillier and Okamoto-Uchiyama are homomorphic, match the published examples, and reject invalid input."""

from __future__ import annotations

import pickle
from typing import get_args

import numpy as np
import pytest
from gmpy2 import is_prime
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.tensor import Array
from hansa.crypto.he.additive import MODULUS_BITS, Packing, SecretKey
from hansa.crypto.he.modular_arithmetic import (
    FixedBaseTable,
    derive_safe_prime,
    power,
    to_mpz,
    write_residues,
)
from hansa.crypto.he.okamoto_uchiyama import OkamotoUchiyamaSecretKey
from hansa.crypto.he.paillier import PaillierPublicKey, PaillierSecretKey
from hansa.crypto.he.schemes import Scheme, public_key, secret_key
from hansa.errors import ConfigError, MessageError

SCHEMES: tuple[Scheme, ...] = get_args(Scheme)
SECRET, COINS = bytes(range(32)), bytes(range(1, 33))
each_scheme = pytest.mark.parametrize("scheme", SCHEMES)
numbers = st.lists(st.integers(-(2**60), 2**60), min_size=1, max_size=5)


def toy_key(scheme: Scheme) -> SecretKey:
    return secret_key(scheme, SECRET, "toy")


def test_paillier_decrypts_the_published_example() -> None:
    """The vectors come from encrypted-bigquery-client, which uses a different generator.

    By Paillier (1999), a ciphertext's class for one generator is the quotient of two classes for another.
    """
    p, q, generator = 293, 433, 6497955158
    n = p * q
    ciphertexts = [
        13039287935,
        848742150,
        7185465039,
        80933260,
        722036441,
        350667930,
        4980449314,
        7412822644,
        3033281324,
    ]
    result = PaillierSecretKey(p, q, 5, "toy").decrypt(
        write_residues(map(to_mpz, [generator, *ciphertexts]), n * n), 64
    )
    scale = pow(int(result[0]), -1, n)
    assert [int(number) * scale % n for number in result[1:]] == [10, 10100, 0, 1000, 1001, 1010, 1100, 1010, 1]


def test_okamoto_uchiyama_decrypts_as_the_paper_does() -> None:
    """Check m = L(c^(p-1)) / L(g^(p-1)) mod p, as in the paper, with small primes."""
    t, p, q = 1019, 2039, 2063
    key = OkamotoUchiyamaSecretKey(p, q, t, (5, 7), "toy")
    n, g, h = (int.from_bytes(number, "little") for number in key.public.numbers)

    def logarithm(c: int) -> int:
        return int(pow(c, p - 1, p * p) - 1) // p

    for number, mask in [(0, 3), (1, 17), (1000, 255), (-1000, 91)]:
        c = pow(g, number, n) * pow(h, mask, n) % n
        assert logarithm(c) * pow(logarithm(g), -1, p) % p == number % p
        assert key.decrypt(write_residues([to_mpz(c)], n), 16) == [number]


@pytest.mark.slow
@each_scheme
@given(plain=numbers, factor=st.integers(-(2**15), 2**15))
def test_addition_and_scalar_multiplication_are_homomorphic(scheme: Scheme, plain: list[int], factor: int) -> None:
    key = toy_key(scheme)
    public = public_key(scheme, key.public.numbers, "toy")
    first, second = key.encrypt(plain, COINS), public.encrypt(plain[::-1], SECRET)
    assert key.decrypt(first, 64) == plain
    assert key.decrypt(public.add(first, second), 64) == [a + b for a, b in zip(plain, plain[::-1], strict=True)]
    matrix = np.array([[factor] * len(plain), [*range(len(plain))], [0] * len(plain)])
    assert key.decrypt(public.products(matrix, first), 96) == [
        sum(int(entry) * number for entry, number in zip(row, plain, strict=True)) for row in matrix
    ]


@each_scheme
def test_packed_bucket_sums_match_numpy(scheme: Scheme) -> None:
    key, rng = toy_key(scheme), np.random.Generator(np.random.Philox(7))
    values = rng.integers(-(2**20), 2**20, 60)
    buckets = rng.integers(-1, 4, (60, 3)).astype(np.int8)
    expected = [int(values[buckets[:, column] == bucket].sum()) for column in range(3) for bucket in range(4)]
    packing = Packing.for_sums(2**20, 60, 5)
    sums = key.public.bucket_sums(key.encrypt(values.tolist(), COINS), buckets, 4)
    assert key.decrypt(sums, packing.bits) == expected
    packed = key.public.pack(sums, packing.bits, packing.count)
    assert len(packed) == 3
    assert packing.split(key.decrypt(packed, packing.total)).ravel()[:12].tolist() == expected


@each_scheme
def test_encryption_is_deterministic_given_key_and_coins(scheme: Scheme) -> None:
    key = toy_key(scheme)
    plain = [0, 1, -1, 2**100]
    first = key.encrypt(plain, COINS)
    np.testing.assert_array_equal(first, key.encrypt(plain, COINS))
    other, fresh = key.encrypt(plain, SECRET), key.public.refresh(first, SECRET)
    assert len({bytes(row) for row in (*first, *other, *fresh)}) == 12
    assert key.decrypt(fresh, 128) == plain


def test_paillier_crt_encryption_matches_public_encryption() -> None:
    key, plain = toy_key("paillier"), [0, 1, -1, 2**100]
    np.testing.assert_array_equal(key.encrypt(plain, COINS), key.public.encrypt(plain, COINS))


def test_okamoto_uchiyama_owner_randomizes_like_the_public_key() -> None:
    """The randomizer is a power of h modulo p^2 and, like every power of h, a square modulo q.

    The Jacobi symbol therefore does not distinguish the two kinds of ciphertext.
    """
    t, p, q = 1019, 2039, 2063
    key, plain = OkamotoUchiyamaSecretKey(p, q, t, (5, 7), "toy"), [0, 1, 1000, -1000] * 25
    n, g, h = (int.from_bytes(number, "little") for number in key.public.numbers)
    result = [int.from_bytes(row.tobytes(), "little") for row in key.encrypt(plain, COINS)]
    masks = [c * pow(g, -number, n) % n for c, number in zip(result, plain, strict=True)]
    powers = {pow(h, exponent, p * p) for exponent in range(t)}
    assert {mask % (p * p) for mask in masks} < powers and len(set(masks)) == 100
    assert {pow(number % q, (q - 1) // 2, q) for number in (g, h, *result)} == {1}


@pytest.mark.parametrize("bulk_rows", [2, 3])
@pytest.mark.parametrize("scheme", ["paillier", "okamoto-uchiyama"])
def test_hide_gives_circuit_privacy(scheme: Scheme, bulk_rows: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The key owner knows its randomizers and their logarithms modulo small primes; only a uniform one hides them."""
    monkeypatch.setattr("hansa.crypto.he.additive._BULK_ROWS", bulk_rows)
    key, random, exponent_bits = toy_key(scheme), FixedBaseTable.random, list[int]()

    def spy(self: FixedBaseTable, count: int, bits: int, coins: bytes) -> Array:
        exponent_bits.append(bits)
        return random(self, count, bits, coins)

    original = key.encrypt([3, 4], COINS)
    monkeypatch.setattr(FixedBaseTable, "random", spy)
    rerandomized = key.public.hide(original, SECRET)
    assert key.decrypt(rerandomized, 8) == [3, 4] and not (rerandomized == original).all(axis=1).any()
    assert power(key.public.mask, randomizer_order(key), key.public.modulus) == 1
    assert min(exponent_bits) >= randomizer_order(key).bit_length() + 62


def randomizer_order(key: SecretKey) -> int:
    """Return a multiple of the randomizer's order, which the key owner can compute."""
    if isinstance(key, PaillierSecretKey):
        p, q = (int(side.prime) for side in key._components)
        return (p - 1) * (q - 1) // 2
    assert isinstance(key, OkamotoUchiyamaSecretKey)
    return int(key._t * (key._q - 1) // 2)


def test_okamoto_uchiyama_randomizer_generates_all_squares() -> None:
    """Otherwise a character of small order would leak to the key owner something about each row that a host added."""
    for number in range(12):
        key = secret_key("okamoto-uchiyama", bytes([number] * 32), "toy")
        assert isinstance(key, OkamotoUchiyamaSecretKey)
        q = int(key._q)
        h = int(key.public.mask) % q
        assert is_prime(q) and is_prime(q // 2) and h != 1 and pow(h, q // 2, q) == 1


@pytest.mark.parametrize("base", [1, 2063 + 1, 2039**2 + 1, 2063])
def test_okamoto_uchiyama_rejects_a_degenerate_randomizer_base(base: int) -> None:
    with pytest.raises(ValueError, match="h must have order t"):
        OkamotoUchiyamaSecretKey(2039, 2063, 1019, (5, base), "toy")


@pytest.mark.slow
def test_safe_prime_has_the_requested_length() -> None:
    q = derive_safe_prime(SECRET, "q", MODULUS_BITS["112-bit"] // 3)
    assert q >> 680 == 3 and is_prime(q) and is_prime(q // 2)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_non_invertible_ciphertext_is_a_message_error(scheme: Scheme) -> None:
    key = toy_key(scheme)
    factor = key._p if scheme == "okamoto-uchiyama" else key._components[0].prime
    ciphertexts = write_residues([factor], key.public.modulus)
    with pytest.raises(MessageError, match="not a unit"):
        key.public.scale(ciphertexts, [-1])
    with pytest.raises(MessageError, match="not a unit"):
        key.public.products(np.array([[-1]]), ciphertexts)


def test_paillier_randomizer_encrypts_zero() -> None:
    """Damgård, Jurik and Nielsen (2010): the base is an n-th residue, so its class is 0."""
    key = toy_key("paillier").public
    assert isinstance(key, PaillierPublicKey)
    assert toy_key("paillier").decrypt(write_residues([key.base], key.modulus), 8) == [0]


@pytest.mark.slow(except_for=["okamoto-uchiyama-toy-768"])
@pytest.mark.parametrize(("level", "bits"), [("112-bit", 2048), ("toy", 768)])
@each_scheme
def test_security_level_sets_the_modulus_length(scheme: Scheme, level: str, bits: int) -> None:
    numbers = secret_key(scheme, SECRET, "toy" if level == "toy" else "112-bit").public.numbers
    assert bits - 1 <= int.from_bytes(numbers[0], "little").bit_length() <= bits + 1
    with pytest.raises(MessageError, match="public key for security level '128-bit'"):
        public_key(scheme, numbers, "128-bit")


@each_scheme
def test_invalid_ciphertexts_and_keys_are_rejected(scheme: Scheme) -> None:
    key = toy_key(scheme)
    modulus, good = key.public.modulus, key.encrypt([70_000], COINS)
    zero, too_large = np.zeros_like(good), write_residues([modulus - 1], modulus).copy()
    too_large[:] = 255
    for wrong, match in [
        (good[:, 1:], "malformed ciphertexts"),
        (good.astype(np.int64), "malformed ciphertexts"),
        (write_residues([key.public.modulus // 2], key.public.modulus), "invalid ciphertext|out of range"),
        (zero, "invalid ciphertext"),
        (too_large, "invalid ciphertext"),
        (good, "out of range"),
    ]:
        with pytest.raises(MessageError, match=match):
            key.decrypt(wrong, 16)
    for wrong_numbers in [
        key.public.numbers[:-1],
        (key.public.numbers[0], *[b""] * max(1, len(key.public.numbers) - 1)),
    ]:
        with pytest.raises(MessageError, match="public key"):
            public_key(scheme, wrong_numbers, "toy")
    with pytest.raises(ConfigError, match="plaintext too large"):
        key.public.encrypt([1 << key.public.plaintext_bits], COINS)


@each_scheme
def test_secret_key_is_redacted_and_cannot_be_pickled(scheme: Scheme) -> None:
    key = toy_key(scheme)
    assert repr(key) == str(key) == f"<{type(key).__name__}, not shown>"
    with pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps(key)


@given(st.lists(st.lists(st.integers(-100, 100), min_size=3, max_size=3), min_size=1, max_size=9), st.integers(0, 53))
def test_packed_slots_add_independently(rows: list[list[int]], extra_bits: int) -> None:
    packing, numbers = Packing.for_sums(100 << extra_bits, 9, 3), np.array(rows) << extra_bits
    assert packing.split([sum(packing.join(numbers))]).tolist() == [np.sum(numbers, axis=0).tolist()]
    with pytest.raises(ConfigError, match="lower the precision"):
        Packing.for_sums(2**60, 100, 1)
