"""The *gates* of logistic regression: the operations on additive secret shares modulo 2^64 that need communication.

Both regression protocols compute the sigmoid of the joint score with them, and BFGS on shares also needs inner products
and truncation. In :class:`DealtGates`, the dealer or the coordinator supplies the correlated randomness of each gate:

    guest -> dealer    the gate and the shape of its input
    dealer -> party    a seed and, for the guest, the corrections that make the parties' randomness consistent
    party -> parties   its masked shares, in one or more rounds

Without a third party, :mod:`hansa.vertical.linear.ot_gates` takes its place. The guest is the *leader*:
the one party that adds corrections and public constants to its shares.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import ClassVar, Final, Literal, TypeAlias, final

import numpy as np

from hansa.core.party import Party
from hansa.core.protocol import Numbered
from hansa.core.tensor import Array, Tensor
from hansa.crypto.mpc import secure_sigmoid
from hansa.crypto.mpc.beaver import (
    TruncationPair,
    expand_seed,
    finish_truncation,
    start_truncation,
    sum_shares,
    truncation_correction,
)
from hansa.errors import MessageError
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.mpc_exchange import Exchange, list_owners
from hansa.vertical.linear.mpc_messages import SharedNumbers

_MAX_DEALT_VALUES: Final = 2**26
"""The largest input of a gate for which the dealer generates randomness."""
_ROUNDS_PER_EPOCH: Final = 2**32

Gate: TypeAlias = Literal["sigmoid", "inner products", "truncation", "mask"]


class GateTask(Numbered, frozen=True):
    """The guest's request for the correlated randomness of one gate.

    Args:
        gate: the operation.
        shape: the shape of its input.
        bits: the number of bits that it truncates.
    """

    tag = "hansa.gate-task/1"
    discloses = "the number of rows in a batch, or the number of weights and of epochs so far"
    plain_contents = ("the numbers of rows and features, and the training's settings",)

    gate: Gate
    shape: list[int]
    bits: int


class GateRandomness(Numbered, frozen=True):
    """One party's correlated randomness for one gate.

    Args:
        deal: an id that all parties receive with this randomness.
        seed: expands to the party's masks and shares.
        corrections: the dealer's correction terms for the guest; empty for a host.
    """

    tag = "hansa.gate-randomness/1"
    discloses = "correlated randomness, independent of the data"

    deal: bytes
    seed: bytes
    corrections: list[Tensor]


class GateValues(SharedNumbers, frozen=True):
    """A party's masked share of a gate's input, or of an intermediate value."""

    tag = "hansa.gate-values/1"
    discloses = "masked shares"
    content_kind = "control"


class Gates(ABC):
    """One party's side of the gates. All parties must call the same methods in the same order.

    Args:
        me: the guest or a host.
        deadline: the timeout for each message, in seconds.
    """

    chunk_rows: ClassVar[int] = 2**14
    """The number of sigmoids that are computed together, which bounds the size of a message."""

    def __init__(self, me: Party, deadline: float) -> None:
        owners = list_owners(me)
        self._me = me
        self._deadline = deadline
        self._is_leader = me.name == owners[0]
        self._others = [name for name in owners if name != me.name]
        self._round = 0

    def begin_epoch(self, epoch: int) -> None:
        """Start the epoch's message numbers, so that a party that restarts from a checkpoint numbers them alike."""
        self._round = epoch * _ROUNDS_PER_EPOCH

    def _next_round(self) -> int:
        self._round += 1
        return self._round

    async def sigmoid(self, scores: Array) -> Array:
        """Return shares of the sigmoid of shared scores, of shape (n,); see :mod:`hansa.crypto.mpc.secure_sigmoid`."""
        chunks = np.array_split(scores, math.ceil(len(scores) / self.chunk_rows))
        return np.concatenate([await self._compute_sigmoid(chunk) for chunk in chunks])

    @abstractmethod
    async def _compute_sigmoid(self, scores: Array) -> Array:
        """Like :meth:`sigmoid`, for at most :attr:`chunk_rows` scores."""

    @abstractmethod
    async def inner_products(self, vectors: Array) -> Array:
        """Return shares of the inner products of the last of t shared vectors with each of them.

        Args:
            vectors: shares of shape (models, t, length). The result has the shape (models, t).
        """

    @abstractmethod
    async def truncate(self, values: Array, bits: int) -> Array:
        """Return shares of values / 2^bits, rounded stochastically. The values must be below 2^62 in magnitude."""


