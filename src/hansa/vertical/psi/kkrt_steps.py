"""The local computations of :mod:`~hansa.vertical.psi.kkrt`. Each function is pure and performs one step."""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.ot import base_ot, cuckoo_hashing, kkrt_oprf
from hansa.crypto.primitives.prg import keystream
from hansa.errors import MalformedMessage
from hansa.vertical.psi.ids import hash_with_salt

BATCH: Final = 1 << 14
"""Cuckoo bins per OPRF message, which is then 1 MiB; also the host's ids per message."""
_CHUNK: Final = 1 << 16
"""Ids hashed at a time; their hashes take eight times the memory of the bin indices that are kept."""

TRANSFERS: Final = kkrt_oprf.BASE_OTS
OUTPUT_BYTES: Final = kkrt_oprf.OUTPUT_BYTES
table_size = cuckoo_hashing.table_size
offer = base_ot.make_offer
both_keys = base_ot.derive_key_pairs


def derive_choice_bits(secret: bytes) -> Array:
    """Return the host's secret choice bits s, bool of shape (512,)."""
    bits = np.unpackbits(np.frombuffer(keystream(secret, kkrt_oprf.CODE_BYTES), np.uint8), bitorder="little")
    return bits.astype(bool)


def choose(secret: bytes, choice_bits: Array, offer_point: bytes, salt: bytes) -> Array:
    """Return the host's points and keys in the base OTs, uint8 of shape (2, 512, 32)."""
    return np.stack(base_ot.choose(secret, choice_bits, offer_point, salt))


def build_cuckoo_table(ids: Array, salt: bytes) -> Array:
    """Return the guest's cuckoo table: the index of the id in each bin, int32, or -1 for an empty bin.

    Args:
        ids: the id digests, uint8 of shape (n, 16).
        salt: the run's salt.
    """
    size = table_size(len(ids))
    return cuckoo_hashing.build_table(_candidate_bins(ids, salt, size), size)


def query_oprf(pairs: Array, part: int, bins: Array, ids: Array, salt: bytes) -> tuple[Array, Array]:
    """Return the guest's OPRF message for a batch of bins, and the OPRF outputs of the ids in them, in bin order.

    Args:
        pairs: both keys of each base OT.
        part: the batch number.
        bins: this batch of the cuckoo table.
        ids: the digests of the ids in these bins, in bin order.
        salt: the run's salt.
    """
    codes = np.zeros((len(bins), kkrt_oprf.CODE_BYTES), np.uint8)
    codes[bins >= 0] = hash_with_salt(ids, salt)
    matrix, rows = kkrt_oprf.extend_as_receiver(pairs, part, kkrt_oprf.transpose_bits(codes))
    occupied = np.flatnonzero(bins >= 0)
    return matrix, kkrt_oprf.hash_rows(occupied + part * BATCH, rows[occupied])


def hash_to_sorted_bins(ids: Array, salt: bytes, size: int) -> Array:
    """Hash each of the host's ids to its three candidate bins.

    Returns: int32 of shape (2, 3 n): the bins, ascending, and for each the slot 3 i + j of id i under hash function j.
    """
    packed = _candidate_bins(ids, salt, size).ravel().astype(np.int64)
    packed <<= 32
    packed += np.arange(len(packed))
    packed.sort()  # sorting packed (bin, slot) pairs is many times faster than argsort and two gathers
    pairs = np.empty((2, len(packed)), np.int32)
    pairs[0] = packed >> 32
    pairs[1] = packed & 0xFFFFFFFF

    return pairs


def evaluate_oprf(
    keys: Array, choice_bits: Array, part: int, matrix: Array, bins: Array, ids: Array, salt: bytes
) -> Array:
    """Evaluate the OPRFs of a batch of bins on the host's ids; return uint8 of shape (n, 12).

    Args:
        keys: the host's base OT keys.
        choice_bits: its choice bits s.
        part, matrix: the guest's OPRF message.
        bins: the bin of each evaluation.
        ids: the id digest of each evaluation, uint8 of shape (n, 16).
        salt: the run's salt.
    """
    # F_j(y) = H(j, q_j xor (C(y) and s)), with q_j the extension matrix's row for bin j and C the pseudorandom code.
    rows = kkrt_oprf.extend_as_sender(keys, choice_bits, part, matrix)[bins - part * BATCH]
    masked_codes = hash_with_salt(ids, salt) & np.packbits(choice_bits, bitorder="little")
    return kkrt_oprf.hash_rows(bins, rows ^ masked_codes)


def check_unique(rows: Array) -> None:
    """Check that none of the guest's ids matched twice.

    Raises:
        MalformedMessage: the host sent a duplicate OPRF output.
    """
    if len(np.unique(rows)) < len(rows):
        raise MalformedMessage("duplicate id in the host's OPRF outputs")


def _candidate_bins(ids: Array, salt: bytes, size: int) -> Array:
    bins = np.zeros((len(ids), 3), np.int32)
    for start in range(0, len(ids), _CHUNK):
        chunk = slice(start, start + _CHUNK)
        bins[chunk] = cuckoo_hashing.candidate_slots(hash_with_salt(ids[chunk], salt + b"places"), size)
    return bins
