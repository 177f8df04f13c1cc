"""Key-homomorphic RLWE encryption: the sum of the ciphertexts decrypts under the sum of the keys.

In the ring Z_q[X] / (X^n + 1), with q = 2^48 or 2^64 [1, 2],

    Enc(s, m) = a s + e + 2^16 m
    Dec(sum s, sum c) = round((sum c - a sum s) / 2^16)

The public a is fresh for each sum, and both the key s and the error e are centered binomial. A long vector uses many
polynomials a with the same s, so the key size does not depend on its length. Products are computed exactly by FFT.

*Guarantees*: under the RLWE assumption, ciphertexts are pseudorandom without the sum of the keys. For two or more
plaintexts, the sum of the keys reveals their exact sum and the sum of their errors. That it reveals nothing else is a
stronger assumption, Hint-RLWE, for which no reduction covers these parameters. Dimensions follow [3].

References:
    [1] Lyubashevsky, Peikert and Regev, "On Ideal Lattices and Learning with Errors over Rings", EUROCRYPT 2010.
    [2] Karthikeyan and Polychroniadou, "OPA: One-shot Private Aggregation with Single Client Interaction", CRYPTO 2025.
    [3] Albrecht et al., "Homomorphic Encryption Standard", 2018.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Final, Literal, TypeAlias

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey

Level: TypeAlias = Literal["128-bit", "192-bit", "256-bit"]
"""The security levels of the Homomorphic Encryption Standard."""
MAX_MODULUS_BITS: Final[Mapping[Level, Mapping[int, int]]] = {
    "128-bit": {2048: 54, 4096: 109, 8192: 218},
    "192-bit": {2048: 37, 4096: 75, 8192: 152},
    "256-bit": {2048: 29, 4096: 58, 8192: 118},
}
"""The maximum log2(q) by security level and ring dimension: the standard's table for classical attacks.

