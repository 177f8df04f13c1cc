"""The gates of :mod:`hansa.vertical.linear.gates` for a guest and one host, by oblivious transfer (OT) instead of a dealer.

The host takes the dealer's part in choosing each mask r, and c = x + r is opened to the guest alone. Whatever depends
on both c and r is then a lookup or a multiplication of :mod:`hansa.crypto.ot.arithmetic`, in which the guest is the
sender. The host's choice bits depend only on its masks, so one IKNP extension serves all steps of a gate.

The sigmoid has the range reduction of :mod:`hansa.crypto.mpc.secure_sigmoid`. A Fourier series would take too many
multiplications, so a piecewise polynomial follows instead. Modulo 64, the host's mask is r = 2 (d + u), with an integer
d and 0 <= u < 1. For each d the guest interpolates sigmoid(c - 2 d - 2 u) by a polynomial in u. The host looks up shares
of the coefficients for its d, and both multiply them by its powers of u. The error is below 1e-5.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.party import Party
from hansa.core.protocol import Numbered
from hansa.core.tensor import Array, Tensor
from hansa.crypto.mpc.beaver import TruncationPair, expand_seed, finish_truncation, start_truncation
from hansa.crypto.mpc.secure_sigmoid import DIGIT_BITS, PROBABILITY_BITS, REDUCTIONS, SCORE_BITS, Reduction
from hansa.crypto.ot import base_ot, ggm_pprf
from hansa.crypto.ot.arithmetic import mask_tables, offer_products, read_products, read_tables, split_bits
from hansa.crypto.primitives.prg import subkey
from hansa.errors import MessageError
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.gates import Gates, multiply_by_last
from hansa.vertical.linear.glm import inverse_link

_PIECE_BITS: Final = 5
"""The bits of d, which selects one of 32 polynomials."""
_PIECE_WIDTH: Final = 2
_PERIOD: Final = _PIECE_WIDTH * 2**_PIECE_BITS
_DEGREE: Final = 6
_COEFFICIENT_BITS: Final = 24
_POWER_BITS: Final = 22
"""The fractional bits of a power of u."""
_NODES: Final = (1 + np.cos(np.pi * (np.arange(_DEGREE + 1) + 0.5) / (_DEGREE + 1))) / 2
"""The Chebyshev nodes between 0 and 1."""
_POINT_BYTES: Final = 32


class GateTransfers(Numbered, frozen=True):
    """One step of a gate without a dealer: a message of the OTs, or the host's masked share."""

    tag = "hansa.gate-transfers/1"
    discloses = "masked shares, and the messages of oblivious transfers"

    values: Tensor


class _BaseTransfers(NamedTuple):
    """One party's results of the base OTs, in which the host is the sender.

    Args:
        salt: public random bytes that identify them.
        keys: both keys of each base OT at the host, and the chosen one at the guest.
        choices: the guest's choice bits; empty at the host.
    """

    salt: bytes
    keys: Array
    choices: Array


