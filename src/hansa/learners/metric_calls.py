"""Calls to a user's metric function, which may be undefined on one party's examples."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any

from hansa.errors import ConfigError, HansaError

_log = logging.getLogger(__name__)


def call_metric(name: str, function: Callable[..., Any], *arguments: Any) -> float:
    """Return the metric as a float; NaN if it is undefined on these examples, so that the other metrics still count.

    A metric is undefined if it raises, as scikit-learn's do for a single class. Only the party's own log says why.

    >>> call_metric("ratio", lambda hits, total: hits / total, 0, 0)
    nan

    Raises:
        ConfigError: it returns something other than a number.
    """
    try:
        result = function(*arguments)
    except HansaError, MemoryError:
        raise
    except Exception as error:  # the user's code
        _log.warning("metric %r is undefined (NaN) on these examples: %s: %s", name, type(error).__name__, error)
        return math.nan

    try:
        return float(result.item() if hasattr(result, "item") else result)
    except TypeError, ValueError, RuntimeError:
        kind = f"an array of shape {tuple(result.shape)}" if hasattr(result, "shape") else type(result).__name__
        raise ConfigError(
            f"metric {name!r} must return one number, not {kind}; list one function per value, and return NaN where it"
            " is undefined"
        ) from None
