"""Two-party generation of Beaver matrix triples with additively homomorphic encryption, without a dealer.

Multiplying on shares needs a matrix U at party A, a random vector v at party B, and additive shares of U v
modulo 2^64. Under B's key:

    B -> A   Enc(v)
    A -> B   Enc(U v + r), rerandomized because B knows the randomness of Enc(v)
    shares   -r at A, U v + r at B

The mask r is statistical, so B learns nothing about U. In the paper U is random, and A sends X - U for its features X. Here
U is X itself, whose entries are a quarter as long, so that the products take a quarter of the time. U is reused for several epochs, whose vectors v are packed into the slots of one plaintext.
The products for two-party truncation are generated in the same way, one per ciphertext.

Reference: Mohassel and Zhang, "SecureML: A System for Scalable Privacy-Preserving Machine Learning", IEEE S&P 2017
(the offline phase based on linearly homomorphic encryption).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.he.additive import OUT_OF_RANGE, Level, PublicKey
from hansa.crypto.he.schemes import Scheme, public_key, secret_key
from hansa.crypto.mpc.beaver import expand_seed, finish_two_party_truncation, start_two_party_truncation
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import MessageError
from hansa.vertical.linear.mpc_epoch import EpochParams, EpochRandomness

_SLOT_BYTES: Final = 27
"""Bytes per packing slot: a sum of up to 2^20 products of 64-bit integers, plus a mask that is 64 bits longer."""


class TripleCiphertexts(NamedTuple):
    """The ciphertexts of a request or response: for the weight products, the residual products and the truncations.

    The field names are PRG labels: renaming one changes the randomness that a seed expands to.
    """

    weights: Array
    residuals: Array
    cuts: Array


@final
@dataclass(frozen=True, eq=False)
class TwoPartyTruncation:
    """One party's correlated randomness for an epoch's two-party truncations, shape (batches, all features)."""

    masks: Array
    products: Array
    bits: int
    is_leader: bool

    def start(self, batch: int, share: Array) -> Array:
        """Return the masked value that this party sends to truncate ``share``."""
        return start_two_party_truncation(share, self.masks[batch], self.is_leader)

    def finish(self, batch: int, share: Array, sent: Sequence[Array]) -> Array:
        """Return this party's share of the truncated value."""
        local, remote = sent
        return finish_two_party_truncation(
            share,
            masked_msbs=(local, remote),
            bits=self.bits,
            mask=self.masks[batch],
            product=self.products[batch],
            is_leader=self.is_leader,
        )