@final
class TwoPartyGates(Gates):
    """The gates without a third party. The guest is the leader, and has no masks: it passes zeros in their place.

    With ``uses_aes_pads``, the lookups are several times faster.
    """

    chunk_rows = 2**11

    def __init__(self, me: Party, deadline: float, *, uses_aes_pads: bool = False) -> None:
        super().__init__(me, deadline)
        self._uses_aes_pads = uses_aes_pads
        (self._peer,) = self._others
        self._base: _BaseTransfers | None = None

    def begin_epoch(self, epoch: int) -> None:
        super().begin_epoch(epoch)
        self._base = None  # a party that restarts from a checkpoint would not have the earlier base OTs

    async def _compute_sigmoid(self, scores: Array) -> Array:
        *reduction_masks, piece_mask, truncation_mask = self._draw_masks(len(REDUCTIONS) + 2, len(scores))
        pieces, powers = _split_piece_mask(piece_mask)

        stages = list(zip(REDUCTIONS, reduction_masks, strict=True))
        *reduction_keys, piece_keys, power_keys, truncation_keys = await self._extend(
            *(split_bits(reduction.read_digit(mask), DIGIT_BITS) for reduction, mask in stages),
            split_bits(pieces, _PIECE_BITS),
            split_bits(powers[:, 1:].ravel(), _POWER_BITS),
            split_bits(truncation_mask >> np.uint64(63), 1),
        )

        for (reduction, mask), keys in zip(stages, reduction_keys, strict=True):
            scores = await self._reduce(reduction, scores, mask, keys)

        probabilities = await self._evaluate_pieces(scores, piece_mask, piece_keys, power_keys)
        bits = _COEFFICIENT_BITS + _POWER_BITS - PROBABILITY_BITS
        return await self._truncate_with(truncation_mask, truncation_keys, probabilities, bits)

    async def inner_products(self, vectors: Array) -> Array:
        # Each party multiplies its own shares locally. Two cross terms remain: all its vectors times the peer's last,
        # and the reverse.
        last = np.broadcast_to(vectors[:, -1:], vectors.shape)
        factors = np.stack([vectors, last] if self._is_leader else [last, vectors]).ravel()

        (keys,) = await self._extend(split_bits(factors, 64))
        cross_terms = await self._multiply(keys, factors)
        share: Array = multiply_by_last(vectors, vectors) + cross_terms.reshape(2, *vectors.shape).sum(axis=(0, 3))
        return share

    async def truncate(self, values: Array, bits: int) -> Array:
        mask = self._draw_masks(values.size)
        (keys,) = await self._extend(split_bits(mask >> np.uint64(63), 1))
        truncated = await self._truncate_with(mask, keys, values.ravel(), bits)
        return truncated.reshape(values.shape)

    async def _reduce(self, reduction: Reduction, scores: Array, mask: Array, keys: Array) -> Array:
        """Return shares of the scores after one stage of the range reduction."""
        opened = await self._open_to_guest(scores + mask)

        # The dealer's tables are indexed by the digit of c for a given r. These are indexed by that of r for a given c.
        tables = reduction.tabulate_by_mask(reduction.read_digit(opened))
        excess = await self._look_up(keys, tables[:, :, None], reduction.read_digit(mask))
        return reduction.subtract(scores, excess[:, 0])

    async def _evaluate_pieces(self, scores: Array, mask: Array, piece_keys: Array, power_keys: Array) -> Array:
        """Return shares of the sigmoid of reduced scores, with the fractional bits of a coefficient and a power."""
        pieces, powers = _split_piece_mask(mask)
        opened = await self._open_to_guest(scores + mask)
        coefficients = await self._look_up(piece_keys, _interpolate_pieces(opened), pieces)

        # The host multiplies its shares of the coefficients locally. Both parties know the power u^0.
        factors = coefficients if self._is_leader else powers
        cross_terms = await self._multiply(power_keys, factors[:, 1:].ravel())
        share: Array = (coefficients * powers).sum(axis=1) + cross_terms.reshape(-1, _DEGREE).sum(axis=1)
        return share

    async def _truncate_with(self, mask: Array, keys: Array, values: Array, bits: int) -> Array:
        """Truncate as :mod:`hansa.crypto.mpc.beaver` does with a dealer, with one multiplication for the wrap-around."""
        zeros = np.zeros_like(mask)
        pair = TruncationPair(mask, upper=mask >> np.uint64(bits), top=zeros)
        opened = await self._open_to_guest(start_truncation(values, pair, self._is_leader))

        # The masked sum wrapped around 2^64 iff msb(r) = 1 and msb(c) = 0.
        condition = (~opened if self._is_leader else mask) >> np.uint64(63)
        wrapped = await self._multiply(keys, condition)
        return finish_truncation([opened], bits, pair, self._is_leader) + (wrapped << np.uint64(64 - bits))

    async def _open_to_guest(self, masked_share: Array) -> Array:
        """Return a masked value at the guest, and zeros at the host."""
        if not self._is_leader:
            await self._send(masked_share)
            return np.zeros_like(masked_share)

        opened: Array = masked_share + await self._receive(masked_share.shape, np.uint64)
        return opened

    async def _look_up(self, keys: Array, tables: Array, indices: Array) -> Array:
        """Return shares of the entries of the guest's ``tables``, shape (n, entries, width), at the host's ``indices``."""
        assert self._base is not None
        salt = subkey(self._base.salt, "pads", self._round) if self._uses_aes_pads else None
        if not self._is_leader:
            return read_tables(keys, await self._receive(tables.shape, tables.dtype.type), indices, salt=salt)

        rows, _, width = tables.shape
        shares = expand_seed(self._me.secret("gate shares", self._round), "shares", rows, width).astype(tables.dtype)
        await self._send(mask_tables(keys, tables - shares[:, None], salt=salt))
        return shares

    async def _multiply(self, keys: Array, factors: Array) -> Array:
        """Return shares of the element-wise product of both parties' ``factors``."""
        if not self._is_leader:
            return read_products(keys, await self._receive(keys.shape[:2], np.uint64), factors)

        message, shares = offer_products(keys, factors)
        await self._send(message)
        return shares

    def _draw_masks(self, *shape: int) -> Array:
        """Return fresh masks at the host, and zeros at the guest."""
        if self._is_leader:
            return np.zeros(shape, np.uint64)
        return expand_seed(self._me.secret("gate masks", self._round), "masks", *shape)

    async def _extend(self, *choices: Array) -> list[Array]:
        """Return this party's keys of random OTs for each array of the host's choice bits, of shape (n, bits).

        At the guest, only the shapes of the arrays matter.
        """
        if self._base is None:
            self._base = await self._run_base_transfers()
        base = self._base
        use = self._round
        salt = subkey(base.salt, "extension", use)
        bits = np.concatenate([array.ravel() for array in choices])

        if self._is_leader:
            request = await self._receive((ggm_pprf.BASE_OTS, -(-len(bits) // 8)), np.uint8)
            keys = ggm_pprf.derive_transfer_keys(base.keys, base.choices, request, salt, use=use)[: len(bits)]
        else:
            request, keys = ggm_pprf.request_sums(base.keys, bits, salt, use=use)
            await self._send(request)

        blocks = np.split(keys, np.cumsum([array.size for array in choices])[:-1])
        return [block.reshape(*array.shape, *keys.shape[1:]) for block, array in zip(blocks, choices, strict=True)]

    async def _run_base_transfers(self) -> _BaseTransfers:
        secret = self._me.secret("gate base transfers", self._round)
        if self._is_leader:
            offer = (await self._receive((_POINT_BYTES,), np.uint8)).tobytes()
            choices = (expand_seed(secret, "choices", ggm_pprf.BASE_OTS) & np.uint64(1)).astype(bool)
            points, keys = base_ot.choose(secret, choices, offer, salt=offer)
            await self._send(points)
            return _BaseTransfers(offer, keys, choices)

        offer = base_ot.make_offer(secret)
        await self._send(np.frombuffer(offer, np.uint8))
        points = await self._receive((ggm_pprf.BASE_OTS, _POINT_BYTES), np.uint8)
        return _BaseTransfers(offer, base_ot.derive_key_pairs(secret, points, salt=offer), np.zeros(0, bool))

    async def _send(self, values: Array) -> None:
        await self._me.send(self._peer, GateTransfers(self._next_round(), Tensor(values)))

    async def _receive(self, shape: Sequence[int], dtype: type[np.generic]) -> Array:
        _, message = await expect(self._me, GateTransfers, [self._peer], self._deadline, self._next_round(), exact=True)
        values = message.values
        if values.shape != tuple(shape) or values.array.dtype != dtype:
            raise MessageError(
                f"malformed GateTransfers from '{self._peer}': expected shape {tuple(shape)}, got {values.shape}"
            )
        return values.array


def _decode_position(values: Array) -> Array:
    """Return fixed-point values modulo the period, as floats."""
    position: Array = (values % np.uint64(_PERIOD << SCORE_BITS)) / 2.0**SCORE_BITS
    return position


def _split_piece_mask(mask: Array) -> tuple[Array, Array]:
    """Return d, shape (n,), and the powers of u from u^0 on in fixed point, uint64 of shape (n, degree + 1)."""
    pieces, u = np.divmod(_decode_position(mask) / _PIECE_WIDTH, 1.0)
    powers = np.vander(u, _DEGREE + 1, increasing=True) * 2.0**_POWER_BITS
    return pieces.astype(np.intp), powers.astype(np.uint64)


def _interpolate_pieces(opened: Array) -> Array:
    """Return the polynomial's coefficients in fixed point for each c and d, uint64 of shape (n, 32, degree + 1)."""
    starts = _decode_position(opened)[:, None] - _PIECE_WIDTH * np.arange(2**_PIECE_BITS)
    centered_starts = (starts + _PERIOD / 2) % _PERIOD - _PERIOD / 2
    scores = centered_starts[:, :, None] - _PIECE_WIDTH * _NODES

    values = inverse_link("logistic", scores.ravel()).reshape(scores.shape)
    coefficients = values @ np.linalg.inv(np.vander(_NODES, increasing=True)).T
    return np.rint(coefficients * 2.0**_COEFFICIENT_BITS).astype(np.int64).view(np.uint64)
