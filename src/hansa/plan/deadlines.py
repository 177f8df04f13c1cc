"""Whether a plan sets its protocol's ``deadline``, or leaves it at the default.

An explicit deadline is a limit in real time. A default one only serves to notice a party that has died, so a deployment
does not count the time in which some party is still computing; see :mod:`hansa.deployment.hub.lifecycle.slow_parties`.
"""

from __future__ import annotations

from collections.abc import Mapping

from hansa.config import schema
from hansa.core.protocol import Protocol


def find_deadline(table: object) -> float | None:
    """Return the ``deadline`` in a protocol's table, or else in that of a nested protocol; None if there is none.

    >>> find_deadline({"name": "secureboost", "align": {"deadline": 30.0}}), find_deadline({"config": {"deadline": 1}})
    (30.0, None)
    """
    if not isinstance(table, Mapping):
        return None
    if isinstance(table.get("deadline"), int | float):
        return float(table["deadline"])

    nested = (find_deadline(value) for key, value in table.items() if key != "config")  # a driver's own values
    return next((deadline for deadline in nested if deadline is not None), None)


def has_default_deadline(protocol: Protocol) -> bool:
    """Return whether a protocol has a ``deadline``, and that has its default value."""
    is_set = find_deadline(schema.write(protocol)) is not None
    return not is_set and find_deadline(schema.write(protocol, defaults=True)) is not None
