"""Limits on the size of a table, so that an oversized or malformed file fails quickly instead of exhausting memory.

They belong to the machine and not to a plan, so environment variables set them:

================================  ==================================================================================
``HANSA_MAX_COLUMNS``             columns of a table, and features after one-hot encoding: 1,000,000
``HANSA_MAX_LINE_LENGTH``         bytes in a line of a CSV file: 64 MiB
``HANSA_MAX_FIELD_LENGTH``        characters in one of its fields: that of :mod:`csv`, 131,072
``HANSA_MAX_DECOMPRESSED_BYTES``  decompressed size: 100 times the file's size or 1 GiB, whichever is larger, but at
                                  most half of the memory, or a quarter for text
``HANSA_MAX_FEATURE_BYTES``       size of the feature matrix after one-hot encoding: half of the memory
================================  ==================================================================================
"""

from __future__ import annotations

import csv
import os
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from hansa.core.windows import processes as windows_processes
from hansa.errors import DataError

LONG_TABLE_ROWS: Final = 1 << 19
"""From this many rows on, a table is stored in forms that save memory and cost some time. The results are the same."""
MAX_COMPRESSION_RATIO: Final = 100
_MIN_DECOMPRESSED_BYTES: Final = 1 << 30
_CGROUP_LIMITS: Final = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def get_limit(variable: str, default: int) -> int:
    """Return the limit in an environment variable, such as ``2000000`` or ``20e9``, or else ``default``."""
    text = os.environ.get(variable, "")
    if not text:
        return default

    with suppress(ValueError, OverflowError):
        limit = int(float(text))
        if limit > 0:
            return limit

    raise DataError(f"the environment variable {variable} must be a positive number, not {text!r}")


def get_max_columns() -> int:
    """Return the maximum number of columns or features."""
    return get_limit("HANSA_MAX_COLUMNS", 1_000_000)


def get_max_line_length() -> int:
    """Return the maximum number of bytes in a line of a CSV file."""
    return get_limit("HANSA_MAX_LINE_LENGTH", 1 << 26)


def get_max_field_length() -> int:
    """Return the maximum number of characters in a field of a CSV file."""
    return get_limit("HANSA_MAX_FIELD_LENGTH", csv.field_size_limit())


def apply_field_limit() -> None:
    """Set the global field limit of :mod:`csv`, with which a file's layout is detected, if the environment has one."""
    csv.field_size_limit(min(get_max_field_length(), 2**31 - 1))


def get_memory_limit() -> int:
    """Return the bytes of memory that this process may use: the least of RAM, its rlimits and its cgroup's or job's limit."""
    if sys.platform == "win32":
        return windows_processes.get_memory_limit()

    import resource

    limits = [sys.maxsize, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    limits += [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    for path in _CGROUP_LIMITS:
        with suppress(OSError, ValueError):
            limits.append(int(Path(path).read_bytes()))

    return min(limit for limit in limits if limit > 0)


def get_max_decompressed_bytes(file_size: int, *, is_text: bool) -> int:
    """Return the maximum decompressed size of a file."""
    by_ratio = max(_MIN_DECOMPRESSED_BYTES, MAX_COMPRESSION_RATIO * file_size)
    memory_divisor = 4 if is_text else 2
    by_memory = max(get_memory_limit() // memory_divisor, 2 * file_size)
    return get_limit("HANSA_MAX_DECOMPRESSED_BYTES", min(by_ratio, by_memory))


def check_decompressed_size(path: Path, size: int, limit: int | None = None) -> None:
    """Raise if ``size`` bytes exceed ``limit``, which defaults to that of a binary file."""
    limit = limit or get_max_decompressed_bytes(path.stat().st_size, is_text=False)
    if size > limit:
        raise DataError(
            f"{path} decompresses to more than the limit of {_format_bytes(limit)}; use fewer rows or columns, or, if "
            "the file is trusted and fits in memory, raise the environment variable HANSA_MAX_DECOMPRESSED_BYTES"
        )


def check_columns(name: str | Path, columns: int) -> None:
    """Raise if a table has too many columns."""
    limit = get_max_columns()
    if columns > limit:
        raise DataError(
            f"{name} has {columns:,} columns, more than the limit of {limit:,}; keep fewer columns, or raise the "
            "environment variable HANSA_MAX_COLUMNS"
        )


def check_one_hot_size(rows: int, widths: Mapping[str, int], itemsize: int) -> None:
    """Raise if one-hot encoding makes the feature matrix too large; ``widths`` holds each column's feature count."""
    features = sum(widths.values())
    if features <= len(widths):  # The encoding adds no features.
        return

    size = rows * features * itemsize
    max_features = get_max_columns()
    if features > max_features:
        exceeded_limit = f"{max_features:,} features"
        variable = "HANSA_MAX_COLUMNS"
    else:
        variable = "HANSA_MAX_FEATURE_BYTES"
        max_bytes = get_limit(variable, get_memory_limit() // 2)
        if size <= max_bytes:
            return
        exceeded_limit = _format_bytes(max_bytes)

    widest = max(widths, key=widths.__getitem__)
    raise DataError(
        f"one-hot encoding gives {rows:,} rows of {features:,} features ({_format_bytes(size)}), more than the limit of "
        f"{exceeded_limit}; use categories=ordinal, exclude the widest column with drop={widest}, or raise the environment "
        f"variable {variable}"
    )


@contextmanager
def report_memory_error(name: str) -> Iterator[None]:
    """Convert a ``MemoryError`` while reading the source ``name`` to a :class:`DataError`."""
    try:
        yield
    except MemoryError as error:
        traceback.clear_frames(error.__traceback__)  # frees the partial table, so that reporting has memory
        raise DataError(
            f"{name} does not fit in memory ({_format_bytes(get_memory_limit())}); use fewer rows or columns, or give "
            "the process more memory"
        ) from None


def _format_bytes(size: int) -> str:
    if size >= 2**30:
        return f"{size / 2**30:,.1f} GiB"
    if size >= 2**20:
        return f"{size / 2**20:,.0f} MiB"
    return f"{size:,} bytes"
