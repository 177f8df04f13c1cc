"""Local failures under client-level DP.

A withdrawal names its party, and one row can cause it: a label outside the classes, or a value on which the loss
overflows. A client therefore contributes zeros instead. Zero is within every clip norm, so epsilon is unchanged.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from hansa.aggregation.statistics.exact_sum import is_noisy
from hansa.core.party import Party
from hansa.core.protocol import Aggregation
from hansa.errors import ConfigError, DataError, MessageError, StoreError, WorkerLost

_UNRELATED_TO_DATA: Final = (ConfigError, MessageError, StoreError, WorkerLost)
_log = logging.getLogger(__name__)


@contextmanager
def conceal_failure(aggregation: Aggregation[Any, Any], me: Party) -> Iterator[None]:
    """Suppress an error of a computation on the party's data if ``aggregation`` adds DP noise, and log it locally.

    The caller then contributes zeros. Errors in the plan, the machine or a received message do not depend on the
    data, and propagate.
    """
    try:
        yield
    except Exception as error:
        unrelated = isinstance(error, _UNRELATED_TO_DATA) and not isinstance(error, DataError)
        if unrelated or not is_noisy(aggregation):
            raise

        _log.warning(
            "%s contributes zeros, because under DP a withdrawal would reveal its data: %s: %s",
            me.name,
            type(error).__name__,
            error,
        )
