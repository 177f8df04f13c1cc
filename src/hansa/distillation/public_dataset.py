"""The public (proxy) dataset on which all parties compute their logits.

Only its features are used. Each party loads it from a local source, so the server cannot choose the query points.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

import numpy as np

from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import DataError

_SYNTHETIC_KEY: Final = Key.root(0).child("public examples")


def load_public_dataset(me: Party, generated: int, scaling: bytes = b"") -> Array:
    """Return the features of the public dataset, shape (n, ...).

    Args:
        me: a party that holds the dataset, or at least knows the shape of an example.
        generated: if nonzero, draw this many standard normal examples instead, identical at all parties.
        scaling: that of the run's models. The drawn examples are standard normal after it has been applied.

    Raises:
        DataError: the party has no public dataset, or its shape differs from that of the local examples.
    """
    local = me.data.train if len(me.data.train) else me.data.test
    if generated:
        drawn = _SYNTHETIC_KEY.generator().standard_normal((generated, *local.shape), np.float32)
        return Scaling.of(Params.of({}).with_scaling(scaling)).invert(drawn) if scaling else drawn

    public = me.data.public
    if public is None or not len(public):
        raise DataError(
            f"'{me.name}' has no public examples: set public= in its data, or synthetic_examples= in the plan to synthesize them"
        )
    if len(local) and public.shape != local.shape:
        raise DataError(
            f"public dataset shape mismatch: its examples have shape {public.shape}, but '{me.name}' has {local.shape}"
        )

    return public.x


def hash_dataset(x: Array) -> bytes:
    """Return a 32-byte BLAKE2b digest of the examples, including their order, dtype and shape.

    >>> hash_dataset(np.zeros((2, 3))) == hash_dataset(np.zeros((3, 2)))
    False
    """
    state = blake2b(f"{x.dtype.str} {x.shape}".encode(), digest_size=32, person=b"hansa.public")
    state.update(np.ascontiguousarray(x).tobytes())
    return state.digest()
