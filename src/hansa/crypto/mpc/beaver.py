"""Beaver triples and fixed-point truncation on additive secret shares modulo 2^64.

Addition and multiplication by public values are local. Products and truncations consume correlated randomness from a
dealer, who never receives a secret: each party expands its shares from a seed, and one party also gets a correction.

**Matrix-vector product** [1, 2] of a matrix X, which one party owns, with a shared vector x. The owner holds a mask U
that serves many products; each other party i holds a mask v_i and a share s_i.

    dealer -> owner   w = U sum_i v_i - sum_i s_i
    owner -> i        X - U
    i -> owner        x_i - v_i
    output shares     X x_0 + U sum_i (x_i - v_i) + w  (owner),   (X - U) x_i + s_i  (party i)

**Probabilistic truncation** [3] rescales a fixed-point product by 2^-f. The parties open c = x + 2^62 + r, and hold
shares of r >> f and of msb(r). The result is rounded stochastically, without bias.

**Two-party truncation** needs only a Beaver triple. Since 0 <= x + 2^62 < 2^63, the two shares wrap around 2^64 iff one
of their most significant bits s and t is set, so the carry is s + t - s t.

*Guarantees*: a coalition of all parties but one learns nothing about the last party's secrets from its view, provided
that all are semi-honest and none colludes with the dealer.

Two parties can replace the dealer by homomorphic encryption: see :mod:`hansa.vertical.linear.he_beaver_triples`.

References:
    [1] Beaver, "Efficient Multiparty Protocols Using Circuit Randomization", CRYPTO 1991.
    [2] Mohassel and Zhang, "SecureML: A System for Scalable Privacy-Preserving Machine Learning", IEEE S&P 2017.
    [3] Dalskov, Escudero and Keller, "Secure Evaluation of Quantized Neural Networks", PETS 2020.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey

_MSB: Final = np.uint64(63)
TRUNCATION_BOUND: Final = 2.0**62
"""Exclusive bound on the magnitude of a value to truncate."""


def expand_seed(seed: bytes, label: str, *shape: int) -> Array:
    """Expand a seed into pseudorandom ``uint64`` values; ``label`` separates domains."""
    size = int(np.prod(shape))
    return np.frombuffer(keystream(subkey(seed, label), 8 * size), "<u8").reshape(shape)


def sum_shares(arrays: Iterable[Array]) -> Array:
    """Sum arrays. For ``uint64`` shares the sum is modulo 2^64, and so reconstructs the secret."""
    first, *others = arrays
    result = first.copy()
    for array in others:
        result += array
    return result


def product_correction(mask: Array, vectors: Sequence[Array], shares: Sequence[Array]) -> Array:
    """Return the dealer's correction w = U sum_i v_i - sum_i s_i for the matrix owner.

    Args:
        mask: U, the mask of the matrix.
        vectors, shares: the v_i and s_i of the other parties.
    """
    return mask @ sum_shares(vectors) - sum_shares(shares)


def multiply_as_owner(
    matrix: Array, mask: Array, x_share: Array, masked_shares: Sequence[Array], correction: Array
) -> Array:
    """Return the matrix owner's share of X x.

    >>> X, x = np.array([[2, 3]], np.uint64), (np.array([5, 1], np.uint64), np.array([6, 1], np.uint64))
    >>> U, v, s = (expand_seed(bytes(32), label, *shape) for label, shape in [("U", (1, 2)), ("v", (2,)), ("s", (1,))])
    >>> one = multiply_as_owner(X, U, x[0], [x[1] - v], product_correction(U, [v], [s]))
    >>> (one + multiply_as_peer(X - U, x[1], s)).tolist()
    [28]

    Args:
        matrix, mask: X and U.
        x_share: the owner's share of x.
        masked_shares: x_i - v_i from each other party.
        correction: w, from the dealer.
    """
    return matrix @ x_share + mask @ sum_shares(masked_shares) + correction


def multiply_as_peer(masked_matrix: Array, x_share: Array, triple_share: Array) -> Array:
    """Return the share of X x of a party that does not own X.

    Args:
        masked_matrix: X - U, from the owner.
        x_share: x_i, this party's share of x.
        triple_share: s_i, its share of the triple.
    """
    return masked_matrix @ x_share + triple_share


class TruncationPair(NamedTuple):
    """One party's shares of r (``mask``), of r >> f (``upper``) and of msb(r) (``top``).

    The field names are PRG labels: renaming one changes the randomness that a seed expands to.
    """

    mask: Array
    upper: Array
    top: Array


def truncation_correction(pairs: Sequence[TruncationPair], bits: int) -> TruncationPair:
    """Return the dealer's correction, which the leader adds to its shares to make the truncation pair consistent."""
    r = sum_shares(pair.mask for pair in pairs)
    upper = sum_shares(pair.upper for pair in pairs)
    top = sum_shares(pair.top for pair in pairs)
    return TruncationPair(mask=np.zeros_like(r), upper=(r >> np.uint64(bits)) - upper, top=(r >> _MSB) - top)


