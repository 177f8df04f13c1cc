"""Seeding and restoring the global NumPy and Python RNGs, which user models and libraries may draw from."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias

import numpy as np

Seeding: TypeAlias = Callable[[int], None]


@contextmanager
def forked() -> Iterator[Seeding]:
    """Yield a function that seeds both global RNGs, and restore their previous states on exit."""

    def seed(number: int) -> None:
        np.random.seed(number % 2**32)  # noqa: NPY002 - the user's code draws from this very generator
        random.seed(number)

    restore = save_states()
    try:
        yield seed
    finally:
        restore()


def save_states() -> Callable[[], None]:
    """Return a function that sets both global RNGs back to their current states."""
    numpy_state = np.random.get_state()  # noqa: NPY002
    python_state = random.getstate()

    def restore() -> None:
        np.random.set_state(numpy_state)  # noqa: NPY002
        random.setstate(python_state)

    return restore


def describe_states() -> str:
    """Return a text that changes with every draw from either global RNG."""
    _, key, *position = np.random.get_state()  # noqa: NPY002
    return repr((np.asarray(key).tolist(), position, random.getstate()))
