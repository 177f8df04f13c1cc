"""Allocator tuning to reduce memory use and page faults. That of glibc's malloc is a no-op with other C libraries."""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8


def tune_for_packets() -> None:
    """Limit malloc to one arena, which keeps freed packet buffers for reuse. Call this before the first thread starts.

    gRPC allocates a packet in one thread and frees it in another. By default glibc gives each thread an arena that
    grows to the largest packet it has seen, so a hub would hold a multiple of the data in flight. It also returns the
    top of the heap to the system once two packets are free, so that the next ones fault in every page again.
    """
    if sys.platform == "linux":
        with contextlib.suppress(AttributeError):
            mallopt = ctypes.CDLL(None).mallopt
            mallopt(_M_ARENA_MAX, 1)
            mallopt(_M_MMAP_THRESHOLD, 4 << 20)
            mallopt(_M_TRIM_THRESHOLD, 24 << 20)


def shrink_arrow_reserve() -> None:
    """Keep mimalloc, PyArrow's allocator, from reserving 1 GiB of address space. Call this before PyArrow is imported."""
    os.environ.setdefault("MIMALLOC_ARENA_RESERVE", "64MiB")


def use_one_arena() -> None:
    """Make later threads, such as PyArrow's, share malloc's arena. Each would otherwise reserve 64 MiB of address space."""
    if sys.platform == "linux":
        with contextlib.suppress(AttributeError):
            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def release() -> None:
    """Return freed memory to the operating system (``malloc_trim``). Call this after a phase with many small objects.

    By default glibc only returns memory above the highest live allocation.
    """
    if sys.platform == "linux":
        with contextlib.suppress(AttributeError):
            ctypes.CDLL(None).malloc_trim(0)
