"""KKRT private set intersection between the guest and one host, from a batched oblivious PRF (OPRF).

After 512 base OTs, the protocol needs only symmetric cryptography. The guest inserts its ids x into a cuckoo table with
hash functions h_1, h_2 and h_3. The host holds a PRF F_j for each bin j.

    guest -> host   Offer     the number of ids; base OTs, with the guest as sender
    host -> guest   Choices
    guest -> host   Asked     OT extension: the guest learns F_j(x) for the x in bin j, and the host does not learn x
    host -> guest   Values    F_{h_1(y)}(y), F_{h_2(y)}(y), F_{h_3(y)}(y) for each of its ids y, in a random order of y

The guest's x is in the intersection if its output is among the host's. Unlike in the paper there is no stash, and the
three outputs of an id are sent together, so that the guest can refer to a match by its position in the host's list.

*Threat model*: semi-honest parties. Each learns the size of the other's set. The guest learns the intersection and its
positions in the host's list; the host learns nothing else here. If the guest then sends it these positions, the host
learns the intersection, but not which of its three bins each id occupied, which depends on the guest's other ids. The
assumptions are those of :mod:`hansa.crypto.ot.base_ot` and :mod:`hansa.crypto.ot.kkrt_oprf`. Inputs are not
authenticated: a guest that adds made-up ids learns which of them the host has.

Reference: Kolesnikov, Kumaresan, Rosulek and Trieu, "Efficient batched oblivious PRF with applications to private set
intersection", CCS 2016.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.errors import MalformedMessage, MissingExtra
from hansa.vertical.engine.receive import expect
from hansa.vertical.psi.byte_rows import argsort_bytes, match_rows
from hansa.vertical.psi.ids import derive_permutation
from hansa.vertical.psi.messages import MATCHING

_MAX_IDS: Final = 1 << 30
"""The bound on the guest's set size; more ids would need wider bin indices."""
_HASH_FUNCTIONS: Final = 3
"""The number of candidate bins of an id, and thus of the host's OPRF outputs for it."""


class Offer(Message, frozen=True):
    """The guest's first message of the base OTs.

    Args:
        ids: the size of the guest's set.
        point: a random group element, 32 bytes.
    """

    tag = "hansa.transfer-offer/1"
    discloses = "how many ids the guest has"
    content_kind = "sizes"
    plain_contents = (MATCHING,)

    ids: int
    point: bytes


class Choices(Message, frozen=True):
    """The host's blinded choices: one group element per base OT, uint8 of shape (512, 32)."""

    tag = "hansa.transfer-choices/1"
    discloses = "nothing: random group elements"
    content_kind = "control"

    points: Tensor


class Asked(Message, frozen=True):
    """One batch of the OT extension matrix: the guest's cuckoo table, masked by keystreams that the host does not have.

    Args:
        part: the batch number, from 0.
        bits: uint8 of shape (512, bins / 8).
    """

    tag = "hansa.transfer-asked/1"
    discloses = "only its size: the content is pseudorandom"
    content_kind = "sizes"
    plain_contents = (MATCHING,)

    part: int
    bits: Tensor


class Values(Message, frozen=True):
    """One batch of the host's OPRF outputs, three per id.

    Args:
        part, parts: the batch number, from 0, and the number of batches.
        values: uint8 of shape (n, 3, 12).
    """

    tag = "hansa.transfer-values/1"
    discloses = "which of the guest's ids the host has, and how many ids it has; the rest is pseudorandom"
    content_kind = "overlap"
    plain_contents = (MATCHING,)

    part: int
    parts: int
    values: Tensor


async def run_kkrt_receiver(me: Party, host: str, ids: Array, deadline: float) -> tuple[Array, Array]:
    """Run the guest's side, the OPRF receiver.

    Args:
        me: the guest.
        host: the only host.
        ids: the guest's distinct id digests, uint8 of shape (n, 16).
        deadline: seconds to wait for each message.

    Returns: the index of each common id in ``ids``, and its position in the host's list; both int64 of shape (common,).
    """
    steps = _import_steps()
    secret = me.secret("align/offer")
    salt = me.agreement

    # The base OTs.
    offer_point = await me.compute(steps.offer, secret)
    await me.send(host, Offer(len(ids), offer_point))
    _, choices = await expect(me, Choices, {host}, deadline)
    points = choices.points.array
    if points.dtype != np.uint8 or points.shape != (steps.TRANSFERS, 32):
        raise MalformedMessage(f"invalid base OT message from '{host}': expected {steps.TRANSFERS} points")
    key_pairs = await me.compute(steps.both_keys, secret, points, salt)

    # The OT extension yields the OPRF output of the id in each occupied bin. An empty bin holds -1.
    table = await me.compute(steps.build_cuckoo_table, ids, salt)
    batch_outputs = []
    for part, start in enumerate(range(0, len(table), steps.BATCH)):
        bins = table[start : start + steps.BATCH]
        batch_ids = ids[bins[bins >= 0]]
        matrix, values = await me.compute(steps.query_oprf, key_pairs, part, bins, batch_ids, salt)
        await me.send(host, Asked(part, Tensor(matrix)))
        batch_outputs.append(values)

    outputs = np.concatenate(batch_outputs)
    order = await me.compute(argsort_bytes, outputs)
    outputs = outputs[order]
    indices = table[table >= 0][order]
    return await _match_host_outputs(me, host, outputs, indices, deadline)


