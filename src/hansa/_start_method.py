"""Forks the workers of a user's data loaders on Linux, where Python 3.14 would start them through a fork server.

That server runs the program's main module again, and needs every dataset pickled. Training code is written for neither:
a script rarely has ``if __name__ == "__main__"``, and a transform is often a lambda. The user's code builds loaders
wherever it likes, as in a Lightning hook or a Flower app, so the default itself is changed, and not each loader.

A script's environment gets a copy of this file, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any


def fork_by_default() -> None:
    """Make ``fork`` this process's default start method. The user's code can still choose another."""
    if sys.platform == "linux":
        _replace_default("fork")


@contextlib.contextmanager
def forking_by_default() -> Iterator[None]:
    """Do :func:`fork_by_default` for a block only, in a process that belongs to the user."""
    if sys.platform != "linux":
        yield
        return

    import multiprocessing

    # Any library's first lock or queue, such as tqdm's, fixes the method as forkserver, so that value counts as unset.
    chosen = multiprocessing.get_start_method(allow_none=True)
    if chosen not in (None, "forkserver"):
        yield
        return

    default = _replace_default("fork")
    multiprocessing.set_start_method(None, force=True)
    try:
        yield
    finally:
        if default != "fork":  # otherwise an outer block, or one of another thread, restores it
            _replace_default(default)
            multiprocessing.set_start_method(chosen, force=True)


def _replace_default(method: str) -> str:
    """Set the start method that applies until one is chosen, and return the earlier one.

    ``set_start_method`` would not do, because the user's own call of it would then raise an error.
    """
    import multiprocessing  # a process that starts none should not pay for this import

    context: Any = vars(multiprocessing.context)["_default_context"]
    earlier: str = vars(context)["_default_context"].get_start_method()
    vars(context)["_default_context"] = multiprocessing.get_context(method)
    return earlier
