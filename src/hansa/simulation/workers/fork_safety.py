"""Detects when forked workers could not train with PyTorch or JAX.

CUDA cannot be used across ``fork``. Where a GPU is visible, the first backward pass also starts autograd's device
threads, after which every backward pass in a forked child fails, even on the CPU. JAX always has threads, for which a
forked child would wait forever.
"""

from __future__ import annotations

import os
import sys
import warnings
from types import ModuleType


def explain_unsafe_fork(learner: object) -> str:
    """Return why ``learner`` cannot train in forked processes; empty if it can."""
    jax_package = sys.modules.get("hansa.learners.jax")
    if jax_package is not None and isinstance(learner, jax_package.Jax):
        return "JAX's threads do not survive a fork"

    torch = sys.modules.get("torch")
    if torch is None:
        return ""

    for part in (learner, getattr(learner, "head", None)):
        device = str(getattr(part, "device", "cpu"))
        if device == "auto":
            uses_accelerator = torch.cuda.is_available()
        else:
            uses_accelerator = not device.startswith("cpu")
        if uses_accelerator:
            return f"device {device!r} cannot be used after a fork"

    if not _can_train_in_child(torch):
        return "PyTorch has already started its GPU runtime or autograd threads in this process, which a fork breaks"
    return ""


def _can_train_in_child(torch: ModuleType) -> bool:
    """Try a backward pass in a forked child, since torch does not tell the parent whether its threads have started."""
    from hansa.client.torch_internals import is_in_bad_fork

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about forking with threads, which is what this tests
        pid = os.fork()

    if pid == 0:
        status = 1
        try:
            with torch.enable_grad():
                torch.ones(1, requires_grad=True, device="cpu").sum().backward()
            status = int(is_in_bad_fork())
        finally:
            os._exit(status)

    _, wait_status = os.waitpid(pid, 0)
    return wait_status == 0