async def _match_host_outputs(
    me: Party, host: str, outputs: Array, indices: Array, deadline: float
) -> tuple[Array, Array]:
    """Receive the host's OPRF outputs and find the guest's among them; the result is as in :func:`run_kkrt_receiver`.

    Args:
        me, host, deadline: as in :func:`run_kkrt_receiver`.
        outputs: the guest's OPRF outputs, sorted.
        indices: for each output, the index of its id.
    """
    steps = _import_steps()
    id_shape = (_HASH_FUNCTIONS, steps.OUTPUT_BYTES)
    matched: dict[int, Array] = {}
    parts = 1  # The first message gives the true number.
    while len(matched) < parts:
        _, message = await expect(me, Values, {host}, deadline)
        values = message.values.array
        parts = message.parts
        if not 0 <= message.part < parts or values.dtype != np.uint8 or values.shape[1:] != id_shape:
            raise MalformedMessage(
                f"malformed OPRF outputs from '{host}': batch {message.part} of {parts}, "
                f"{values.dtype} of shape {values.shape}"
            )

        if message.part not in matched:
            guest_hits, host_hits = await me.compute(match_rows, outputs, values.reshape(-1, steps.OUTPUT_BYTES))
            positions = host_hits // _HASH_FUNCTIONS + message.part * steps.BATCH
            matched[message.part] = np.stack([indices[guest_hits], positions])

    common_indices, host_positions = np.concatenate([matched[part] for part in sorted(matched)], axis=1)
    steps.check_unique(common_indices)
    return common_indices, host_positions


async def run_kkrt_sender(me: Party, guest: str, ids: Array, deadline: float) -> Array:
    """Run the host's side, the OPRF sender.

    Args:
        me: the host.
        guest: the guest's name.
        ids: the host's distinct id digests, uint8 of shape (n, 16).
        deadline: seconds to wait for each message.

    Returns: for each position in the list that was sent, the index in ``ids``; int64 of shape (n,).
    """
    steps = _import_steps()
    salt = me.agreement
    _, offer = await expect(me, Offer, {guest}, deadline)
    if not 0 <= offer.ids < _MAX_IDS:
        raise MalformedMessage(f"invalid set size from '{guest}': {offer.ids} ids")

    # The base OTs.
    choice_bits = steps.derive_choice_bits(me.secret("align/choices"))
    points, keys = await me.compute(steps.choose, me.secret("align/transfers"), choice_bits, offer.point, salt)
    await me.send(guest, Choices(Tensor(points)))

    # The ids are shuffled, so that the position of a match reveals nothing about the host's table.
    table_size = steps.table_size(offer.ids)
    permutation = await me.compute(derive_permutation, me.secret("align/order"), len(ids))
    ids = ids[permutation]

    # The evaluations are sorted by bin, so those for one message of the guest are the slice between two bounds.
    bins, slots = await me.compute(steps.hash_to_sorted_bins, ids, salt, table_size)
    bounds = np.searchsorted(bins, np.arange(0, table_size + steps.BATCH, steps.BATCH))
    n_parts = len(bounds) - 1

    values = np.zeros((_HASH_FUNCTIONS * len(ids), steps.OUTPUT_BYTES), np.uint8)
    pending = set(range(n_parts))
    while pending:
        _, message = await expect(me, Asked, {guest}, deadline)
        part = message.part
        bits = message.bits.array
        width = min(steps.BATCH, table_size - part * steps.BATCH) // 8
        if not 0 <= part < n_parts or bits.dtype != np.uint8 or bits.shape != (steps.TRANSFERS, width):
            raise MalformedMessage(
                f"malformed OT extension matrix from '{guest}': batch {part}, {bits.dtype} of shape {bits.shape}"
            )

        if part in pending:
            pending.remove(part)
            span = slice(bounds[part], bounds[part + 1])
            part_ids = ids[slots[span] // _HASH_FUNCTIONS]
            values[slots[span]] = await me.compute(
                steps.evaluate_oprf, keys, choice_bits, part, bits, bins[span], part_ids, salt
            )

    await _send_outputs(me, guest, values.reshape(-1, _HASH_FUNCTIONS, steps.OUTPUT_BYTES), steps.BATCH)
    return permutation


async def _send_outputs(me: Party, guest: str, outputs: Array, batch_size: int) -> None:
    """Send the host's OPRF outputs, shape (ids, 3, bytes), in batches. A host without ids sends one empty batch."""
    starts = range(0, max(len(outputs), 1), batch_size)
    for part, start in enumerate(starts):
        await me.send(guest, Values(part, len(starts), Tensor(outputs[start : start + batch_size])))


def _import_steps() -> Any:
    try:
        from hansa.vertical.psi import kkrt_steps
    except ImportError as error:
        raise MissingExtra("a private set intersection", "site") from error
    return kkrt_steps
