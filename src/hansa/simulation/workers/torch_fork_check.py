"""The check whether PyTorch still works in a forked child of this process."""

from __future__ import annotations

import os
import warnings
from types import ModuleType
from typing import Final

from hansa.client.torch_internals import is_in_bad_fork
from hansa.simulation.workers.fork_safety import CHECK_TORCH_FORK

# The exit statuses of the child.
_TRAINED: Final = 0
_FAILED: Final = 1
_TRAINED_AFTER_CUDA_CALL: Final = 2


def _can_train_in_child(torch: ModuleType) -> bool:
    """Try a backward pass in a forked child, since torch does not tell the parent whether its threads have started."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about forking with threads, which is what this tests
        pid = os.fork()

    if pid == 0:
        status = _FAILED
        try:
            with torch.enable_grad():
                torch.ones(1, requires_grad=True, device="cpu").sum().backward()
            status = _TRAINED_AFTER_CUDA_CALL if is_in_bad_fork() else _TRAINED
        finally:
            os._exit(status)

    _, wait_status = os.waitpid(pid, 0)
    status = os.waitstatus_to_exitcode(wait_status)
    if status == _TRAINED_AFTER_CUDA_CALL:
        # PyTorch's default build reports a bad fork as soon as the parent has looked for a GPU, even if it found none.
        return not torch.cuda.is_available()
    return status == _TRAINED


CHECK_TORCH_FORK.provide(_can_train_in_child)