@final
@dataclass(frozen=True, eq=False)
class TripleGenerator:
    """One party's side of triple generation for several epochs.

    Args:
        descents: the epochs, which differ only in their index; at most :meth:`epochs_per_plaintext`.
        name: this party.
        secret: a 32-byte seed that is used for no other epochs.
        key: the 32-byte seed of this party's key pair, shared by all epochs.
        scheme, level: the scheme and security level of both keys. Only a key's owner sees what it decrypts.
        matrix: this party's features in fixed point, int64 of shape (rows, features).
        factors: two matrices whose product that is; see :mod:`hansa.vertical.linear.mpc_features`.
    """

    descents: tuple[EpochParams, ...]
    name: str
    secret: bytes
    key: bytes
    scheme: Scheme
    level: Level
    matrix: Array
    factors: tuple[Array, Array] | None = None

    @staticmethod
    def epochs_per_plaintext(scheme: Scheme, level: Level) -> int:
        """Return the number of packing slots in a plaintext, one per epoch."""
        return secret_key(scheme, bytes(32), level).public.plaintext_bits // (8 * _SLOT_BYTES)

    @property
    def _layout(self) -> EpochParams:
        """The batches and the parties' numbers of columns, which all epochs share."""
        return self.descents[0]

    @property
    def _other(self) -> str:
        (other,) = self._layout.columns.keys() - {self.name}
        return other

    @property
    def _is_leader(self) -> bool:
        return self.name == next(iter(self._layout.columns))

    def _expand(self, label: str, *shape: int) -> Array:
        """Expand the seed into the random array for ``label``, with a leading epoch axis."""
        return expand_seed(self.secret, label, len(self.descents), *shape)

    @property
    def _input_masks(self) -> TripleCiphertexts:
        """This party's masks for its weight shares, its residual shares and the MSBs of its step shares."""
        layout = self._layout
        batches = len(layout.ends)
        columns = layout.columns

        return TripleCiphertexts(
            weights=self._expand("weights", batches, columns[self._other]),
            residuals=self._expand("residuals", layout.ends[-1]),
            cuts=self._expand("cuts", batches, sum(columns.values())),
        )

    def request(self) -> tuple[list[bytes], TripleCiphertexts]:
        """Return the public key and the encrypted masks, to be sent to the other party."""
        key = secret_key(self.scheme, self.key, self.level)
        masks = self._input_masks
        epochs = len(self.descents)

        def encrypt(label: str, plaintexts: list[int]) -> Array:
            return key.encrypt(plaintexts, subkey(self.secret, f"coins/{label}"))

        # One product serves both parties in a truncation, so the leader requests none.
        truncation_masks = [] if self._is_leader else masks.cuts.ravel().tolist()
        ciphertexts = TripleCiphertexts(
            weights=encrypt("weights", _pack(masks.weights.reshape(epochs, -1))),
            residuals=encrypt("residuals", _pack(masks.residuals.reshape(epochs, -1))),
            cuts=encrypt("cuts", truncation_masks),
        )
        return list(key.public.numbers), ciphertexts

    def respond(self, key: Sequence[bytes], vectors: TripleCiphertexts) -> TripleCiphertexts:
        """Multiply the other party's encrypted vectors by this party's matrix, and mask the products.

        Raises:
            MessageError: the vectors have the wrong lengths.
        """
        layout = self._layout
        public = public_key(self.scheme, tuple(key), self.level)
        batches = len(layout.ends)
        n_local = layout.columns[self.name]
        n_truncations = self._input_masks.cuts.size if self._is_leader else 0
        lengths = [len(vector) for vector in vectors]
        if lengths != [batches * n_local, layout.ends[-1], n_truncations]:
            raise MessageError(f"triple request length mismatch: '{self._other}' sent {lengths} ciphertexts")

        scores = []
        gradients = []
        for weights, rows in zip(np.split(vectors.weights, batches), layout.batches, strict=True):
            residuals = vectors.residuals[rows]
            if self.factors is None:
                scores.append(public.products(self.matrix[rows], weights))
                gradients.append(public.products(self.matrix[rows].T, residuals))
            else:
                left, right = self.factors
                scores.append(public.products(left[rows], public.products(right, weights)))
                gradients.append(public.products(right.T, public.products(left[rows].T, residuals)))

        msb_products = vectors.cuts
        if n_truncations:
            msb_products = public.scale(vectors.cuts, self._input_masks.cuts.ravel().tolist())

        epochs = len(self.descents)
        return TripleCiphertexts(
            weights=self._mask_products(public, "weights", np.concatenate(scores), epochs),
            residuals=self._mask_products(public, "residuals", np.concatenate(gradients), epochs),
            cuts=self._mask_products(public, "cuts", msb_products, slots=1),
        )

    def _mask_products(self, public: PublicKey, label: str, products: Array, slots: int) -> Array:
        """Add a mask r to each slot of the encrypted products, and rerandomize them."""
        masks = _pack_slots(self._masks(label, len(products), slots))
        masked = public.add(products, public.encrypt(masks, subkey(self.secret, f"answer/{label}")))
        return public.hide(masked, subkey(self.secret, f"hidden/{label}"))

    def numbers(self, response: TripleCiphertexts) -> list[EpochRandomness]:
        """Decrypt the other party's response and return this party's correlated randomness for each epoch.

        Raises:
            MessageError: the response is malformed.
        """
        layout = self._layout
        epochs = len(self.descents)
        rows = layout.ends[-1]
        batches = len(layout.ends)
        columns = layout.columns
        n_local = columns[self.name]
        n_remote = columns[self._other]
        masks = self._input_masks

        scores = self._decrypt(response.weights, rows, epochs)
        gradients = self._decrypt(response.residuals, batches * n_remote, epochs).reshape(epochs, batches, n_remote)

        # The party that masked a product with r holds the share -r.
        own_scores = -self._masks_mod_2_64("weights", rows, epochs)
        own_gradients = -self._masks_mod_2_64("residuals", batches * n_local, epochs)

        if self._is_leader:
            msb_products = -self._masks_mod_2_64("cuts", masks.cuts.size, slots=1)
        else:
            msb_products = self._decrypt(response.cuts, masks.cuts.size, slots=1)

        msb_products = msb_products.reshape(masks.cuts.shape)
        return [
            EpochRandomness(
                matrix=self.matrix.view(np.uint64),
                residuals=masks.residuals[i],
                weights={self._other: masks.weights[i]},
                scores={self._other: scores[i]},
                gradients={self._other: gradients[i]},
                own_scores=own_scores[i],
                own_gradients=own_gradients[i].reshape(batches, n_local),
                cuts=TwoPartyTruncation(masks.cuts[i], msb_products[i], epoch.bits, self._is_leader),
            )
            for i, epoch in enumerate(self.descents)
        ]

    def _masks(self, label: str, count: int, slots: int) -> Array:
        """Return the statistical masks r as bytes, shape (count, slots, :data:`_SLOT_BYTES`), with the MSB cleared."""
        stream = keystream(subkey(self.secret, f"masks/{label}"), count * slots * _SLOT_BYTES)
        masks = np.frombuffer(stream, np.uint8).reshape(count, slots, _SLOT_BYTES).copy()
        masks[..., -1] &= 0x7F
        return masks

    def _masks_mod_2_64(self, label: str, count: int, slots: int) -> Array:
        return _reduce_slots(self._masks(label, count, slots))

    def _decrypt(self, ciphertexts: Array, count: int, slots: int) -> Array:
        """Decrypt and unpack the products modulo 2^64, shape (slots, count)."""
        if len(ciphertexts) != count:
            raise MessageError(
                f"triple response length mismatch: expected {count} products from '{self._other}', got {len(ciphertexts)}"
            )

        size = slots * _SLOT_BYTES
        key = secret_key(self.scheme, self.key, self.level)
        plaintexts = key.decrypt(ciphertexts, 8 * size + 1)
        if min(plaintexts, default=0) < 0:
            raise MessageError(OUT_OF_RANGE)

        data = b"".join([int(number).to_bytes(size, "little") for number in plaintexts])
        return _reduce_slots(np.frombuffer(data, np.uint8).reshape(count, slots, _SLOT_BYTES))


def _pack(vectors: Array) -> list[int]:
    """Pack each column of a ``uint64`` array of shape (epochs, n) into one plaintext."""
    slots = np.zeros((vectors.shape[1], len(vectors), _SLOT_BYTES), np.uint8)
    slots[..., :8] = np.ascontiguousarray(vectors.T)[..., None].view(np.uint8)
    return _pack_slots(slots)


def _pack_slots(slots: Array) -> list[int]:
    return [int.from_bytes(row.tobytes(), "little") for row in slots]


def _reduce_slots(slots: Array) -> Array:
    """Reduce each slot modulo 2^64, shape (slots, count)."""
    return np.ascontiguousarray(slots[..., :8]).view(np.uint64)[..., 0].T
