"""Recognizes a failed allocation, which each library reports in its own way, and says what to do about it."""

from __future__ import annotations

import re
from typing import Final, final

from hansa.errors import RunError

REMEDY: Final = "reduce the model's size, batch_size, the number of rows or columns, or the clients per round; or provide more memory"
HINT: Final = f"it ran out of memory, so {REMEDY}"
"""The remedy after a library's own message, which may be obscure or empty."""

# PyTorch, JAX and ONNX Runtime raise general classes such as RuntimeError, so only their words can tell.
_LIBRARY_WORDS: Final = re.compile(
    r"DefaultCPUAllocator: (can't allocate|not enough) memory"
    r"|(CUDA|HIP|XPU|MPS backend)( error:)? out of memory"
    r"|RESOURCE_EXHAUSTED: .*(Out of memory|[Aa]llocat)"
    r"|Failed to allocate memory"
    r"|std::bad_alloc"
    r"|Cannot allocate memory"  # ENOMEM
)
_MAX_CAUSES: Final = 20  # a chain of causes can be a cycle


@final
class OutOfMemory(RunError):
    """An allocation has failed. The message has no size, which may depend on a site's data, so it may leave a node."""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error, or one that caused it, is a failed allocation.

    >>> is_out_of_memory(RuntimeError("CUDA out of memory. Tried to allocate 2.00 GiB"))
    True
    >>> is_out_of_memory(ValueError("could not convert string to float: 'out of memory'"))
    False
    """
    for _ in range(_MAX_CAUSES):
        # The error of a simulation's worker is a stand-in, which has only the name of the original class.
        has_class = isinstance(error, MemoryError | OutOfMemory) or type(error).__name__.endswith("MemoryError")
        if has_class or _LIBRARY_WORDS.search(str(error)):
            return True
        if error.__cause__ is None:
            break
        error = error.__cause__

    return False


def explain_out_of_memory(error: Exception) -> Exception:
    """Return the error that other parties may read in place of a failed allocation. Any other is returned as it is."""
    if not is_out_of_memory(error):
        return error
    return OutOfMemory("out of memory", remedy=f"{REMEDY}, which may need a higher [limits] memory on that machine")


def describe_out_of_memory(error: BaseException) -> str:
    """Return the cause and the remedy, with the library's words. Only the owner of the data may read those.

    >>> describe_out_of_memory(MemoryError("Unable to allocate 9 GiB"))
    "out of memory (Unable to allocate 9 GiB); reduce the model's size, ..."
    """
    first_line, _, _ = str(error).strip().partition("\n")
    detail = f" ({first_line})" if first_line else ""
    return f"out of memory{detail}; {REMEDY}"
