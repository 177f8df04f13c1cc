"""The global random generators, which the code of a script or a driver draws from."""

# ruff: noqa: NPY002, TID251

from __future__ import annotations

import contextlib
import importlib
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np


def get_generator_states() -> dict[str, Any]:
    """Return the generators' states, as plain values."""
    states: dict[str, Any] = {"python": random.getstate(), "numpy": np.random.get_state()}
    if "torch" in sys.modules:
        states["torch"] = sys.modules["torch"].get_rng_state().numpy()
    return states


def set_generator_states(states: Mapping[str, Any]) -> None:
    """Restore what :func:`get_generator_states` returned."""
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])
    if "torch" in states:
        torch = importlib.import_module("torch")
        torch.set_rng_state(torch.tensor(states["torch"], device="cpu"))


@contextlib.contextmanager
def preserve_generators() -> Iterator[None]:
    """Restore the generators of Python, NumPy and PyTorch after the block."""
    with contextlib.ExitStack() as stack:
        stack.callback(set_generator_states, get_generator_states())

        torch = sys.modules.get("torch")
        if torch is not None and torch.cuda.is_initialized():
            stack.callback(torch.cuda.set_rng_state, torch.cuda.get_rng_state(), torch.cuda.current_device())

        yield


def call_seeded(factory: Callable[[], Any], seed: int) -> Any:
    """Call a model's factory with the generators seeded, so that the seed determines the model."""
    has_torch = "torch" in sys.modules
    with preserve_generators():
        random.seed(seed)
        np.random.seed(seed)
        if has_torch:
            sys.modules["torch"].default_generator.manual_seed(seed)
        model = factory()

    if has_torch or "torch" not in sys.modules:
        return model

    del model  # the factory has imported PyTorch itself, whose generator was therefore not seeded
    return call_seeded(factory, seed)