def start_truncation(share: Array, pair: TruncationPair, is_leader: bool) -> Array:
    """Return this party's share of c = x + 2^62 + r, to be opened. Exactly one party is the leader."""
    return _add_offset(share + pair.mask, is_leader)


def finish_truncation(masked_shares: Iterable[Array], bits: int, pair: TruncationPair, is_leader: bool) -> Array:
    """Return this party's share of x / 2^f, rounded stochastically. Requires |x| < 2^62.

    >>> x = np.array([-1000], np.int64).view(np.uint64)
    >>> pairs = [TruncationPair(*(expand_seed(bytes([i] * 32), label, 1) for label in "rut")) for i in (1, 2)]
    >>> pairs[0] = TruncationPair(*(share + delta for share, delta in zip(pairs[0], truncation_correction(pairs, 3))))
    >>> shares = x - np.uint64(7), np.array([7], np.uint64)
    >>> masked = [start_truncation(shares[i], pairs[i], i == 0) for i in (0, 1)]
    >>> sum_shares(finish_truncation(masked, 3, pairs[i], i == 0) for i in (0, 1)).view(np.int64).tolist()
    [-125]

    Args:
        masked_shares: every party's share of c, this party's included.
        bits: f, the number of bits to drop.
        pair, is_leader: as for :func:`start_truncation`.
    """
    c = sum_shares(masked_shares)

    # The masked sum wrapped around 2^64 iff msb(r) = 1 and msb(c) = 0.
    wrapped = pair.top * (np.uint64(1) - (c >> _MSB))
    share: Array = wrapped * np.uint64(2 ** (64 - bits)) - pair.upper
    if is_leader:
        truncated_offset = np.uint64(2 ** (62 - bits))
        share += (c >> np.uint64(bits)) - truncated_offset

    return share


def start_two_party_truncation(share: Array, mask: Array, is_leader: bool) -> Array:
    """Return this party's message in a two-party truncation: the most significant bit of its share, masked."""
    return (_add_offset(share, is_leader) >> _MSB) - mask


def finish_two_party_truncation(
    share: Array, masked_msbs: tuple[Array, Array], bits: int, mask: Array, product: Array, is_leader: bool
) -> Array:
    """Return this party's share of x / 2^f in a two-party truncation, rounded stochastically.

    >>> x = np.array([-1000], np.int64).view(np.uint64)
    >>> masks = [expand_seed(bytes([i] * 32), "mask", 1) for i in (1, 2)]
    >>> products = masks[0] * masks[1] - np.uint64(5), np.array([5], np.uint64)  # shares of the masks' product
    >>> shares = x - np.uint64(7), np.array([7], np.uint64)
    >>> d, e = (start_two_party_truncation(shares[i], masks[i], i == 0) for i in (0, 1))
    >>> y0 = finish_two_party_truncation(shares[0], (d, e), 3, masks[0], products[0], True)
    >>> y1 = finish_two_party_truncation(shares[1], (e, d), 3, masks[1], products[1], False)
    >>> int((y0 + y1).view(np.int64)[0]) in (-125, -124)
    True

    Args:
        share: this party's share of x, where |x| < :data:`TRUNCATION_BOUND`.
        masked_msbs: this party's masked bit, then its peer's.
        bits: f, the number of bits to drop.
        mask, product: this party's half of the Beaver triple: its mask, and its share of the product of both masks.
        is_leader: whether this party is the leader.
    """
    # This party's bit is s = d + mask, and its peer's is t = e + the peer's mask. Multiply them by Beaver's method.
    d, e = masked_msbs
    public_term = d * e if is_leader else np.uint64(0)
    st = product + mask * e + public_term
    carry = d + mask - st  # a share of the carry s + t - s t

    shifted = _add_offset(share, is_leader)
    result: Array = (shifted >> np.uint64(bits)) - carry * np.uint64(2 ** (64 - bits))
    if is_leader:  # Both shares are rounded down, which loses 1 on average: add it back, and remove the offset.
        result += np.uint64(2**64 + 1 - 2 ** (62 - bits))

    return result


def _add_offset(share: Array, is_leader: bool) -> Array:
    """Return a share of x + 2^62, which is non-negative. Only the leader adds the offset."""
    offset = 2**62 if is_leader else 0
    return share + np.uint64(offset)
