"""Puncturable PRFs from GGM trees, distributed by IKNP OT extension.

The sender learns every leaf of a tree, and the receiver every leaf except one at an index of its choice. The sender
draws the root and expands each node into two children with AES under public keys [1, 4]. For each level it XORs all left
children, and all right children. By oblivious transfer [3] the receiver takes the XOR of the side that its path does
not take. With the nodes that it can already expand, this yields the sibling of its path node [2]::

                     o                    * is the punctured leaf; each OT reveals one sibling +
                 /       \\
               +           o
             /   \\       /   \\
            a     b     *     +

The leaves are long-term keys. :class:`MaskPRF` derives fresh masks from them, so one setup serves many uses.

Under one public AES key, a guess at a hidden node can be tested against all trees at once, so N trees would lose
log2(N) bits of security. XORing a tweak into the input does not prevent that; separate keys do [5]. Every AES key is
therefore derived from the sender's random salt, the purpose, the level or use, and the block of rows. A block has at
most 1,024 trees or OTs (or one row, if that has more), which leaves 128 - 10 = 118 bits however many rows and runs
there are. A key per tree would cost more than the tree.

*Guarantees*: both parties must be semi-honest. The sender learns nothing about the punctured indices. The masks at
those indices are pseudorandom to the receiver, with AES modelled as an ideal cipher.

References:
    [1] Goldreich, Goldwasser and Micali, "How to construct random functions", J. ACM 33(4), 1986.
    [2] Schoppmann, Gascón, Reichert and Raykova, "Distributed Vector-OLE: Improved Constructions and Implementation",
        CCS 2019.
    [3] Ishai, Kilian, Nissim and Petrank, "Extending Oblivious Transfers Efficiently", CRYPTO 2003.
    [4] Guo, Katz, Wang and Yu, "Efficient and Secure Multiparty Computation from Fixed-Key Block Ciphers",
        IEEE S&P 2020.
    [5] Guo, Katz, Wang, Weng and Yu, "Better Concrete Security for Half-Gates Garbling (in the Multi-Instance
        Setting)", CRYPTO 2020.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from typing import Final, NamedTuple, final

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes

from hansa.core.tensor import Array
from hansa.crypto.ot import kkrt_oprf
from hansa.crypto.primitives.prg import keystream

BASE_OTS: Final = 128
"""The number of base OTs from which all others are extended."""
_WORDS: Final = 2
"""The 64-bit words in a tree node, and in a mask."""
_CHUNK_NODES: Final = 1 << 16
"""The number of nodes processed at a time, chosen to fit the CPU cache. Both parties' AES keys depend on it."""
_INSTANCES_PER_KEY: Final = 1 << 10
"""The maximum number of trees or OTs that share an AES key."""


class _Group(NamedTuple):
    """The trees of one depth, which are expanded together.

    Attributes:
        depth: the number of levels below the root.
        columns: the columns whose trees have this depth.
        levels: their slice of a row's levels, ordered by level and then by column.
    """

    depth: int
    columns: Array
    levels: slice


