"""Reads a node's dataset with the columns that it had in a finished run, which an earlier release may have begun.

Since 0.6.0 the options of a plan's source override those of the node's binding. In 0.5.0 they applied only where the
binding was silent, and before that not at all. The model of such a run may thus read columns that the same plan drops today.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from hansa.deployment.worker.data.binding import REQUEST
from hansa.errors import DataError


def read_as_in_run[T](table: Mapping[str, Any], read: Callable[[Mapping[str, Any]], T]) -> T:
    """Call ``read`` with a serialized binding, under the first rule whose columns fit the run's recorded signature.

    Raises:
        DataError: none fits.
    """
    with suppress(DataError):
        return read(table)

    request_of_0_5 = replace(table[REQUEST], source=None, person="")
    with suppress(DataError):
        return read({**table, REQUEST: request_of_0_5})

    request_of_0_4 = replace(request_of_0_5, fallbacks={}, is_horizontal=False, task="")
    return read({**table, REQUEST: request_of_0_4})
