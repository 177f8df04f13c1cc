"""The client's side of a secure sum that a simulation emulates directly, with one plaintext message per client.

The fixed-point scale depends on the size of the roster, which a client would learn only from a second message. The
client therefore sends its input unencoded, with the seed of its stochastic rounding, and the server encodes it; see
:mod:`hansa.aggregation.secure.plaintext_sum`.

*Threat model*: nothing is protected. No role of a plan accepts this message, so only the simulator can deliver it.
"""

from __future__ import annotations

import math
from typing import Final, Literal

import numpy as np

from hansa.aggregation.secure.extra_words import check_extra_range
from hansa.aggregation.secure.side_values import get_summed_layout, read_side_values
from hansa.core.extra_tensors import WithExtras
from hansa.core.protocol import Numbered, RoundContext
from hansa.core.tensor import Tensor
from hansa.core.update import Bounded, Discretized
from hansa.errors import NonFinite

ROUNDING_LABEL: Final = "rounding"
"""The label of the secret from which a client of any secure sum draws its stochastic rounding."""


class PlaintextInput(Numbered, frozen=True, omit_defaults=True):
    """One client's input to an emulated secure sum.

    Args:
        values: its clipped update, its integer codes under distributed DP, or its summands of an exact sum.
        form: which of these three ``values`` is.
        seed: the seed of its stochastic rounding.
        update_seed: the seed for the rounding of an update, if that has its own.
        bound, weight: an update's clip norm, and its weight in the sum, which is at most 1.
        side_values, is_loss_absent: the result of :func:`~hansa.aggregation.secure.side_values.read_side_values`.
        extras, extra_weights: the flat values and the weight of each extra tensor, by name.
        error: the name of the error with which the client drops out after the key exchange; empty if it stays.
    """

    tag = "hansa.emulated-sum.input/1"
    discloses = "one party's whole input to a secure sum, which this simulation emulates without cryptography"

    values: Tensor
    form: Literal["update", "codes", "integers"] = "update"
    seed: bytes = b""
    update_seed: bytes = b""
    bound: float = 1.0
    weight: float = 1.0
    side_values: list[float] = []
    is_loss_absent: bool = False
    extras: dict[str, Tensor] = {}
    extra_weights: dict[str, float] = {}
    error: str = ""


def make_plaintext_input(
    context: RoundContext, value: Bounded | Discretized | WithExtras, weight_cap: float | None, seed: bytes
) -> PlaintextInput:
    """Return the message that carries a client's input.

    Raises:
        NonFinite, ConfigError: the real protocol's client could not encode this input.
    """
    if isinstance(value, Bounded):
        update = value.update
        weight = 1.0 if weight_cap is None else min(update.weight / weight_cap, 1.0)
        if not math.isfinite(weight):
            raise NonFinite("the update contains NaN or infinity", remedy="lower the learning rate or check the data")

        side_values, is_loss_absent = read_side_values(update, context.scalars, get_summed_layout(context))
        return PlaintextInput(
            round=context.round,
            values=update.delta,
            seed=seed,
            update_seed=value.rounding_seed,
            bound=value.bound,
            weight=weight,
            side_values=side_values,
            is_loss_absent=is_loss_absent,
        )

    if isinstance(value, Discretized):
        return PlaintextInput(context.round, value.codes, "codes", seed)

    message = make_plaintext_input(context, value.value, weight_cap, seed)
    for sent in value.extras:
        check_extra_range(sent)
        message.extras[sent.extra.name] = Tensor(sent.values)
        message.extra_weights[sent.extra.name] = sent.weight
    return message


def make_dropout(round: int, error: Exception) -> PlaintextInput:
    """Return the message of a client that cannot encode its input.

    In the real protocol it finds that out after the key exchange, so it counts towards the size of the roster.
    """
    return PlaintextInput(round, Tensor(np.zeros(0, np.float32)), error=type(error).__name__)