@final
@dataclass(frozen=True)
class GGMForest:
    """The layout of one GGM tree per row and column. Each tree is only as deep as its column's domain needs.

    Args:
        places: the domain size (number of leaves) of each column.
    """

    places: tuple[int, ...]

    @cached_property
    def _groups(self) -> Sequence[_Group]:
        depths = np.array([max(1, (count - 1).bit_length()) for count in self.places])
        groups = list[_Group]()
        levels = 0
        for depth in np.unique(depths).tolist():
            columns = np.flatnonzero(depths == depth)
            groups.append(_Group(depth, columns, slice(levels, levels + len(columns) * depth)))
            levels += len(columns) * depth

        return groups

    @cached_property
    def _offsets(self) -> Array:
        """The index of each column's first leaf."""
        return np.cumsum([0, *self.places[:-1]])

    @property
    def leaves(self) -> int:
        """The number of leaves per row, over all columns."""
        return sum(self.places)

    @property
    def levels(self) -> int:
        """The number of levels per row, over all columns: one OT each."""
        return int(self._groups[-1].levels.stop)

    def expand(self, secret: bytes, rows: int, salt: bytes) -> tuple[Array, Array]:
        """Expand the sender's trees; return the leaves, and the XORs of the left and right children per level.

        Args:
            secret: a 32-byte seed, used for nothing else.
            rows: the number of rows.
            salt: public random bytes that separate the AES keys of this setup from all others.

        Returns: uint64 of shapes (rows, leaves, 2) and (rows, levels, 2, 2).
        """
        root_bytes = keystream(secret, 16 * rows * len(self.places))
        roots = np.frombuffer(root_bytes, np.uint64).reshape(rows, -1, _WORDS)
        leaves = np.empty((rows, self.leaves, _WORDS), np.uint64)
        sums = np.empty((rows, self.levels, 2, _WORDS), np.uint64)
        for group in self._groups:
            trees = len(group.columns)
            group_sums = sums[:, group.levels].reshape(rows, group.depth, trees, 2, _WORDS)
            for chunk in key_blocks(rows, trees, width=trees << group.depth):
                nodes = roots[None, chunk, group.columns]
                for level in range(group.depth):
                    nodes = _expand_level(_child_ciphers(salt, group.depth, chunk.start, level), nodes)
                    group_sums[chunk, level] = np.moveaxis(_xor_by_side(nodes), 0, 2)
                self._store_leaves(group, nodes, leaves[chunk])

        return leaves, sums

    def expand_punctured(self, sums: Array, indices: Array, salt: bytes) -> Array:
        """Reconstruct the receiver's leaves: the sender's, with zeros at the punctured indices.

        >>> trees, index = GGMForest((4,)), np.array([[2]])
        >>> leaves, sums = trees.expand(bytes(32), rows=1, salt=b"salt")
        >>> chosen = np.take_along_axis(sums, trees.choice_bits(index)[:, :, None, None].astype(int), axis=2)[:, :, 0]
        >>> (trees.expand_punctured(chosen, index, b"salt") == leaves).all(axis=2).tolist()
        [[True, True, False, True]]

        Args:
            sums: per level, the XOR selected by :meth:`choice_bits`; uint64 of shape (rows, levels, 2).
            indices: the punctured indices, shape (rows, columns).
            salt: as in :meth:`expand`.
        """
        rows = len(sums)
        leaves = np.empty((rows, self.leaves, _WORDS), np.uint64)
        for group in self._groups:
            group_sums = sums[:, group.levels].reshape(rows, group.depth, -1, _WORDS)
            for chunk in key_blocks(rows, len(group.columns), len(group.columns) << group.depth):
                punctures = indices[chunk][:, group.columns].astype(np.intp)
                nodes = _expand_punctured(group_sums[chunk], punctures, salt, chunk.start)
                self._store_leaves(group, nodes, leaves[chunk])

        return leaves

    def _store_leaves(self, group: _Group, nodes: Array, leaves: Array) -> None:
        """Copy a group's last level into ``leaves``, dropping the nodes beyond each column's domain."""
        target = as_blocks(leaves)
        source = as_blocks(nodes)
        for position, column in enumerate(group.columns.tolist()):
            first = self._offsets[column]
            count = self.places[column]
            target[:, first : first + count] = source[:count, :, position].T

    def choice_bits(self, indices: Array) -> Array:
        """Return the receiver's OT choice bits, 1 for the right children; uint8 of shape (rows, levels)."""
        choices = np.empty((len(indices), self.levels), np.uint8)
        for group in self._groups:
            levels = np.arange(group.depth, dtype=indices.dtype)[:, None]
            path_bits = (indices[:, None, group.columns] >> levels) & 1

            # At each level the receiver asks for the side that its path does not take.
            choices[:, group.levels] = (path_bits ^ 1).reshape(len(indices), -1)

        return choices

    def leaf_indices(self, indices: Array) -> Array:
        """Convert indices within each column to indices into a row's leaves, shape (rows, columns)."""
        return self._offsets + indices

    def sum_per_column(self, masks: Array) -> Array:
        """Sum the masks over each column's leaves modulo 2^64; uint64 of shape (rows, columns, 2).

        Args:
            masks: one mask per leaf, uint64 of shape (rows, leaves, 2).
        """
        return np.add.reduceat(masks, self._offsets, axis=1)


def as_blocks(nodes: Array) -> Array:
    """View each pair of words as one 128-bit item, which NumPy moves ten times faster. Does not copy."""
    return nodes.view(np.complex128)[..., 0]


