"""The global random generators, which a script's own code draws from."""

from __future__ import annotations

import contextlib
import random  # noqa: TID251 - only to seed and restore the script's own generator
import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np


@contextlib.contextmanager
def preserve_generators() -> Iterator[None]:
    """Restore the generators of Python, NumPy and PyTorch after the block."""
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002 - the script may use the global one

        torch = sys.modules.get("torch")
        if torch is not None:
            devices = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
            stack.enter_context(torch.random.fork_rng(devices))

        yield


def call_seeded(factory: Callable[[], Any], seed: int) -> Any:
    """Call a model's factory with the generators seeded, so that the seed determines the model."""
    with preserve_generators():
        random.seed(seed)
        np.random.seed(seed)  # noqa: NPY002 - the factory may use the global one
        if "torch" in sys.modules:
            sys.modules["torch"].default_generator.manual_seed(seed)
        return factory()