@final
class DealtGates(Gates):
    """The gates for any number of parties, with correlated randomness from ``dealer``, who runs :func:`deal_gate`."""

    def __init__(self, me: Party, deadline: float, dealer: str) -> None:
        super().__init__(me, deadline)
        self._dealer = dealer
        self._deal = b""

    async def _compute_sigmoid(self, scores: Array) -> Array:
        bits = secure_sigmoid.SERIES_BITS - secure_sigmoid.PROBABILITY_BITS
        dealt = await self._request("sigmoid", scores.shape, bits)
        masks, tables, waves = secure_sigmoid.expand_sigmoid(dealt.seed, len(scores))
        pair = _expand_pair(dealt.seed, scores.shape)
        tables, waves, upper, top = self._correct([tables, waves, pair.upper, pair.top], dealt)

        for stage, reduction in enumerate(secure_sigmoid.REDUCTIONS):
            opened = await self._open(scores + masks[stage])
            scores = secure_sigmoid.finish_reduction(reduction, scores, opened, tables[stage])

        opened = await self._open(scores + masks[-1])
        probabilities = secure_sigmoid.finish_series(opened, waves, self._is_leader)
        return await self._truncate_with(TruncationPair(pair.mask, upper, top), probabilities, bits)

    async def inner_products(self, vectors: Array) -> Array:
        dealt = await self._request("inner products", vectors.shape)
        masks, mask_products = _expand_triples(dealt.seed, vectors.shape)
        (mask_products,) = self._correct([mask_products], dealt)

        # Beaver's method: the vectors are the opened ones plus the masks, whose products the dealer has shared.
        opened = await self._open(vectors - masks)
        share: Array = mask_products + multiply_by_last(opened, masks) + multiply_by_last(masks, opened)
        if self._is_leader:
            share += multiply_by_last(opened, opened)
        return share

    async def truncate(self, values: Array, bits: int) -> Array:
        dealt = await self._request("truncation", values.shape, bits)
        pair = _expand_pair(dealt.seed, values.shape)
        upper, top = self._correct([pair.upper, pair.top], dealt)
        return await self._truncate_with(TruncationPair(pair.mask, upper, top), values, bits)

    async def mask_for_guest(self, values: Array) -> tuple[Array, Array] | None:
        """Open c = values + r to the guest, and return c and the dealer's encryptions of r there; None at a host.

        Raises:
            MessageError: the dealer sent the wrong number of ciphertexts.
        """
        dealt = await self._request("mask", values.shape)
        masked = values + expand_seed(dealt.seed, "mask", *values.shape)
        exchange = Exchange(self._me, self._deadline, self._deal)
        opened = await exchange.open_to_guest(GateValues, masked, self._next_round())
        if opened is None:
            return None

        if [tensor.shape[:1] for tensor in dealt.corrections] != [values.shape]:
            raise MessageError(f"malformed masks from '{self._dealer}': expected {len(values)} ciphertexts")
        return opened, dealt.corrections[0].array

    async def _truncate_with(self, pair: TruncationPair, values: Array, bits: int) -> Array:
        opened = await self._open(start_truncation(values, pair, self._is_leader))
        return finish_truncation([opened], bits, pair, self._is_leader)

    async def _request(self, gate: Gate, shape: Sequence[int], bits: int = 0) -> GateRandomness:
        """Return this party's randomness for a gate. The guest requests everyone's."""
        round = self._next_round()
        if self._is_leader:
            await self._me.send(self._dealer, GateTask(round, gate, list(shape), bits))

        _, dealt = await expect(self._me, GateRandomness, [self._dealer], self._deadline, round, exact=True)
        self._deal = dealt.deal
        return dealt

    def _correct(self, shares: list[Array], dealt: GateRandomness) -> list[Array]:
        """Return this party's random shares, at the leader plus the dealer's corrections."""
        if not self._is_leader:
            return shares

        expected = [(share.shape, share.dtype) for share in shares]
        if [(tensor.shape, tensor.dtype) for tensor in dealt.corrections] != expected:
            raise MessageError(f"malformed correlated randomness from '{self._dealer}': wrong shapes or dtypes")
        return [share + tensor.array for share, tensor in zip(shares, dealt.corrections, strict=True)]

    async def _open(self, masked_share: Array) -> Array:
        """Reveal a masked value to all parties."""
        exchange = Exchange(self._me, self._deadline, self._deal)
        shares = await exchange.all_gather(GateValues, masked_share, self._others, self._next_round())
        return sum_shares([masked_share, *shares.values()])