def _expand_punctured(sums: Array, indices: Array, salt: bytes, first_row: int) -> Array:
    """Return the last level of the receiver's trees of one depth, uint64 of shape (2^depth, rows, columns, 2)."""
    rows, depth, columns, _ = sums.shape
    row = np.arange(rows)[:, None]
    column = np.arange(columns)
    nodes = np.zeros((1, rows, columns, _WORDS), np.uint64)
    for level in range(depth):
        nodes = _expand_level(_child_ciphers(salt, depth, first_row, level), nodes)
        blocks = as_blocks(nodes)

        # Bit i of a node's index is the side that it takes at level i, so siblings differ in the bit of this level.
        path = indices % (2 << level)
        sibling = path ^ (1 << level)

        # Both children of the punctured node are unknown, so they must not enter the XOR of their side.
        blocks[path, row, column] = 0
        blocks[sibling, row, column] = 0

        # The sibling is the sender's XOR of that side, without the nodes that the receiver could expand.
        sibling_side = sibling >> level
        known_xor = as_blocks(_xor_by_side(nodes))[sibling_side, row, column]
        blocks[sibling, row, column] = as_blocks(known_xor[..., None].view(np.uint64) ^ sums[:, level])

    return nodes


def request_sums(pairs: Array, choice_bits: Array, salt: bytes, *, use: int = 0) -> tuple[Array, Array]:
    """Return the receiver's IKNP message, and its key for each extended OT, uint64 of shape (transfers, 2).

    Args:
        pairs: both keys of each base OT, in which the roles were reversed; uint8 of shape (128, 2, 32).
        choice_bits: the bits from :meth:`GGMForest.choice_bits`.
        salt: as in :meth:`GGMForest.expand`.
        use: a counter that differs between extensions of the same base OTs.
    """
    codes = np.packbits(choice_bits, bitorder="little")  # IKNP is KKRT with the repetition code
    u, rows = kkrt_oprf.extend_as_receiver(pairs, use, np.broadcast_to(codes, (BASE_OTS, len(codes))))
    return u, _hash_rows(rows, salt)[: choice_bits.size]


def encrypt_sums(chosen: Array, choices: Array, u: Array, sums: Array, salt: bytes) -> Array:
    """Return the sender's level XORs, each encrypted under the OT key for its side.

    Args:
        chosen: the key that it received in each base OT, uint8 of shape (128, 32).
        choices: its choice bits in the base OTs, bool of shape (128,).
        u: the receiver's IKNP message.
        sums, salt: the level XORs from :meth:`GGMForest.expand`, and its salt.
    """
    n_transfers = sums.size // (2 * _WORDS)
    keys = derive_transfer_keys(chosen, choices, u, salt)[:n_transfers]
    return sums ^ keys.reshape(sums.shape)


def derive_transfer_keys(chosen: Array, choices: Array, u: Array, salt: bytes, *, use: int = 0) -> Array:
    """Return both of the sender's keys for each extended OT, uint64 of shape (transfers rounded up to 8, 2, 2).

    The arguments are those of :func:`encrypt_sums` and :func:`request_sums`.
    """
    rows = kkrt_oprf.extend_as_sender(chosen, choices, use, u)
    secret_bits = np.packbits(choices, bitorder="little")

    # The keys of OT j are H(j, Q[j]) for the choice 0 and H(j, Q[j] ^ s) for the choice 1.
    return np.stack([_hash_rows(rows, salt), _hash_rows(rows ^ secret_bits, salt)], axis=1)


def decrypt_sums(ciphertexts: Array, choice_bits: Array, keys: Array) -> Array:
    """Decrypt the level XORs that the receiver chose, uint64 of shape (rows, levels, 2)."""
    chosen = np.take_along_axis(ciphertexts, choice_bits[:, :, None, None].astype(np.intp), axis=2)[:, :, 0]
    return chosen ^ keys.reshape(chosen.shape)


