"""The parties' agreement on the validation rows of early stopping, which follows that on the test rows.

    host -> guest   the host's choice, if its rows follow time or share persons
    guest -> host   the choice that applies

The guest uses its own choice if its rows are dependent, otherwise the first host's, and otherwise a hash of the IDs.
A model that validates on people whom it has trained on is rewarded for memorizing them, and never stops.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.protocol import sent_by
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.receive import expect
from hansa.vertical.engine.row_keys import are_dependent, choose_validation_rows
from hansa.vertical.psi.shared_split import HELD_OUT


class ValidationMask(Message, frozen=True):
    """A mask of the validation rows among the training rows; None from a host whose rows are independent."""

    tag = "hansa.validation-mask/1"
    discloses = "which training rows are held out for early stopping: the latest rows, or whole groups or persons"
    plain_contents = (HELD_OUT,)

    is_validation: Tensor | None


GUEST: Final = sent_by("host", kinds=(ValidationMask,))
"""The messages that the guest receives in this module."""
HOST: Final = sent_by("guest", kinds=(ValidationMask,))
"""The messages that a host receives in this module."""


async def agree_on_validation(
    me: Party, alignment: Alignment, *, test: float, fraction: float, deadline: float
) -> Alignment:
    """Return an alignment, whose test rows are settled, with the validation rows of all parties.

    Raises:
        MessageError: another party's mask is malformed.
    """
    train_rows = alignment.rows.array[~alignment.mask_test_rows(test)]
    own_choice = choose_validation_rows(me.data, train_rows, fraction)
    has_dependent_rows = are_dependent(me.data.dataset, train_rows)

    guest = me.roster["guest"][0]
    if me.name == guest:
        proposals = [await _receive_mask(me, host, len(train_rows), deadline) for host in me.roster["host"]]
        host_choices = [mask for mask in proposals if mask is not None]
        decision = own_choice if has_dependent_rows or not host_choices else host_choices[0]
        await broadcast(me, me.roster["host"], ValidationMask(Tensor(decision)))
        return alignment.with_validation(decision, test)

    await me.send(guest, ValidationMask(Tensor(own_choice) if has_dependent_rows else None))
    received = await _receive_mask(me, guest, len(train_rows), deadline)
    if received is None:
        raise MessageError(f"'{guest}' has chosen no validation rows")
    return alignment.with_validation(received, test)


async def _receive_mask(me: Party, peer: str, n_rows: int, deadline: float) -> Array | None:
    _, message = await expect(me, ValidationMask, [peer], deadline)
    if message.is_validation is None:
        return None

    mask = message.is_validation.array
    if mask.dtype != np.bool_ or mask.shape != (n_rows,) or mask.all():
        raise MessageError(f"malformed validation rows from '{peer}': expected a proper subset of {n_rows} rows")
    return mask
