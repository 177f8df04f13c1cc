"""Builds each registered protocol with only its required settings, and names a learner for it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

import hansa as hs
from hansa.config import registry
from hansa.core.protocol import Protocol
from tests.generated import small_driver
from tests.required_settings import is_required

SETTINGS = {
    "rounds": 3, "cohort": 4, "concurrency": 5, "buffer_size": 2, "mu": 0.1, "server_learning_rate": 0.1, "codec": hs.quantize(8), "gamma": 0.5,
    "population": "phones",
    "edges": {"east": tuple(f"client-{i}" for i in range(6)), "west": tuple(f"client-{i}" for i in range(6, 12))},
}  # fmt: skip
"""A value for each setting that a registered protocol requires."""

LAYERED = hs.learners.MLP((4,), optimizer=hs.SGD(0.3), batch_size=5)
ADAPTED = hs.learners.Torch(model="tests.horizontal.lora_model:Adapted", batch_size=5)
LEARNERS: Mapping[str, Any] = {
    "fedper": LAYERED,
    "pfedme": hs.learners.Softmax(optimizer=hs.SGD(0.05), batch_size=5),
    "fedrep": LAYERED,
    "fedbabu": LAYERED,
    "lg_fedavg": LAYERED,
    "moon": LAYERED,
    "fedbn": hs.learners.Torch(model="torch.nn:LazyBatchNorm1d", batch_size=5, drop_last=True),
    "fedex_lora": ADAPTED,
    "flora": ADAPTED,
    "hetlora": ADAPTED,
}
"""Learners for the protocols that need layers or a lower learning rate."""


def build_minimal_protocol(name: str) -> Protocol:
    if name == "driver":
        return hs.Driven(main=small_driver.REFERENCE, rounds=3, quorum=0.5)

    kind = registry.find("protocols", name)
    required = [field.name for field in fields(kind) if is_required(field)]
    assert not set(required) - set(SETTINGS), f"{name}: give its settings a value in SETTINGS"
    turns = {"alternating_tensors": ("weight", "bias")} if name == "rolora" else {}  # its default is for adapters
    quick = {"local_steps": 3, "inner_steps": 2} if name == "pfedme" else {}
    scale = {"scale": 1.5} if any(field.name == "scale" for field in fields(kind)) else {}
    public = {"synthetic_examples": 9} if any(field.name == "synthetic_examples" for field in fields(kind)) else {}
    quorum = {"quorum": 0.5} if name in ("cross_site", "evaluate", "fleet") else {}  # this run drops messages
    protocol: Protocol = kind(
        **{setting: SETTINGS[setting] for setting in required}, **turns, **quick, **scale, **public, **quorum
    )
    return protocol
