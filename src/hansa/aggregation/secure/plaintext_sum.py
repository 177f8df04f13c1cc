"""The server's side of a secure sum that a simulation emulates directly, with one plaintext message per client.

Masks and encryption cancel exactly, so the result of every secure sum is the modular sum of the survivors' encoded
inputs. This module computes that sum from the messages of :mod:`hansa.aggregation.secure.plaintext_input`, with each
client's own rounding seed. It takes time linear in the number of clients.

The simulator chooses this emulation only where no client can drop out between two phases of the real protocol, except
one that cannot encode its input. Each protocol applies its own thresholds to the roster and to the survivors.

The fixed-point scale depends on the size of the roster, so the inputs normally wait in memory until all have arrived. Those of
a large round without clipping are instead added as they arrive, at the scale for all invited clients. If one of them then
fails in its training, the sum is rounded otherwise than the real protocol's.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
from msgspec import structs

from hansa.aggregation.secure.extra_words import encode_extra_words
from hansa.aggregation.secure.fixed_point import FixedPoint
from hansa.aggregation.secure.integer_sum import Integers, encode_integers
from hansa.aggregation.secure.plaintext_input import PlaintextInput
from hansa.aggregation.secure.secure_sum_base import EncodedInput, SecureSumBase, ServerRound, encode_weight
from hansa.aggregation.secure.side_values import sum_side_values
from hansa.aggregation.secure.update_encoding import sum_encoded_updates
from hansa.core.extra_tensors import SentExtra
from hansa.core.patterns.phase import gather
from hansa.core.protocol import Collected
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Discretized, Mean

_MAX_WAITING_VALUES: Final = 1 << 26
"""The number of values, over all updates of a round, above which they are added as they arrive: 256 MB in float32."""
_NO_VALUES: Final = Tensor(np.zeros(0, np.float32))


@final
@dataclass(frozen=True)
class PlaintextRound:
    """The inputs to one round of an emulated secure sum.

    Args:
        stage: the protocol's settings.
        steps: the server's round.
        inputs: the message of each client in the roster, in the order of invitation.
        added_codes: the sum of all encoded updates, if they were added as they arrived. The messages then lack them.
    """

    stage: SecureSumBase[Any]
    steps: ServerRound
    inputs: dict[str, PlaintextInput]
    added_codes: Array | None = None

    def count_summands(self, members: Sequence[str]) -> int:
        """Return the number of summands that sets the fixed-point scale of a group's sum."""
        return len(members) if self.added_codes is None else len(self.steps.request.invited)

    @property
    def roster(self) -> list[str]:
        """The clients that would have completed the key exchange."""
        return list(self.inputs)

    def select_survivors(self, names: Sequence[str]) -> list[str]:
        """Return those of ``names`` whose inputs can be summed, and record why the others dropped out."""
        survivors = []
        for name in names:
            error = self.inputs[name].error
            if error:
                self.steps.refused[name] = error
            else:
                survivors.append(name)
        return survivors

    def require_quorum(self, names: list[str]) -> None:
        """Raise ``QuorumNotReached`` if a phase of the real protocol could not end with only these clients."""
        self.steps.require(names, self.steps.quorum)

    async def average(self, survivors: list[str], *, max_code: int | None = None) -> Collected[Mean[Any]]:
        """Return the mean of a protocol that computes one sum over the whole roster; see :meth:`add`."""
        steps = self.steps
        self.require_quorum(survivors)

        max_summands = len(self.inputs)
        total = await steps.me.compute(self.add, survivors, max_summands, max_code)
        mean = self.stage.mean(steps, [(total, max_summands)], len(survivors))
        return Collected(mean, survivors, steps.refused, notes=steps.notes)

    def add(self, survivors: Sequence[str], max_summands: int, max_code: int | None = None) -> EncodedInput:
        """Return the sum of the survivors' encoded inputs, as the real protocol has it after unmasking.

        Args:
            survivors: the clients in the sum.
            max_summands: the size of their roster, which sets the fixed-point scale.
            max_code: the magnitude to which each client clamps the codes of its update; None for no limit.
        """
        messages = [self.inputs[name] for name in survivors]
        if messages[0].form == "update":
            words, codes = self._add_updates(messages, max_summands, max_code)
        else:
            words, codes = self._add_integers(messages, max_summands)

        if self.steps.request.extras:
            words = np.concatenate([words, self._add_extras(messages, max_summands)])
        return EncodedInput(words, codes)

    def _add_updates(self, messages: Sequence[PlaintextInput], max_summands: int, max_code: int | None) -> EncodedInput:
        """Return the sum of :meth:`SecureSumBase.numbers` over clipped updates, computed for many clients at a time."""
        codes = self.added_codes
        if codes is None:
            codes = _sum_codes(self.stage, self.steps, messages, max_summands, max_code)

        total_weight = sum([encode_weight(message.weight, max_summands) for message in messages])
        header = np.array([len(messages), total_weight], np.int64).astype("<u8")

        side_words = sum_side_values(
            sides=[message.side_values for message in messages],
            weights=[message.weight * self.stage.side_scale for message in messages],
            is_loss_absent=any(message.is_loss_absent for message in messages),
        )
        return EncodedInput(np.concatenate([header, side_words]), codes)

    def _add_integers(self, messages: Sequence[PlaintextInput], max_summands: int) -> EncodedInput:
        """Return the sum of inputs that need no rounding: the codes of distributed DP, or the summands of an exact sum."""

        def encode(message: PlaintextInput) -> EncodedInput:
            if message.form == "integers":
                return encode_integers(Integers(message.values.array))
            return self.stage.numbers(Discretized(message.values), max_summands, (), message.seed)

        words, codes = encode(messages[0])  # these arrays are copies, so they can hold the sum
        for message in messages[1:]:
            summand = encode(message)
            words += summand.words
            codes += summand.codes
        return EncodedInput(words, codes)

    def _add_extras(self, messages: Sequence[PlaintextInput], max_summands: int) -> Array:
        """Return the sum of the words that carry the clients' extra tensors."""

        def encode(message: PlaintextInput) -> Array:
            extras = [
                SentExtra(extra, {}, message.extras[extra.name].array, message.extra_weights[extra.name])
                for extra in self.steps.request.extras
            ]
            return encode_extra_words(extras, max_summands, message.seed)

        total = encode(messages[0])
        for message in messages[1:]:
            total += encode(message)
        return total


