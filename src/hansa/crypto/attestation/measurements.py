"""Validation of the measurement allowlists in attestation policies."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from hansa.errors import ConfigError


def require_measurements(
    accepted: Collection[str], registers: Iterable[Collection[str]] = (), digits: int = 96
) -> None:
    """Check that a policy accepts at least one measurement, and that every value is well-formed.

    Args:
        accepted: the accepted measurements.
        registers: the accepted values of each register.
        digits: the length of a value in hexadecimal digits.

    Raises:
        ConfigError: no measurement is accepted, or a value is malformed.
    """
    if not accepted:
        raise ConfigError("measurements is empty, so no machine can pass; list the accepted ones")

    digests = list(accepted)
    for register_values in registers:
        digests.extend(register_values)

    for digest in digests:
        if not re.fullmatch(f"[0-9a-f]{{{digits}}}", digest):
            raise ConfigError(
                f"measurements or registers hold {digest[:100]!a}, which is not {digits} hexadecimal digits"
            )
