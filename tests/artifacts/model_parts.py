"""Builds the parties' parts of a small vertical model."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.split_learning.protocol import NetworkPart


def make_parts(seed: int) -> dict[str, NetworkPart]:
    """Return the model parts of two parties after training."""
    alignment = Alignment(2, Tensor(np.array([1, 0])), bytes(32), b"\xff" * 32)
    network = Params.of({"b": np.zeros(0), "w": np.array([[seed, -0.0, np.nan]])}, buffers=["b"])
    moment = Tensor(np.array([0.1 + seed]))
    trained_on = TrainedOn(["shop"], [b"\x00column"], names=["größe"])
    parts = {
        name: NetworkPart(3, network, top, [[moment, Tensor(np.array(seed))]], moment, moment, alignment, "{}", trained_on, None, blind=bytes([seed]) * 32)
        for name, top in {"guest": network, "shop": None}.items()
    }  # fmt: skip
    digests = [part.digest(name) for name, part in parts.items()]
    return {name: replace(part, digests=digests) for name, part in parts.items()}
