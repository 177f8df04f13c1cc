"""A round's treatment of the model's flags, counts and other encoded buffers; see :mod:`hansa.core.encoded_tensors`.

Usually they are averaged like running statistics. A stage that needs every coordinate bounded, such as DP noise, cannot cover
them. Each client then carries its own changes from round to round, and sends none. The server's notes name both cases.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from hansa.aggregation.buffers import needs_bounded_buffers
from hansa.core.params import Layout, Params
from hansa.core.party import Party
from hansa.core.party.warm_start import HasParams
from hansa.core.protocol import Aggregation
from hansa.core.round_notes import Topic
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import join_names
from hansa.horizontal.engine.algorithm import ClientRound, Slots
from hansa.horizontal.engine.personal_layers import make_personal_mask

_KEY: Final = "own buffers"
"""The key of the carried values in a client's state."""
_TOPIC: Final = Topic.MODEL_STATE
_MAX_NAMES: Final = 3


def insert_carried(local: ClientRound) -> ClientRound:
    """Return ``local`` with the values that the client has carried in its model instead of its state."""
    if _KEY not in local.client_state:
        return local

    state = dict(local.client_state)
    flat = local.params.flat.copy()
    flat[_make_mask(local.params.layout)] = state.pop(_KEY)
    return replace(local, params=local.params.replaced(flat), client_state=state)


def extract_carried(received: Params, start: Params, update: Update) -> Slots:
    """Return the client state that holds the encoded buffers after a training from ``start``, if they are not those received."""
    mask = _make_mask(received.layout)
    trained = start.flat[mask] + update.delta.array[-received.size :][mask]
    return {} if np.array_equal(trained, received.flat[mask]) else {_KEY: trained}


def describe_encoded_buffers(
    me: Party, params: Params, aggregation: Aggregation[Any, Any] | None, is_initial: bool
) -> dict[str, str]:
    """Return the server's note on the encoded buffers of a round's model, before it has saved that model."""
    if is_initial and aggregation is not None and needs_bounded_buffers(aggregation):
        names = join_names(map(repr, params.layout.encoded), _MAX_NAMES)
        return {
            _TOPIC: f"the aggregation cannot protect changes of {names}. If training makes any, each site keeps its own,"
            " and the global model keeps the initial values"
        }

    if is_initial or not isinstance(me.saved, HasParams) or me.saved.params.layout != params.layout:
        return {}
    return _describe_averaged(me.saved.params, params)


def _describe_averaged(before: Params, after: Params) -> dict[str, str]:
    """Return a note on the integers that a round has changed. A mean does not show whether the parties agreed."""
    integers = [name for name, dtype in after.layout.encoded.items() if not dtype.startswith("float")]
    changed = [name for name in integers if not np.array_equal(np.rint(before[name]), after[name])]
    if not changed:
        return {}

    return {
        _TOPIC: f"training changes {join_names(map(repr, changed), _MAX_NAMES)}. Where the sites' values differ, the model"
        " takes their weighted mean, rounded. To let each site keep its own, give it the role 'local'"
    }


def _make_mask(layout: Layout) -> Array:
    mask = make_personal_mask(layout, frozenset(layout.encoded), statistics=False)
    return np.zeros(layout.size, np.bool_) if mask is None else mask