async def deal_gate(me: Party, task: GateTask, encrypt: Callable[[Array, bytes], Array] | None = None) -> None:
    """At the dealer, send every party its correlated randomness for one gate.

    Args:
        me, task: the dealer, and the guest's request.
        encrypt: for :meth:`DealtGates.mask_for_guest`, encrypts masks with the given coins.

    Raises:
        MessageError: the request is invalid.
    """
    max_values = DealtGates.chunk_rows if task.gate == "sigmoid" else _MAX_DEALT_VALUES
    has_valid_shape = min(task.shape, default=0) > 0 and math.prod(task.shape) <= max_values
    if not has_valid_shape or not 0 <= task.bits < 62:
        raise MessageError(f"invalid request for correlated randomness: shape {task.shape[:3]}, {task.bits} bits")

    owners = list_owners(me)
    seeds = [me.secret("gate seed", task.round, index) for index in range(len(owners))]
    if task.gate != "mask":
        corrections = await me.compute(_compute_corrections, task, seeds)
    elif encrypt is not None:
        masks = sum_shares(expand_seed(seed, "mask", *task.shape) for seed in seeds)
        corrections = [await me.compute(encrypt, masks, me.secret("gate coins", task.round))]
    else:
        raise MessageError("invalid request for correlated randomness: this dealer has no key to encrypt masks")

    deal = me.secret("gate name", task.round)
    await me.send(owners[0], GateRandomness(task.round, deal, seeds[0], [Tensor(array) for array in corrections]))
    for host, seed in zip(owners[1:], seeds[1:], strict=True):
        await me.send(host, GateRandomness(task.round, deal, seed, []))


def _compute_corrections(task: GateTask, seeds: Sequence[bytes]) -> list[Array]:
    """Return the correction terms for the leader, from the seeds of all parties."""
    if task.gate == "inner products":
        triples = [_expand_triples(seed, task.shape) for seed in seeds]
        masks = sum_shares(mask for mask, _ in triples)
        return [multiply_by_last(masks, masks) - sum_shares(product for _, product in triples)]

    pair = truncation_correction([_expand_pair(seed, task.shape) for seed in seeds], task.bits)
    if task.gate == "truncation":
        return [pair.upper, pair.top]
    return [*secure_sigmoid.sigmoid_correction(seeds, task.shape[0]), pair.upper, pair.top]


def _expand_pair(seed: bytes, shape: Sequence[int]) -> TruncationPair:
    return TruncationPair(*expand_seed(seed, "truncation", len(TruncationPair._fields), *shape))


def _expand_triples(seed: bytes, shape: Sequence[int]) -> tuple[Array, Array]:
    """Return a party's shares of the masks of some vectors, and its random shares of the masks' inner products."""
    return expand_seed(seed, "vectors", *shape), expand_seed(seed, "products", *shape[:-1])


def multiply_by_last(left: Array, right: Array) -> Array:
    """Return each model's inner products of all its vectors in ``left`` with its last one in ``right``."""
    products: Array = np.einsum("mtd,md->mt", left, right[:, -1])
    return products
