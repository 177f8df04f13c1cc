"""Detects when forked workers could not train with PyTorch or JAX.

CUDA cannot be used across ``fork``. Where a GPU is visible, the first backward pass also starts autograd's device
threads, after which every backward pass in a forked child fails, even on the CPU. JAX always has threads, for which a
forked child would wait forever.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Final

from hansa.config.hardware_probe import are_gpus_hidden
from hansa.core.capabilities import get_learner_facts
from hansa.core.services import Service
from hansa.errors import MissingPart

CHECK_TORCH_FORK: Final[Service[Callable[[ModuleType], bool]]] = Service("hansa.simulation.workers.torch_fork_check")
"""Takes the module ``torch``, and returns whether a forked child can train with it."""


def explain_unsafe_fork(learner: object) -> str:
    """Return why ``learner`` cannot train in forked processes; empty if it can."""
    jax_package = sys.modules.get("hansa.learners.jax")
    if jax_package is not None and isinstance(learner, jax_package.Jax):
        return "JAX's threads do not survive a fork"

    torch = sys.modules.get("torch")
    if torch is None:
        return ""

    for device in map(str, get_learner_facts(learner).list_devices()):
        if device == "auto":
            uses_accelerator = torch.accelerator.is_available() and not are_gpus_hidden()
        else:
            uses_accelerator = not device.startswith("cpu")
        if uses_accelerator:
            return f"device {device!r} cannot be used after a fork"

    if not _can_train_in_child(torch):
        return "PyTorch has already started its GPU runtime or autograd threads in this process, which a fork breaks"
    return ""


def _can_train_in_child(torch: ModuleType) -> bool:
    try:
        check = CHECK_TORCH_FORK.load()
    except MissingPart:  # the user's own code has imported torch, and a new process is always safe
        return False
    return check(torch)