The table assumes errors with standard deviation 3.2. Here it is 5.7, because decryption reveals the sum of two honest
clients' errors; conditioned on that sum, each still has standard deviation 4. The same holds for the keys.
"""
_NOISE_BITS: Final = 16
"""The low bits that absorb the summed error: its standard deviation is 566 for 10,000 clients, the limit 32,768."""
_BINOMIAL_FLIPS: Final = 128
"""The coin flips per centered binomial sample, whose standard deviation is sqrt(flips / 4)."""
_LIMB_BITS: Final = 24
"""The limb width of a: small enough that a limb times a sum of 10,000 keys is exact in float64."""
_CHUNK_POLYNOMIALS: Final = 8
"""The number of polynomials processed at a time."""


def ring_dimension(bits: int, level: Level) -> int:
    """Return the smallest ring dimension n that is secure at ``level`` for plaintext words of ``bits`` bits.

    >>> ring_dimension(32, "128-bit"), ring_dimension(48, "128-bit"), ring_dimension(48, "256-bit")
    (2048, 4096, 8192)
    """
    modulus_bits = bits + _NOISE_BITS
    return next(size for size, max_bits in MAX_MODULUS_BITS[level].items() if modulus_bits <= max_bits)


def draw_key(secret: bytes, size: int) -> Array:
    """Derive the key s from a 32-byte seed, int64 of shape (size,); see :func:`ring_dimension`."""
    return _sample_binomial(subkey(secret, "key"), size)


def encrypt(words: Array, bits: int, secret: bytes, public: bytes, size: int) -> Array:
    """Encrypt ``words`` to one ``uint64`` each, of which the low ``bits + 16`` bits are significant.

    >>> one, two, public = bytes([1] * 32), bytes([2] * 32), bytes(32)
    >>> total = encrypt(np.array([5, 2**48 - 1], np.uint64), 48, one, public, 4096)
    >>> total += encrypt(np.array([7, 2], np.uint64), 48, two, public, 4096)
    >>> decrypt(total, 48, draw_key(one, 4096) + draw_key(two, 4096), public).tolist()
    [12, 1]

    Args:
        words: unsigned integers below ``2**bits``, ``uint64`` of shape (count,).
        bits: 32 or 48.
        secret: the 32-byte seed of the key and the errors, never reused for another vector.
        public: the 32-byte seed of a, shared by all ciphertexts of this sum and by no others.
        size: the ring dimension n.
    """
    ciphertext = np.empty(words.size, np.uint64)
    key_fft = _negacyclic_fft(draw_key(secret, size))
    modulus_bits = bits + _NOISE_BITS
    for index, chunk in enumerate(_chunks(words.size, size)):
        block = _multiply_by_key(key_fft, subkey(public, "factors", index), words[chunk].size, modulus_bits)
        block += _sample_binomial(subkey(secret, "noise", index), block.size).view(np.uint64)
        block += words[chunk] << np.uint64(_NOISE_BITS)
        ciphertext[chunk] = block & _mask(modulus_bits)

    return ciphertext


def decrypt(total: Array, bits: int, key: Array, public: bytes) -> Array:
    """Decrypt a sum of ciphertexts with the sum of their keys; return the sum of the words modulo ``2**bits``."""
    words = np.empty(total.size, np.uint64)
    key_fft = _negacyclic_fft(key)
    modulus_bits = bits + _NOISE_BITS
    for index, chunk in enumerate(_chunks(total.size, key.size)):
        a_times_s = _multiply_by_key(key_fft, subkey(public, "factors", index), total[chunk].size, modulus_bits)
        noisy = total[chunk] - a_times_s
        noisy += np.uint64(1 << (_NOISE_BITS - 1))  # so that the shift rounds to the nearest word
        words[chunk] = (noisy >> np.uint64(_NOISE_BITS)) & _mask(bits)

    return words


def _chunks(count: int, size: int) -> Iterator[slice]:
    """Yield slices of a vector that fit the CPU cache."""
    step = _CHUNK_POLYNOMIALS * size
    return (slice(start, start + step) for start in range(0, count, step))


def _multiply_by_key(key_fft: Array, public: bytes, count: int, bits: int) -> Array:
    """Return the first ``count`` coefficients of the products a s; only their low ``bits`` bits are valid."""
    size = 2 * key_fft.size
    polynomials = math.ceil(count / size)
    a = np.frombuffer(keystream(public, 8 * size * polynomials), "<u8").reshape(-1, size)

    # The FFT is exact only for small coefficients, so a is multiplied limb by limb.
    products = np.zeros(a.shape, np.uint64)
    for shift in range(0, bits, _LIMB_BITS):
        limbs = (a >> np.uint64(shift)) & _mask(min(_LIMB_BITS, bits - shift))
        product = _negacyclic_ifft(_negacyclic_fft(limbs) * key_fft).view(np.uint64)
        products += np.left_shift(product, np.uint64(shift), out=product)

    return products.ravel()[:count]


def _negacyclic_fft(polynomials: Array) -> Array:
    """Evaluate polynomials at one root of X^n + 1 from each conjugate pair, where products are pointwise."""
    half = polynomials.shape[-1] // 2
    folded = np.empty((*polynomials.shape[:-1], half), np.complex128)
    folded.real = polynomials[..., :half]
    folded.imag = polynomials[..., half:]
    folded *= _twist(half)

    return np.fft.ifft(folded, norm="forward")


def _negacyclic_ifft(values: Array) -> Array:
    """Invert :func:`_negacyclic_fft`, rounding the coefficients to int64."""
    half = values.shape[-1]
    folded = np.fft.fft(values, norm="forward")
    folded *= _twist(half).conj()
    parts = np.rint(folded.view(np.float64)).reshape(*values.shape, 2)
    coefficients = np.empty((*values.shape[:-1], 2 * half), np.int64)
    coefficients[..., :half] = parts[..., 0]
    coefficients[..., half:] = parts[..., 1]

    return coefficients


@lru_cache(maxsize=4)
def _twist(half: int) -> Array:
    """Return the first ``half`` powers of a primitive 2n-th root of unity, which make a cyclic FFT negacyclic."""
    return np.exp(0.5j * np.pi / half * np.arange(half))


def _sample_binomial(key: bytes, count: int) -> Array:
    """Sample from the centered binomial distribution, int64 of shape (count,)."""
    # Each sample counts the set bits in two 64-bit words.
    words = np.frombuffer(keystream(key, _BINOMIAL_FLIPS // 8 * count), np.uint64)
    heads = np.bitwise_count(words)
    samples: Array = (heads[::2] + heads[1::2]).astype(np.int64)
    samples -= _BINOMIAL_FLIPS // 2
    return samples


def _mask(bits: int) -> np.uint64:
    return np.uint64(2**bits - 1)