def _sum_codes(
    stage: SecureSumBase[Any],
    steps: ServerRound,
    messages: Sequence[PlaintextInput],
    max_summands: int,
    max_code: int | None = None,
) -> Array:
    """Return the modular sum of some clients' weighted updates in fixed point."""
    layout = steps.layout
    return sum_encoded_updates(
        deltas=[message.values for message in messages],
        factors=[message.weight / message.bound for message in messages],
        seeds=[message.update_seed or message.seed for message in messages],
        statistics=0 if layout is None else layout.size - layout.trained,
        encoding=FixedPoint(stage.code_bits, max_summands),
        max_code=max_code,
    )


async def gather_plaintext(
    stage: SecureSumBase[Any], steps: ServerRound, end: float, *, may_add_early: bool = False
) -> PlaintextRound:
    """Receive the clients' inputs in place of a protocol's key exchange, which ends at the fraction ``end`` of the round.

    With ``may_add_early``, all clients are in one sum, and the updates of a large round are added as they arrive.

    Raises:
        QuorumNotReached: too few clients responded.
    """
    request = steps.request
    received: dict[str, PlaintextInput] = {}

    is_large = len(request.invited) * request.size > _MAX_WAITING_VALUES
    added_codes = None
    if may_add_early and is_large:
        added_codes = np.zeros(request.size, FixedPoint(stage.code_bits, len(request.invited)).dtype)

    def take_all(senders: Sequence[str], messages: Sequence[PlaintextInput]) -> bool:
        usable = [message for message in messages if not message.error]
        if added_codes is not None and usable:
            np.add(added_codes, _sum_codes(stage, steps, usable, len(request.invited)), out=added_codes)
            messages = [structs.replace(message, values=_NO_VALUES) for message in messages]

        received.update(zip(senders, messages, strict=True))
        return True

    def take(sender: str, message: PlaintextInput) -> None:
        take_all([sender], [message])

    arrived = await gather(
        steps.me,
        PlaintextInput,
        request.invited,
        round=steps.round,
        until=steps.get_deadline(end),
        take=take,
        enough=request.enough,
        take_all=take_all,
    )
    steps.refused |= arrived.refused

    inputs = {name: received[name] for name in request.invited if name in received}
    plaintext = PlaintextRound(stage, steps, inputs, added_codes)
    plaintext.require_quorum(plaintext.roster)
    return plaintext
