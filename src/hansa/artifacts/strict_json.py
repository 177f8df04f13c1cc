"""Strict JSON, which every reader accepts: NaN and infinity become null."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any


def dumps(data: Any, indent: int | None = None) -> str:
    """Return JSON text; one line unless indented.

    >>> dumps({"loss": float("nan"), "rounds": (1, 2)})
    '{"loss":null,"rounds":[1,2]}'
    """
    separators = (",", ":") if indent is None else None
    return json.dumps(_replace_non_finite(data), indent=indent, separators=separators, default=str, allow_nan=False)


def finite(value: object) -> float | None:
    """Return a finite number as a float; None for anything else.

    >>> finite(3), finite(float("nan")), finite(None), finite(True)
    (3.0, None, None, None)
    """
    if type(value) is float:  # A fast path, which nearly all values of a long run take.
        return value if math.isfinite(value) else None
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None

    try:
        number = float(value)
    except OverflowError:
        return None

    return number if math.isfinite(number) else None


def _replace_non_finite(data: Any) -> Any:
    """Return nested data with None for each NaN or infinity, and with all keys as strings."""
    if isinstance(data, Mapping):
        return {str(key): _replace_non_finite(value) for key, value in data.items()}
    if isinstance(data, list | tuple):
        return [_replace_non_finite(value) for value in data]
    if isinstance(data, float) and not math.isfinite(data):
        return None
    return data
