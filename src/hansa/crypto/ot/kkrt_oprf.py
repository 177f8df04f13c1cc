"""KKRT batched oblivious PRF, from OT extension with a pseudorandom code.

There is one PRF F(j, .) per slot j. The sender can evaluate each on any input. The receiver learns F(j, x_j) for a
single input x_j per slot, which the sender does not see. Any number of slots costs 512 base OTs, in which the roles are
reversed, and hashing::

    receiver             T, T' = PRG expansions of the first and the second key of each base OT, one column per OT
    receiver -> sender   U = T ^ T' ^ C,  where row j of C is the codeword code(x_j)
    sender               Q = PRG expansions of the keys chosen with bits s, XOR the columns of U where s is 1,
                         so Q[j] = T[j] ^ (s & C[j])
    PRF                  F(j, x) = H(j, Q[j] ^ (s & code(x))),  hence F(j, x_j) = H(j, T[j])

*Guarantees*: both parties must be semi-honest. U is pseudorandom to the sender. F(j, x) for x != x_j is pseudorandom to
the receiver, with BLAKE2b modelled as a random oracle: the argument of H differs from T[j] by the secret bits s
wherever the two codewords differ. Their Hamming distance is at least 128, except with probability below 2^-90 per pair
of inputs.

Reference: Kolesnikov, Kumaresan, Rosulek and Trieu, "Efficient batched oblivious PRF with applications to private set
intersection", CCS 2016.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey

BASE_OTS: Final = 512
"""The number of base OTs, which is also the codeword length in bits."""
CODE_BYTES: Final = BASE_OTS // 8
"""The codeword length in bytes."""
OUTPUT_BYTES: Final = 12
"""The PRF output length in bytes: sets of 10 and 30 million outputs collide with probability 2^-48."""


def extend_as_receiver(pairs: Array, chunk: int, codes: Array) -> tuple[Array, Array]:
    """Return the receiver's message U for one chunk of n slots, and its secret rows T.

    Args:
        pairs: both keys of each base OT, uint8 of shape (512, 2, 32).
        chunk: the index of the chunk; each chunk expands the keys under its own label.
        codes: C, bit-transposed by :func:`transpose_bits`, with zeros for empty slots; uint8 of shape (512, n / 8).

    Returns: uint8 of shapes (512, n / 8) and (n, 64).
    """
    column_bytes = codes.shape[1]
    t0 = _expand_columns(pairs[:, 0], chunk, column_bytes)
    t1 = _expand_columns(pairs[:, 1], chunk, column_bytes)
    return t0 ^ t1 ^ codes, transpose_bits(t0)


def extend_as_sender(chosen: Array, choices: Array, chunk: int, u: Array) -> Array:
    """Return the sender's rows Q for one chunk of n slots, uint8 of shape (n, 64).

    Args:
        chosen: the key that it received in each base OT, uint8 of shape (512, 32).
        choices: s, its choice bits, bool of shape (512,).
        chunk, u: the index of the chunk, and the receiver's message U.
    """
    expanded = _expand_columns(chosen, chunk, u.shape[1])
    corrections = np.where(choices[:, None], u, np.uint8(0))
    return transpose_bits(expanded ^ corrections)


def hash_rows(slots: Array, rows: Array) -> Array:
    """Return the PRF outputs H(j, row), uint8 of shape (n, 12).

    Args:
        slots: j, the slot of each row, counted across all chunks; integers of shape (n,).
        rows: T[j] for the receiver, or Q[j] ^ (s & code(x)) for the sender.
    """
    slot_bytes = slots.astype("<i8")[:, None].view(np.uint8)
    raw = np.hstack([slot_bytes, rows]).tobytes()
    width = 8 + CODE_BYTES
    digests = [
        blake2b(raw[start : start + width], digest_size=OUTPUT_BYTES).digest() for start in range(0, len(raw), width)
    ]
    return np.frombuffer(b"".join(digests), np.uint8).reshape(-1, OUTPUT_BYTES)


def transpose_bits(bits: Array) -> Array:
    """Transpose a bit matrix that is packed eight bits per byte, least significant first.

    >>> transpose_bits(np.array([[1], [1], [0], [0], [0], [0], [0], [2]], np.uint8)).ravel().tolist()
    [3, 128, 0, 0, 0, 0, 0, 0]
    """
    rows = bits.shape[0] // 8
    columns = bits.shape[1]

    # Each word holds one block of 8 x 8 bits. Always copy: with a single column, this layout would alias the argument.
    blocks = np.array(bits.reshape(rows, 8, columns).transpose(2, 0, 1), order="C").view("<u8")
    for shift, mask in _SWAPS:
        delta = (blocks ^ (blocks >> shift)) & mask
        blocks ^= delta ^ (delta << shift)

    transposed = blocks.view(np.uint8).reshape(columns, rows, 8).transpose(0, 2, 1)
    return np.ascontiguousarray(transposed).reshape(-1, rows)


_SWAPS: Final = [
    (np.uint64(7), np.uint64(0x00AA00AA00AA00AA)),
    (np.uint64(14), np.uint64(0x0000CCCC0000CCCC)),
    (np.uint64(28), np.uint64(0x00000000F0F0F0F0)),
]
"""The (shift, mask) delta swaps that transpose an 8 x 8 bit block in one word: 1 x 1, 2 x 2, then 4 x 4 blocks."""


def _expand_columns(keys: Iterable[Array], chunk: int, size: int) -> Array:
    """Expand each base OT key into a column of ``size`` pseudorandom bytes, fresh for this chunk."""
    streams = b"".join(keystream(subkey(key.tobytes(), "part", chunk), size) for key in keys)
    return np.frombuffer(streams, np.uint8).reshape(-1, size)