@final
class MaskPRF:
    """Derives fresh masks from the leaves of one of the :func:`key_blocks`, for a single use.

    Args:
        salt: as in :meth:`GGMForest.expand`.
        use: a counter that identifies the use.
        first_row: where the block starts.
    """

    def __init__(self, salt: bytes, use: int, first_row: int) -> None:
        self._cipher = _tweaked_aes(b"use", use, salt, first_row)

    def derive(self, leaves: Array, out: Array | None = None) -> Array:
        """Return the mask of each leaf, uint64 in the shape of ``leaves``.

        Args:
            leaves: the leaves of some rows. Punctured (zero) leaves yield a meaningless mask.
            out: an optional output buffer, at least one row longer than ``leaves``.
        """
        return _mmo_hash(self._cipher, leaves, out)


def row_chunks(rows: int, width: int) -> Iterator[slice]:
    """Yield slices of rows, each row of ``width`` nodes, that fit the CPU cache."""
    step = max(1, _CHUNK_NODES // width)
    return (slice(start, start + step) for start in range(0, rows, step))


def key_blocks(rows: int, trees: int, width: int) -> Iterator[slice]:
    """Yield the slices of rows that share AES keys; each row has ``trees`` trees and ``width`` nodes."""
    step = max(1, min(_INSTANCES_PER_KEY // trees, _CHUNK_NODES // width))
    return (slice(start, start + step) for start in range(0, rows, step))


def _hash_rows(rows: Array, salt: bytes) -> Array:
    """Return the tweakable correlation-robust hash pi(pi(x) ^ i) ^ pi(x) of each row x_i, uint64 of shape (n, 2)."""
    blocks = np.ascontiguousarray(rows).view(np.uint64)
    digests = np.zeros_like(blocks)
    digests[:, 0] = np.arange(len(rows), dtype=np.uint64)

    for chunk in key_blocks(len(rows), trees=1, width=1):
        cipher = _tweaked_aes(b"transfer", 0, salt, chunk.start)
        permuted = _permute(cipher, blocks[chunk])
        digests[chunk] = _permute(cipher, permuted ^ digests[chunk]) ^ permuted

    return digests


def _expand_level(ciphers: Sequence[CipherContext], nodes: Array) -> Array:
    """Return all left children, then all right ones, so a node's index spells its path from the lowest bit up."""
    count = len(nodes)
    children = np.empty((2 * count + 1, *nodes.shape[1:]), np.uint64)  # The spare row is for _permute.
    for side, cipher in enumerate(ciphers):
        _mmo_hash(cipher, nodes, children[side * count :])
    return children[:-1]


def _xor_by_side(nodes: Array) -> Array:
    """Return the XOR of a level's left children, and the XOR of its right children."""
    return np.bitwise_xor.reduce(nodes.reshape(2, -1, *nodes.shape[1:]), axis=1)


def _child_ciphers(salt: bytes, depth: int, first_row: int, level: int) -> Sequence[CipherContext]:
    """Return the ciphers that derive the left and the right children at one level of a block's trees of one depth."""
    return [_tweaked_aes(b"child", side, salt, depth, first_row, level) for side in (0, 1)]


def _mmo_hash(cipher: CipherContext, blocks: Array, out: Array | None = None) -> Array:
    """Return the Matyas-Meyer-Oseas hash pi(x) ^ x of each block x, where pi is AES under a public key."""
    digests = _permute(cipher, blocks, out)
    digests ^= blocks
    return digests


def _permute(cipher: CipherContext, blocks: Array, out: Array | None = None) -> Array:
    """Return pi(x) for each 128-bit block x. ``out`` must be at least one row longer than ``blocks``."""
    if out is None:
        out = np.empty((len(blocks) + 1, *blocks.shape[1:]), np.uint64)

    # update_into requires a buffer one block longer than its output.
    source = np.ascontiguousarray(blocks).reshape(-1).view(np.uint8)
    target = out.reshape(-1).view(np.uint8)
    cipher.update_into(source.data, target.data)
    return out[: len(blocks)]


def _tweaked_aes(purpose: bytes, number: int, salt: bytes, *position: int) -> CipherContext:
    """Return AES-ECB under a public key that is specific to all arguments."""
    tweak = b"".join(index.to_bytes(8, "little") for index in (number, *position))
    key = blake2b(purpose + tweak, digest_size=16, key=salt, person=b"hansa.punctured").digest()
    return Cipher(algorithms.AES(key), modes.ECB()).encryptor()  # noqa: S305 - a public permutation, not an encryption
