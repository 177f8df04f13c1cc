"""The check whether PyTorch still works in a forked child of this process."""

from __future__ import annotations

import os
import warnings
from types import ModuleType

from hansa.client.torch_internals import is_in_bad_fork
from hansa.simulation.workers.fork_safety import CHECK_TORCH_FORK


def _can_train_in_child(torch: ModuleType) -> bool:
    """Try a backward pass in a forked child, since torch does not tell the parent whether its threads have started."""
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


CHECK_TORCH_FORK.provide(_can_train_in_child)
