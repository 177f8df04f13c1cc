"""Detection of random transforms, of which a dataset that is read once into arrays would keep a single draw.

The caller compares :func:`hash_generators` before and after its first read, to see whether anything drew random numbers.
:func:`find_change` then reads examples again, many more of them after a draw, and looks for one that has changed.
"""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from hashlib import sha256
from itertools import islice
from types import ModuleType
from typing import Any, Final

import numpy as np

_REREADS = 256
"""The number of examples that are read again if no generator advanced during the first read."""
_REREAD_SECONDS = 2.0
_MIN_REREADS = 32
"""If reading takes longer than ``_REREAD_SECONDS``, it stops after this many examples instead."""
_REREADS_AFTER_DRAW: Final = 5000
"""The number after a generator advanced. It misses a transform of probability p with probability (1 - p)^5000."""
_MAX_OBJECTS: Final = 2000
"""The number of objects that are searched for generators."""
_MAX_ITEMS_PER_CONTAINER: Final = 32


@contextmanager
def preserve_generators() -> Iterator[None]:
    """Restore the global generators of Python, NumPy and PyTorch, so that inspecting data changes no later draw."""
    torch = sys.modules.get("torch")
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002
    torch_state = None if torch is None else torch.get_rng_state()
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
        if torch is not None:
            torch.set_rng_state(torch_state)


def hash_sample(value: Any) -> bytes:
    """Return a digest of the numbers and strings in a nested sample."""
    if isinstance(value, Mapping):
        value = list(value.items())

    if isinstance(value, list | tuple):
        return sha256(b"".join(map(hash_sample, value))).digest()

    is_tensor = callable(getattr(value, "detach", None)) and hasattr(value, "dtype")
    if is_tensor:
        value = value.detach().cpu()
        if "bfloat" in str(value.dtype):  # NumPy has no such type
            value = value.float()

    if hasattr(value, "__array__") or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        if array.dtype.kind != "O":
            return sha256(repr(array.shape).encode() + array.tobytes()).digest()

    # The repr of another object may hold its address, which differs between reads, so only its type counts.
    if not isinstance(value, str | bytes | int | float):
        value = type(value)
    return sha256(repr(value).encode()).digest()


def hash_generators(root: object) -> bytes:
    """Return a digest of the states of the global generators, and of those that ``root`` refers to."""
    torch = sys.modules.get("torch")
    torch_state = None if torch is None else torch.get_rng_state()
    states: list[Any] = [repr(random.getstate()), np.random.get_state(), torch_state]  # noqa: NPY002

    # This is a breadth-first search: the queue grows while the loop runs over it.
    queue = [root]
    seen = {id(root)}
    for value in islice(queue, _MAX_OBJECTS):
        if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
            states.append(repr(value.getstate()))
        elif isinstance(value, np.random.Generator):
            states.append(value.bit_generator.state)
        elif isinstance(value, np.random.RandomState) or (torch and isinstance(value, torch.Generator)):
            states.append(value.get_state())
        else:
            children = [child for child in _list_children(value) if id(child) not in seen]
            seen.update(map(id, children))
            queue += children

    return hash_sample(states)


def _list_children(value: Any) -> list[Any]:
    """Return the objects that ``value`` refers to; of a container, which may hold the data, only the first few."""
    if isinstance(value, ModuleType | type):
        return []
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        return list(islice(items, _MAX_ITEMS_PER_CONTAINER))
    if isinstance(value, partial):
        return [value.func, *value.args, *value.keywords.values()]
    return list(getattr(value, "__dict__", {}).values())


def find_change(is_unchanged: Callable[[int], bool], drew: bool) -> int | None:
    """Read examples again and return the number of the first read that differs, or None.

    A draw alone is no proof: a transform may have probability 0, or seed itself with the example's index.

    Args:
        is_unchanged: makes the read with this number, and returns whether its result equals the first.
        drew: whether a generator advanced during the first read.
    """
    deadline = time.monotonic() + _REREAD_SECONDS
    for read in range(_REREADS_AFTER_DRAW if drew else _REREADS):
        if not is_unchanged(read):
            return read
        if not drew and read >= _MIN_REREADS and time.monotonic() > deadline:
            break

    return None
