"""The value types and range checks that the tables of ``node.toml`` and ``hub.toml`` share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import isfinite
from typing import Annotated

from hansa.config import schema
from hansa.config.units import in_bytes, in_seconds
from hansa.deployment.process.address import Address
from hansa.errors import ConfigError


def _parse_address(text: str) -> Address | None:
    return Address.of(text) if text else None


Bytes = Annotated[int, schema.Text(in_bytes)]
"""A number of bytes, or a string such as ``"8GB"``."""
Seconds = Annotated[float, schema.Text(in_seconds)]
"""A number of seconds, or a string such as ``"15min"``."""
AddressSetting = Annotated[Address, schema.Text(Address.of, "127.0.0.1:7400")]
"""An address, written as ``host:port``."""
OptionalAddress = Annotated[Address | None, schema.Text(_parse_address, "127.0.0.1:7400")]
"""An address, or the empty string for none."""


def require(*checks: Iterable[str]) -> None:
    """Raise one ConfigError with all errors from the checks, one per line. Each must start with its setting's name."""
    errors = [error for check in checks for error in check]
    if errors:
        raise ConfigError("\n".join(errors))


def at_least(name: str, value: float, minimum: float) -> Iterator[str]:
    """Yield an error unless the setting is finite and at least ``minimum``."""
    if not (isfinite(value) and value >= minimum):
        yield f"{name} must be at least {minimum:g}, not {value:g}"


def positive(name: str, value: float) -> Iterator[str]:
    """Yield an error unless the setting is finite and positive."""
    if not (isfinite(value) and value > 0):
        yield f"{name} must be positive and finite, not {value:g}"
