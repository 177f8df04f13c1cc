"""Sizes and durations with units, as written in configuration files."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Final

from hansa.errors import ConfigError

BYTES: Final[Mapping[str, int]] = {
    "B": 1,
    "kB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "TB": 10**12,
    "KiB": 2**10,
    "MiB": 2**20,
    "GiB": 2**30,
    "TiB": 2**40,
}
SECONDS: Final[Mapping[str, int]] = {"s": 1, "min": 60, "h": 3600, "d": 86400}

_NUMBER = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,9})?) ?([A-Za-z]+)")


def in_bytes(text: str) -> int:
    """Parse a size such as ``"8GB"`` (powers of 1000) or ``"8GiB"`` (powers of 1024) into bytes.

    >>> in_bytes("8GB"), in_bytes("1.5 KiB")
    (8000000000, 1536)

    Raises:
        ConfigError: the size is malformed.
    """
    return math.ceil(_read(text, BYTES, "a size in bytes, such as 8GB or 512MiB"))


def format_size(size: int) -> str:
    """Return a size in the largest decimal unit that it reaches.

    >>> format_size(512), format_size(2_040_000), format_size(20 * 10**9)
    ('512 B', '2.04 MB', '20 GB')
    """
    unit = next((unit for unit in ("TB", "GB", "MB", "kB") if size >= BYTES[unit]), "B")
    return f"{round(size / BYTES[unit], 2):g} {unit}"


def in_seconds(text: str) -> float:
    """Parse a duration such as ``"90s"``, ``"15min"``, ``"12h"`` or ``"7d"`` into seconds.

    >>> in_seconds("15min")
    900.0

    Raises:
        ConfigError: the duration is malformed.
    """
    return _read(text, SECONDS, "a time, such as 90s, 15min, 12h or 7d")


def _read(text: str, units: Mapping[str, int], expected: str) -> float:
    match = _NUMBER.fullmatch(text.strip())
    if match:
        number, unit = match.groups()
        for name, size in units.items():
            if name.lower() == unit.lower():
                return float(number) * size

    raise ConfigError(f"expected {expected}, not {text!r}; units: {', '.join(units)}")
